"""QoS 0 messages wait a short while for a socket that is busy."""

import pytest

from broker import Capacity, Config
from broker.packet.packets import Puback, Publish
from tests.support.made import hook
from tests.support.peer import Clock, Peer, memory_broker, run_async, settle

MB = 1_000_000
SESSION = {"clean_start": False, "properties": {"session_expiry_interval": 600}}


async def connect(broker, client_id, topic_filter=None, **fields):
    peer = Peer(broker)
    await peer.connect(client_id, **fields)
    if topic_filter:
        await peer.subscribe(topic_filter, qos=1)
    return peer


async def read(peer):
    packet = await peer.expect(Publish)
    if packet.qos:
        peer.send(Puback(packet.packet_id))
    return packet


async def read_until(peer, topic_name):
    packets = [await read(peer)]
    while packets[-1].topic_name != topic_name:
        packets.append(await read(peer))
    return packets


async def send_all(peer, topic_name, numbers, size, qos=0):
    for number in numbers:
        await peer.publish(topic_name, b"%*d" % (size, number), qos)
    await peer.expect_nothing()


def numbers_on(topic_name, packets):
    return [int(packet.payload) for packet in packets if packet.topic_name == topic_name]


@pytest.mark.parametrize("is_stored", [False, True])
@run_async
async def test_client_that_drains_a_backlog_gets_live_messages_meanwhile(is_stored, tmp_path):
    async with memory_broker(store=tmp_path / "db" if is_stored else None) as broker:
        (await connect(broker, "reader", "#", **SESSION)).drop()
        await settle(broker, "reader")
        publisher = await connect(broker, "publisher")
        await send_all(publisher, "backlog", range(400), 100_000, qos=1)
        reader = await connect(broker, "reader", **SESSION)
        packets = []
        for number in range(100):
            await send_all(publisher, "live", [number], 10)
            packets.append(await read(reader))
        await publisher.publish("end", qos=1)
        packets += await read_until(reader, "end")
        assert numbers_on("backlog", packets) == list(range(400))
        assert numbers_on("live", packets) == list(range(100))
        assert not numbers_on("live", packets[-150:])


@run_async
async def test_burst_of_pictures_waits_for_a_slower_reader():
    async with memory_broker() as broker:
        readers = [await connect(broker, f"reader {number}", "#") for number in range(3)]
        used_before = broker._core.budget.used
        publisher = await connect(broker, "camera")
        await send_all(publisher, "picture", range(30), MB)
        assert broker._core.budget.used < 50 * MB  # the readers share what waits
        await publisher.publish("end", qos=1)  # which must not overtake them
        for reader in readers:
            assert numbers_on("picture", await read_until(reader, "end")) == list(range(30))
            await reader.expect_nothing()
        assert broker._core.budget.used < used_before + 10_000


