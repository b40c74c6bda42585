"""Stream history gives way, and queues are refused before they take the room of live traffic."""

import asyncio
from contextlib import asynccontextmanager
from itertools import pairwise

import pytest

from broker import QuotaExceeded, Version
from broker.packet.packets import Publish
from broker.store import repair
from broker.store.budget import DiskSpace
from tests.queues.helpers import KEEP, connect, fill, offsets, pairs, settings
from tests.support.broker_scenes import config
from tests.support.durable import Machine, broken_disk, committed, journal_of, recovered
from tests.support.peer import memory_broker, run_async
from tests.support.waiting import until

MB = 1_000_000
UNLIMITED = {"topics": ("s/#",), "maximum_messages": 0}


@asynccontextmanager
async def started(tmp_path, has_store, limits):
    async with memory_broker(limits, store=tmp_path / "db" if has_store else None) as broker:
        yield broker


def gauge(broker, name):
    return sum(service.gauges().get(name, 0) for service in broker._core.services)


def set_disk(broker, used_bytes, free_bytes):
    """Replace the figures that the store measures."""
    disk = DiskSpace()
    disk.used_bytes = used_bytes
    disk.free_bytes = free_bytes
    broker._core.shortage.disk = journal_of(broker).disk = disk


async def names(broker):
    return [stream.name for stream in await broker.streams.list()]


@pytest.mark.parametrize(
    ("has_store", "memory", "streams", "most_bytes"),
    [
        (True, 1 << 30, {"maximum_total_bytes": MB}, MB),
        (False, 1 << 30, {"maximum_total_bytes": MB}, MB),
        (False, 4 * MB, {}, 2 * MB),
    ],
)
@run_async
async def test_largest_stream_gives_way_to_live_messages(
    tmp_path, caplog, has_store, memory, streams, most_bytes
):
    limits = settings(config(maximum_bytes=memory), UNLIMITED | streams)
    async with started(tmp_path, has_store, limits) as broker:
        live, camera = await connect(broker, "live"), await connect(broker, "camera", Version.MQTT_3_1_1)
        await live.read("s/camera", qos=0)
        await camera.append("s/door")
        for _ in range(100):
            await camera.append("s/camera", bytes(50_000))
            await live.expect(Publish)
        await until(lambda: gauge(broker, "logs/bytes") <= most_bytes)
        large, small = await broker.streams.list()
        assert (small.oldest, large.newest) == (1, 100)
        assert large.bytes > most_bytes / 2
        assert gauge(broker, "logs/evicted/messages") == large.oldest - 1
        assert caplog.text.count("old messages from the stream 's/camera'") == 1
        await live.read("$stream/@1/s/camera")
        assert pairs(await live.expect(Publish))["dropped"] == f"1-{large.oldest - 1}"


@pytest.mark.parametrize("has_store", [True, False])
@run_async
async def test_least_recently_used_idle_stream_gives_way(tmp_path, has_store):
    async with started(tmp_path, has_store, settings(streams=UNLIMITED | {"maximum_streams": 4})) as broker:
        client = await connect(broker)
        await client.read("$stream/followed")
        await broker.streams.record("recorded")
        for topic_name in ("s/1", "s/2", "s/1", "s/3"):
            assert pairs(await client.append(topic_name))["offset"]
        assert await names(broker) == ["followed", "recorded", "s/1", "s/3"]
        assert list((await client.read("$stream/a", "$stream/b", "$stream/c")).reason_codes) == [1, 1, 1]
        assert await names(broker) == ["a", "b", "c", "followed", "recorded"]
        assert gauge(broker, "logs/evicted/streams") == 3
        with pytest.raises(QuotaExceeded, match="maximum_streams"):
            await broker.streams.record("another")


@pytest.mark.parametrize("has_store", [True, False])
@run_async
async def test_many_small_streams_leave_memory_for_clients(tmp_path, has_store):
    async with started(tmp_path, has_store, settings(config(maximum_bytes=MB), UNLIMITED)) as broker:
        for number in range(10):
            await asyncio.gather(*(broker.publish(f"s/{number}/{n}", qos=1) for n in range(100)))
        assert 100 < len(await names(broker)) < 130
        await connect(broker)


