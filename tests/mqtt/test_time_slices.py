"""A client whose time slice is over lets the others run."""

import asyncio

import pytest

from broker import Broker, Capacity, Config, HookBase
from broker.packet.packets import Disconnect, Publish, Subscribe, SubscribeRequest, Unsubscribe
from tests.conformance import wire
from tests.support.peer import Peer, memory_broker, message_bytes, run_async
from tests.support.waiting import until

PACKET_COUNT = 12
FILTERS = [f"city/street/{number}/lamp" for number in range(300)]
LONG_SUBSCRIBE = Subscribe(1, [SubscribeRequest(topic_filter, 0) for topic_filter in FILTERS])
LONG_UNSUBSCRIBE = Unsubscribe(1, FILTERS)


@run_async
async def test_client_also_yields_when_a_read_ends_inside_a_packet(monkeypatch):
    monkeypatch.setattr("broker.mqtt.input.TIME_SLICE_SECONDS", -1.0)  # over after each packet
    packet = wire.subscribe(1, *(f"city/street/{number}/lamp" for number in range(1000)))
    async with Broker(listen="tcp://127.0.0.1:0") as broker:
        port = int(broker.addresses[0].rpartition(":")[2])
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(wire.connect("c"))
        await reader.read(1)
        counts = [broker.stats.messages_received]
        writer.write(packet * PACKET_COUNT)
        while counts[-1] < counts[0] + PACKET_COUNT:
            await asyncio.sleep(0)
            counts.append(broker.stats.messages_received)
        writer.close()
        await writer.wait_closed()
    assert len(set(counts)) == PACKET_COUNT + 1, "two packets were handled in one turn of the event loop"


class Answered(HookBase):
    def __init__(self):
        self.client_ids = set()

    def on_subscribed(self, client, request, reason, identifier):
        self.client_ids.add(client.client_id)

    def on_unsubscribed(self, client, topic_filter, reason):
        self.client_ids.add(client.client_id)


async def connect_peers(broker):
    peers = [Peer(broker) for _ in range(PACKET_COUNT)]
    for number, peer in enumerate(peers):
        await peer.connect(str(number))
    return peers


@pytest.mark.parametrize("packet", [LONG_SUBSCRIBE, LONG_UNSUBSCRIBE], ids=["subscribe", "unsubscribe"])
@run_async
async def test_clients_with_many_filters_take_turns(packet):
    answered = Answered()
    async with memory_broker(hooks=[answered]) as broker:
        for peer in await connect_peers(broker):
            peer.send(packet)
        counts = {0}
        while PACKET_COUNT not in counts:
            await asyncio.sleep(0)
            counts.add(len(answered.client_ids))
    assert counts == set(range(PACKET_COUNT + 1))


@pytest.mark.parametrize("maximum_bytes", [1 << 20, 1 << 28])
@run_async
async def test_client_that_leaves_before_its_turn_loses_no_message(maximum_bytes):
    async with memory_broker(Config(capacity=Capacity(maximum_bytes=maximum_bytes))) as broker:
        reader = Peer(broker)
        await reader.connect("reader")
        await reader.subscribe("last")
        used = message_bytes(broker)
        for number, peer in enumerate(await connect_peers(broker)):
            peer.send(LONG_UNSUBSCRIBE, Publish("last", b"%d" % number), Disconnect())
        payloads = [int((await reader.expect(Publish)).payload) for _ in range(PACKET_COUNT)]
        assert sorted(payloads) == list(range(PACKET_COUNT))
        await until(lambda: message_bytes(broker) == used, "the memory is still reserved")


def test_long_packets_are_answered_after_a_restart_in_another_event_loop():
    broker = memory_broker()

    async def subscribe():
        async with broker:
            replies = await asyncio.gather(
                *(peer.subscribe(*FILTERS) for peer in await connect_peers(broker))
            )
            assert all(list(reply.reason_codes) == [0] * len(FILTERS) for reply in replies)

    for _ in range(2):
        run_async(subscribe)()
