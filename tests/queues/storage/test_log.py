"""Appending, reading and retention, in memory and in SQLite."""

import asyncio
import random
import time

import pytest

from broker.errors import Conflict, QuotaExceeded
from broker.packet.message import Message
from broker.queues.storage import Reader, Retention
from broker.store import repair
from tests.queues.storage.host import Host
from tests.support.peer import run_async
from tests.support.waiting import until

RECORD_BYTES = 36  # of each message from `Host.fill`


def keeping(**limits):
    return {"retention_for": lambda name: Retention(**limits)}


@run_async
async def test_message_is_read_back_unchanged(path):
    properties = {"user_property": [("k", "ü")], "correlation_data": b"\0"}
    message = Message("grüße", bytes(range(256)) * 999, 2, False, properties, "sënder")
    async with Host(path) as host:
        host.logs.append(["q"], message)
        await host.logs.append(["q"], Message("t", expires_at=time.monotonic() + 1000)).wait()
        await host.restart()
        first, second = await host.logs.get("q").fetch([2, 1, 7])
        assert (first.offset, first.timestamp_ms, first.message) == (1, 1_700_000_000_000, message)
        assert second.message.expires_at == pytest.approx(time.monotonic() + 1000, abs=60)


@run_async
async def test_compare_and_set_has_one_winner(path):
    async with Host(path) as host:
        with pytest.raises(Conflict, match="expected newest index 1, but it is 0"):
            host.append(expect=1)
        assert "q" not in host.logs
        winner = host.append(b"first", expect=0)
        with pytest.raises(Conflict):
            host.append(b"second", expect=0)
        await winner.wait()
        assert await host.payloads() == {1: b"first"}


@pytest.mark.parametrize(
    ("limits", "words"),
    [
        (keeping(maximum_messages=2, reject=True), "queue is full"),
        (keeping(maximum_bytes=9050, reject=True), "queue is full"),
        (keeping(maximum_bytes=100), "larger than the queue"),
        ({"maximum_logs": 1}, "too many"),
        ({"maximum_total_bytes": 10_000}, "maximum_total_bytes"),
        ({"memory": 30_000}, "capacity.maximum_bytes"),
    ],
)
@run_async
async def test_refused_append_to_several_logs_changes_none(path, limits, words):
    async with Host(path, **limits) as host:
        log = await host.fill(2)
        used = host.budget.used
        with pytest.raises(QuotaExceeded, match=words):
            host.append(bytes(9000), ["new", "q"])
        await host.logs.sync()
        assert (list(host.logs), log.newest, host.budget.used) == ([log], 2, used)


@pytest.mark.parametrize(
    "limit", [{"maximum_messages": 300}, {"maximum_bytes": 300 * RECORD_BYTES}, {"maximum_age": 100}], ids=str
)
@run_async
async def test_retention_drops_under_a_lagging_reader(path, limit):
    async with Host(path, **keeping(**limit)) as host:
        await host.fill(100)
        host.wall.now += 60
        await host.fill(200)
        await host.restart()
        log = host.logs.get("q")
        reader = Reader(log, 1)
        assert len(await reader.read(5)) == 5
        host.wall.now += 60
        await host.fill(100)
        await until(lambda: log.oldest > 70)
        await host.logs.enforce_retention()
        assert (log.oldest, log.newest, log.size) == (101, 400, 300 * RECORD_BYTES)
        assert (await reader.read(1))[0].offset == 101
        assert [reader.pop_dropped(), reader.pop_dropped()] == [(6, 100), None]


@run_async
async def test_unused_log_expires_and_returns_with_a_new_epoch(path):
    async with Host(path, **keeping(maximum_age=10, expiry=100)) as host:
        log = await host.fill(3)
        Reader(host.logs.open("followed"), 1)
        for seconds, exists in [(11, True), (99, True), (1, False)]:
            host.wall.now += seconds
            await host.logs.enforce_retention()
            assert (log.oldest, log.newest, "q" in host.logs) == (4, 3, exists)
        assert "followed" in host.logs
        assert host.logs.open("q").epoch != log.epoch