@run_async
async def test_history_makes_room_for_a_queue_in_memory():
    async with memory_broker(settings(config(maximum_bytes=4 * MB), UNLIMITED)) as broker:
        client = await connect(broker)
        for _ in range(30):
            await client.append("s/1", bytes(50_000))
        codes = [(await client.append("$queue/q", bytes(50_000))).reason_code for _ in range(60)]
        assert codes == [0] * 49 + [0x97] * 11
        assert gauge(broker, "logs/evicted/messages") == 30
        await client.read("$stream/s/live", qos=0)
        await broker.publish("s/live", bytes(50_000), qos=1)
        await client.expect(Publish)
        await broker.queues.trim("q", 10)
        assert (await client.append("$queue/q", bytes(50_000))).reason_code == 0


@run_async
async def test_filling_disk_evicts_only_the_excess_and_then_refuses_queues(tmp_path):
    async with started(tmp_path, True, settings(streams=UNLIMITED, rules=("s/copied=q",))) as broker:
        client = await connect(broker)
        for _ in range(40):
            await client.append("s/1", bytes(100_000))
        set_disk(broker, 53 * MB, 27 * MB)  # history gives way from 52.5 MB
        for _ in range(10):
            await broker.sweep()
            assert (await client.append("$queue/q")).reason_code == 0
        await until(lambda: gauge(broker, "logs/evicted/messages"))
        assert 5 <= gauge(broker, "logs/evicted/messages") <= 12

        set_disk(broker, 76 * MB, 4 * MB)
        await client.read("$stream/s/copied", qos=0)
        for topic_name, code in [("$queue/q", 0x97), ("$queue/new", 0x97), ("s/copied", 0x97), ("s/1", 0)]:
            assert (await client.append(topic_name)).reason_code == code
        await broker.publish("s/copied", "recorded, although the queue drops it")
        await client.expect(Publish)
        assert await broker.queues.trim("q", 3) == 2
        assert await broker.queues.delete("q")
        set_disk(broker, 0, 80 * MB)
        assert (await client.append("$queue/q")).reason_code == 0


@pytest.mark.parametrize("fast_lane", [True, False])
@run_async
async def test_uncommitted_appends_count_against_the_disk(tmp_path, fast_lane):
    async with started(tmp_path, True, settings(config(fast_lane=fast_lane))) as broker:
        client = await connect(broker)
        await client.append("$queue/q")
        await committed(broker)
        set_disk(broker, 0, 8000)
        client.send(*(Publish("$queue/q", bytes(950), 1, packet_id=n) for n in range(1, 11)))
        assert [(await client.recv()).reason_code for _ in range(10)] == [0] * 7 + [0x97] * 3


@pytest.mark.parametrize("step_records", [2, 4096])
@pytest.mark.parametrize("qos", [0, 1, 2])
@run_async
async def test_failing_disk_leaves_a_gap_instead_of_refusing(tmp_path, monkeypatch, qos, step_records):
    for module in ("log", "storage"):
        monkeypatch.setattr(f"broker.queues.storage.{module}.TRIM_STEP_RECORDS", step_records)
    async with Machine(tmp_path, settings(streams=UNLIMITED)) as machine:
        broker = machine.broker
        live, client = await connect(broker, "live"), await connect(broker)
        for _ in range(5):
            epoch = pairs(await client.append("s/1"))["epoch"]
        await live.read("s/#", qos=0)
        with broken_disk(broker):
            for topic_name in ("s/1", "s/1", "s/new"):
                assert not await client.publish(topic_name, b"x", qos)
                await live.expect(Publish)
            answer = await client.append("s/1")
            assert (answer.reason_code, pairs(answer)) == (0, {})
        await recovered(broker)
        await until(lambda: not gauge(broker, "logs/bytes"))
        assert gauge(broker, "logs/unrecorded") == 4
        await broker.streams.record("s/1")
        await machine.kill()
        assert repair.verify(str(machine.path)).problems == []
        client = await connect(machine.broker)
        assert pairs(await client.append("s/1")) == {"offset": "9", "epoch": epoch}
        await client.read("$stream/@6/s/1")
        assert pairs(await client.expect(Publish))["dropped"] == "6-8"