@pytest.mark.parametrize("size", [50_000, 5 * MB])
@run_async
async def test_reader_that_stays_too_slow_gets_recent_messages_and_all_acknowledged_ones(size):
    clock = Clock()
    per_second = max(1, MB // size)
    async with memory_broker(clock=clock) as broker:
        reader = await connect(broker, "reader", "#")
        publisher = await connect(broker, "publisher")
        packets = []
        sent = 0
        for second in range(50):
            await send_all(publisher, "live", range(sent, sent + 2 * per_second), size)
            sent += 2 * per_second
            await send_all(publisher, "alarm", [second], 10, qos=1)
            packets += [await read(reader) for _ in range(per_second + 1)]
            clock.now += 1
            await broker.sweep()
        live = numbers_on("live", packets)
        assert live == sorted(live) and live[-1] > sent - 2 * 12 * per_second
        assert numbers_on("alarm", packets)[-1] > 38
        await publisher.publish("end", qos=1)
        packets += await read_until(reader, "end")
        assert numbers_on("alarm", packets) == list(range(50))
        assert numbers_on("live", packets)[-1] == sent - 1
        assert broker.stats.dropped == {"outbound_full": sent - len(numbers_on("live", packets))}


@pytest.mark.parametrize("size", [50_000, 5 * MB])
@pytest.mark.parametrize("has_alarms", [False, True])
@run_async
async def test_reader_that_stays_too_slow_gets_its_jobs_meanwhile(size, has_alarms):
    per_round = max(1, 2 * MB // size)
    async with memory_broker() as broker:
        reader = await connect(broker, "reader", "plain/#")
        await reader.subscribe("$queue/jobs", qos=1)
        publisher = await connect(broker, "publisher")
        await send_all(publisher, "plain/live", range(5 * per_round), size)
        packets = []
        for number in range(20):
            await send_all(publisher, "plain/live", range(2 * per_round), size)
            await send_all(publisher, "plain/alarm", [number] * has_alarms, 10, qos=1)
            await send_all(publisher, "$queue/jobs", [number], 10, qos=1)
            packets += [await read(reader) for _ in range(per_round + 1 + has_alarms)]
        jobs = numbers_on("$queue/jobs", packets)
        assert jobs == list(range(len(jobs))) and len(jobs) >= 15
        assert len(numbers_on("plain/live", packets)) >= 15 * per_round


@pytest.mark.parametrize(("maximum_bytes", "most_bytes"), [(1 << 30, 45 * MB), (64 << 20, 25 * MB)])
@run_async
async def test_reader_that_hangs_takes_limited_memory_until_it_leaves(maximum_bytes, most_bytes):
    async with memory_broker(Config(capacity=Capacity(maximum_bytes=maximum_bytes))) as broker:
        reader = await connect(broker, "reader", "#", **SESSION)
        await send_all(await connect(broker, "camera"), "picture", range(120), MB)
        assert broker._core.budget.used < most_bytes
        reader.drop()
        await settle(broker, "reader")
        assert broker._core.budget.used < MB
        await (await connect(broker, "reader", **SESSION)).expect_nothing()


@run_async
async def test_burst_that_is_too_large_loses_only_its_excess():
    async with memory_broker() as broker:
        reader = await connect(broker, "reader", "#")
        await send_all(await connect(broker, "camera"), "picture", range(45), MB)
        await broker.publish("end", qos=0)
        numbers = numbers_on("picture", await read_until(reader, "end"))
        assert numbers[-33:] == list(range(12, 45))


@run_async
async def test_waiting_message_expires():
    clock = Clock()
    async with memory_broker(clock=clock) as broker:
        reader = await connect(broker, "reader", "#")
        await send_all(await connect(broker, "camera"), "picture", range(10), MB)
        await broker.publish("brief", "1", qos=0, properties={"message_expiry_interval": 2})
        await broker.publish("end", qos=0)
        clock.now += 3
        assert not numbers_on("brief", await read_until(reader, "end"))
        assert broker.stats.dropped == {"expired": 1}


@run_async
async def test_waiting_message_is_withdrawn_with_the_permission():
    refused = set()
    rules = hook(user_may_receive=lambda user_name, client_id, topic_name: topic_name not in refused)
    async with memory_broker(hooks=[rules]) as broker:
        reader = await connect(broker, "reader", "#")
        await send_all(await connect(broker, "camera"), "picture", range(10), MB)
        await broker.publish("secret", "1", qos=0)
        await broker.publish("end", qos=0)
        refused.add("secret")
        broker.ask_again()
        assert not numbers_on("secret", await read_until(reader, "end"))


@run_async
async def test_backlog_of_large_jobs_leaves_live_and_ordinary_messages_their_turns():
    async with memory_broker() as broker:
        reader = await connect(broker, "reader", "plain/#")
        publisher = await connect(broker, "publisher")
        await reader.subscribe("$queue/jobs", qos=1)
        await send_all(publisher, "$queue/jobs", range(30), 5 * MB, qos=1)
        await send_all(publisher, "plain/live", range(5), MB)
        await publisher.publish("plain/end", qos=1)
        packets = await read_until(reader, "plain/end")
        assert numbers_on("plain/live", packets) == list(range(5))
        assert len(numbers_on("$queue/jobs", packets)) < 15
