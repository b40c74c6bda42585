"""A takeover has one rule, whichever hooks exist. tests/system/hook_variants has the state machine."""

import asyncio
import time
from urllib.parse import urlsplit

import pytest
from paho.mqtt import publish

from broker import Broker, Capacity, Config, HookBase, Limits
from broker.mqtt.last_replies import POLL_SECONDS
from broker.packet.codec import encode
from broker.packet.packets import (
    Connack,
    Connect,
    Disconnect,
    Pingreq,
    Puback,
    Publish,
    Subscribe,
    SubscribeRequest,
    Will,
)
from tests.hook.waiting import Record, awaiting
from tests.support.peer import Peer, memory_broker, run_async
from tests.support.waiting import until

PATIENT = Capacity(hook_timeout=30)  # a needless wait fails the test
WILL = Will("t", b"will")


class Slow(HookBase):
    def on_publish(self, client, message):
        time.sleep(0.001)


HOOKS = {
    "none": [],
    "plain": [Slow()],
    "unrelated": [awaiting("on_unsubscribe", lambda: asyncio.sleep(0))],
    "waiting": [awaiting("on_publish", lambda: asyncio.sleep(0.001))],
}
with_any_hooks = pytest.mark.parametrize("hooks", HOOKS.values(), ids=HOOKS)


@with_any_hooks
@pytest.mark.parametrize(("count", "size"), [(1, 500_000), (30, 10)])
@run_async
async def test_quick_returns_of_paho_lose_nothing(hooks, count, size):
    record = Record()
    config = Config(capacity=PATIENT, limits=Limits(maximum_takeovers=1))
    async with Broker(config, hooks=[*hooks, record], listen="tcp://127.0.0.1:0") as broker:
        port = urlsplit(broker.addresses[0]).port

        def publish_ten_times():
            for _ in range(10):
                publish.multiple([("t", b"x" * size)] * count, "127.0.0.1", port, "pi", will={"topic": "t"})

        await asyncio.to_thread(publish_ten_times)
        await until(lambda: len(record.events) == 10)

    assert [len(payload) for payload in record.routed] == [size] * count * 10


@with_any_hooks
@pytest.mark.parametrize("is_completed", [True, False])
@run_async
async def test_partly_read_packet_is_handled_or_counted(hooks, is_completed):
    record = Record()
    async with memory_broker(Config(capacity=PATIENT), hooks=[*hooks, record]) as broker:
        old = Peer(broker)
        await old.connect("pi", will=WILL)
        packet = encode(Publish("t", b"reading", 1, packet_id=1), old.version)
        old.send_raw(packet[:-3])
        new = Peer(broker)
        new.send(Connect("pi"))
        await until(lambda: broker.stats.messages_received == 2)
        if is_completed:
            old.send_raw(packet[-3:] + encode(Disconnect(), old.version))
            await old.expect(Puback)
        assert (await new.expect(Connack)).reason_code == 0

    expected = ([b"reading"], []) if is_completed else ([b"will"], [(None, "cut_off")])
    assert (record.routed, record.dropped) == expected


@with_any_hooks
@pytest.mark.parametrize(
    "limits", [Limits(maximum_message_rate=5), Limits(maximum_byte_rate=100)], ids=["messages", "bytes"]
)
@run_async
async def test_rate_limit_does_not_delay_the_return(hooks, limits):
    record = Record()
    async with memory_broker(Config(capacity=PATIENT, limits=limits), hooks=[*hooks, record]) as broker:
        old = Peer(broker)
        await old.connect("pi", will=WILL)
        old.send(*[Publish("t", b"reading")] * 200, Disconnect())
        assert (await Peer(broker).connect("pi")).reason_code == 0

    assert b"will" not in record.routed
    assert record.dropped == [(b"reading", "cut_off")] * (200 - len(record.routed)) != []


@with_any_hooks
@run_async
async def test_connection_that_reads_nothing_is_replaced_soon(hooks):
    async with memory_broker(Config(capacity=PATIENT), hooks=hooks) as broker:
        old = Peer(broker)
        await old.connect("pi")
        await old.subscribe("t")
        await broker.publish("t", bytes(500_000))
        old.send_raw(encode(Pingreq(), old.version) * 200_000)
        await until(lambda: broker.clients["pi"].output.should_pause_reading)
        assert (await Peer(broker).connect("pi")).reason_code == 0


@with_any_hooks
@run_async
async def test_publisher_behind_a_slow_subscriber_is_replaced_soon(hooks):
    config = Config(capacity=PATIENT, limits=Limits(maximum_queued_bytes=100_000))
    async with memory_broker(config, hooks=hooks) as broker:
        slow = Peer(broker)
        await slow.connect("slow", properties={"receive_maximum": 1})
        await slow.subscribe("t", qos=1)
        old = Peer(broker)
        await old.connect("pi")
        old.send(*(Publish("t", bytes(10_000), 1, packet_id=number) for number in range(1, 100)))
        await until(lambda: broker.clients["pi"].output.withholds_acknowledgements)
        assert (await Peer(broker).connect("pi")).reason_code == 0


@pytest.mark.parametrize("has_left", [False, True])
@run_async
async def test_other_user_is_refused_only_while_the_owner_is_connected(has_left):
    turns = asyncio.Semaphore(0)
    broker = memory_broker(Config(capacity=PATIENT), hooks=[awaiting("on_publish", turns.acquire)])

    @broker.login
    async def login(user_name):
        return True

    async with broker:
        ann = Peer(broker)
        await ann.connect("pi", user_name="ann")
        ann.send(Publish("t", b"", 1, packet_id=1), Disconnect() if has_left else Publish("t"))
        bob = Peer(broker)
        bob.send(Connect("pi", user_name="bob"))
        await asyncio.sleep(0.02)
        turns.release()
        await ann.expect(Puback)
        turns.release()
        assert (await bob.expect(Connack)).reason_code == (0 if has_left else 0x87)


@pytest.mark.parametrize("event", ["on_connected", "on_publish", "on_subscribe"])
@run_async
async def test_client_id_is_free_after_a_disconnect_behind_a_slow_hook(event, monkeypatch):
    monkeypatch.setattr("broker.mqtt.last_input.MAX_POLLS", 3)
    may_finish = asyncio.Event()
    broker = memory_broker(Config(capacity=PATIENT), hooks=[awaiting(event, may_finish.wait)])
    broker.login(lambda user_name: True)
    async with broker:
        setup = Peer(broker)
        await setup.connect("dev", user_name="setup")
        setup.send(Subscribe(1, [SubscribeRequest("t")]), Publish("reg"), Disconnect())
        device = Peer(broker)
        device.send(Connect("dev", user_name="dev"))
        await asyncio.sleep(20 * POLL_SECONDS)
        may_finish.set()
        assert (await device.expect(Connack)).reason_code == 0


@run_async
async def test_other_user_waits_no_longer_than_the_hook_timeout():
    slow = awaiting("on_publish", lambda: asyncio.sleep(0.01))
    broker = memory_broker(Config(capacity=Capacity(hook_timeout=0.5, grace_time=0.1)), hooks=[slow])
    broker.login(lambda user_name: True)
    async with broker:
        ann = Peer(broker)
        await ann.connect("pi", user_name="ann")
        ann.send(*[Publish("t")] * 5000)
        assert (await Peer(broker).connect("pi", user_name="bob")).reason_code == 0x87
        assert broker.clients["pi"].user_name == "ann"