@run_async
async def test_acknowledgement_shows_no_offset_if_the_commit_fails(tmp_path):
    async with Machine(tmp_path, settings(streams=UNLIMITED)) as machine:
        client = await connect(machine.broker)
        await client.append("s/1")
        with broken_disk(machine.broker):
            answers = [await client.append("s/1") for _ in range(2)]
        assert [(answer.reason_code, pairs(answer)) for answer in answers] == [(0, {})] * 2


@pytest.mark.parametrize("kill", [False, True])
@run_async
async def test_recording_ends_long_after_its_last_reader(tmp_path, kill):
    topics = ["away", "left", "recorded", "s/listed"]
    async with Machine(tmp_path, settings(streams={"topics": ("s/#",), "maximum_age": 100})) as machine:
        for name, fields in [("away", KEEP), ("left", {})]:
            client = await connect(machine.broker, name, **fields)
            await client.read(f"$stream/{name}")
            await client.cut()
        await machine.broker.streams.record("recorded")
        for number in range(11):
            for topic_name in topics:
                await machine.broker.publish(topic_name, qos=1)
            assert await names(machine.broker) == topics
            if number % 4 == 0:
                await machine.restart_as(kill)
            await machine.advance(95)
        await machine.broker.publish("left", qos=1)
        assert await names(machine.broker) == ["away", "recorded", "s/listed"]


@pytest.mark.parametrize("action", ["delete", "trim", "age"])
@pytest.mark.parametrize(("limit", "value"), [("RECORDS", 10), ("BYTES", 400)])
@run_async
async def test_large_queue_is_deleted_in_small_commits(tmp_path, monkeypatch, action, limit, value):
    for module in ("log", "storage"):
        monkeypatch.setattr(f"broker.queues.storage.{module}.TRIM_STEP_{limit}", value)
    async with Machine(tmp_path, settings(maximum_age=100)) as machine:
        await fill(machine.broker, "q", 100)
        await machine.stop()
        broker = machine.broker
        store = journal_of(broker).store
        write = store.write
        steps = [1]
        monkeypatch.setattr(store, "write", lambda batch: (steps.extend(batch.trims.values()), write(batch)))
        if action == "age":
            await machine.advance(200)
        else:
            assert await (broker.queues.delete("q") if action == "delete" else broker.queues.trim("q", 101))
        await committed(broker)
        assert steps[-1] == 101
        assert max(after - before for before, after in pairwise(steps)) <= 20
        report = repair.verify(str(machine.path))
        assert not report.problems and "chunk: 0 rows" in report.facts


@pytest.mark.parametrize(
    ("prefix", "options"), [("$queue/", {}), ("$queue/", {"in_flight": "1"}), ("$stream/$queue/", {})]
)
@run_async
async def test_message_stores_nothing_about_other_subscriptions(tmp_path, monkeypatch, prefix, options):
    async with Machine(tmp_path, settings(cursor_interval=0)) as machine:
        broker = machine.broker
        client = await connect(broker, **KEEP)
        await client.read(f"{prefix}busy", *(f"{prefix}quiet{n}" for n in range(20)), **options)
        await committed(broker)
        store = journal_of(broker).store
        write = store.write
        written = []
        monkeypatch.setattr(store, "write", lambda batch: (written.append(batch.rows), write(batch)))
        await fill(broker, "busy", 1)
        client.ack(*await client.take(1))
        await fill(broker, "busy", 1)
        await client.take(1)
        await committed(broker)
        assert "quiet" not in repr(written)
        monkeypatch.undo()

        await machine.kill()
        await fill(machine.broker, "quiet7", 2)
        client = await connect(machine.broker, **KEEP)
        assert offsets(await client.take(2 if options else 3)) == [2, 1, 2][: 2 if options else 3]