@run_async
async def test_lookup_by_time(path, monkeypatch):
    monkeypatch.setattr("broker.store.chunk_queries.MAX_SCANNED_OFFSETS", 4)
    async with Host(path) as host:
        start = host.wall.now
        for second in [*range(20), 5]:  # the clock is set back before the last ones
            host.wall.now = start + second
            await host.fill(10)
            if second == 15:
                await host.restart()
        log = host.logs.get("q")
        assert [await log.offset_at(start + second) for second in range(20)] == list(range(1, 200, 10))
        times = [-1, start + 0.5, start + 19.5, 1e300]
        assert [await log.offset_at(moment) for moment in times] == [1, 11, 211, 211]


@run_async
async def test_live_readers_share_records_and_see_a_burst_above_the_limit(path):
    async with Host(path, **keeping(maximum_messages=10)) as host:
        readers = [Reader(host.logs.open("q"), 1) for _ in range(1000)]
        reading = asyncio.gather(*(reader.read() for reader in readers))
        await asyncio.sleep(0)
        await host.fill(50)
        results = await reading
        assert all(len(records) == 50 and records[0] is results[0][0] for records in results)
        waiting = asyncio.create_task(readers[0].read())
        await asyncio.sleep(0)
        host.logs.delete("q")
        assert await waiting == []
        assert host.budget.used == 0


@run_async
async def test_replay_joins_live_records_within_a_small_budget(file):
    async with Host(file, memory=200_000) as host:
        reader = Reader(host.logs.open("q"), 1)
        for _ in range(30):
            await host.fill(100)
        assert host.budget.used < 15_000
        host.budget.maximum = 1_000_000  # room for the reader's page
        seen = []
        for _ in range(100):
            await host.fill(10)
            seen += [int(record.message.payload) for record in await reader.read(70)]
        assert seen == list(range(1, 4001))


@pytest.mark.parametrize("seed", range(4))
@run_async
async def test_random_operations_match_a_model(path, seed, monkeypatch):
    monkeypatch.setattr("broker.queues.storage.storage.MAX_TAIL_BYTES", 20_000)
    rng = random.Random(seed)
    model = {}  # name -> payloads by offset - 1; None where trimmed
    async with Host(path) as host:
        for _ in range(300):
            name = rng.choice("abc")
            action = rng.choices(["append", "yield", "trim", "delete", "kill"], [60, 20, 6, 2, 2])[0]
            if action == "append":
                names = sorted({name, rng.choice("abc")})
                payload = rng.randbytes(rng.choice([0, 10, 10, 30_000]))
                for each in names:
                    model.setdefault(each, []).append(payload)
                assert host.append(payload, names).offsets == [len(model[each]) for each in names]
            elif action == "trim" and (log := host.logs.get(name)):
                count = rng.randint(0, log.newest)
                await log.trim(count + 1)
                model[name][:count] = [None] * count
            elif action == "delete":
                assert host.logs.delete(name) == bool(model.pop(name, None))
            elif action == "kill":
                await host.logs.sync()
                await host.restart(kill=True)
            else:
                await asyncio.sleep(0)
        await host.logs.sync()
        for name, payloads in model.items():
            expected = {offset: each for offset, each in enumerate(payloads, 1) if each is not None}
            assert await host.payloads(name) == expected
        assert not path or repair.verify(str(host.path)).problems == []
        for name in model:
            host.logs.delete(name)
        assert host.budget.used == 0
        assert set(host.logs.gauges().values()) == {0}
    assert not path or "chunk: 0 rows" in repair.verify(str(host.path)).facts


@pytest.mark.parametrize("turns", [1, 2, 3])
@run_async
async def test_retention_spares_consecutive_bursts_for_a_reader_that_keeps_up(turns):
    async with Host(None, **keeping(maximum_messages=10)) as host:
        seen = []
        reader = Reader(host.logs.open("q"), 1, lambda: seen.extend(reader.take(1000)))
        reader.take(1)
        for _ in range(5):
            await host.fill(50)
            await host.logs.enforce_retention()
            for _ in range(turns):
                await asyncio.sleep(0)
        await until(lambda: reader.log.oldest == 241)
        assert [record.offset for record in seen] == list(range(1, 251))
