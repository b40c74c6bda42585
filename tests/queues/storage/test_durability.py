"""Commits, failed commits, epochs and damaged files."""

import asyncio
import random
import shutil
import sqlite3
from contextlib import closing

import pytest

from broker.errors import ReasonCode, StoreError, StoreUnavailable
from broker.queues.storage import Reader, Retention
from broker.store import repair
from tests.queues.storage.host import Host
from tests.store.contents import FORMATS, as_found, change, fixed_of, found_in, spoil
from tests.support.peer import run_async
from tests.support.waiting import until


@run_async
async def test_offset_is_invisible_before_its_commit(file):
    async with Host(file) as host:
        seen = []
        append = host.append(on_commit=lambda done: seen.append(done.logs[0].newest))
        log = host.logs.get("q")
        assert (log.newest, log.size, seen, Reader(log, 1).take(1), await log.read(1)) == (0, 0, [], [], [])
        await append.future
        assert (seen, append.batch, append.future) == ([1], 0, None)


@run_async
async def test_full_disk_refuses_appends_and_loses_nothing(file):
    async with Host(file) as host:
        await host.append(b"before").wait()
        await host.restart()
        host.fill_disk()
        large = host.append(bytes(200_000), ["q", "new"])
        await asyncio.sleep(0)
        following = host.append(b"in the next batch")
        owned = host.append(b"owned", owned=True)
        assert following.batch == large.batch + 1
        with pytest.raises(StoreUnavailable) as refusal:
            await host.journal.wait_committed(following.batch)
        assert refusal.value.reason == ReasonCode.QUOTA_EXCEEDED
        with pytest.raises(StoreUnavailable):
            host.append()
        assert await host.payloads() == {1: b"before"}

        host.free_disk()
        await until(lambda: host.journal.failure is None)
        for refused in (large, following):
            with pytest.raises(StoreUnavailable):
                await refused.wait()
        await host.append(b"after").wait()
        assert owned.offsets == [2]
        await host.restart(kill=True)
        assert await host.payloads() == {1: b"before", 2: b"owned", 3: b"after"}
        assert "new" not in host.logs


@run_async
async def test_failed_commit_that_reached_the_file_is_undone(file):
    async with Host(file) as host:
        await host.append(b"before").wait()

        def write_then_fail(batch):
            del host.store.write
            host.store.write(batch)
            raise StoreError("sync failed")

        host.store.write = write_then_fail
        with pytest.raises(StoreUnavailable):
            await host.append(b"refused", ["q", "new"]).wait()
        await until(lambda: host.journal.failure is None)
        await host.restart(kill=True)
        assert [(log.name, log.newest) for log in host.logs] == [("q", 1)]
    assert "chunk: 1 rows" in repair.verify(str(host.path)).facts


@pytest.mark.parametrize(
    ("kill", "reboot", "renewed"), [(False, True, set()), (True, False, set()), (True, True, {"q"})]
)
@run_async
async def test_epoch_changes_only_if_records_may_be_lost(file, monkeypatch, kill, reboot, renewed):
    monkeypatch.setattr("broker.runtime.system.boot_id", lambda: "first")
    async with Host(file, fsync="normal", fsync_for=("safe=always",)) as host:
        await host.append(names=["q", "safe"]).wait()
        epochs = {log.name: log.epoch for log in host.logs}
        client = host.logs.clients.register("c", True)
        for log in host.logs:
            host.logs.clients.open_cursor(client, log, 2)
        await host.logs.sync()
        if reboot:
            monkeypatch.setattr("broker.runtime.system.boot_id", lambda: "second")
        await host.restart(kill)
        assert {log.name for log in host.logs if log.epoch != epochs[log.name]} == renewed
        cursors = host.logs.clients.get("c").cursors
        assert [cursors[name].next_offset for name in epochs] == [2, 2]


@pytest.mark.parametrize("version", [1, 2])
@run_async
async def test_released_format_is_upgraded_and_takes_logs(file, version):
    shutil.copy(FORMATS / f"{version}.db", file)
    async with Host(file) as host:
        await host.append().wait()
        await host.restart()
        assert await host.payloads() == {1: b"x"}
    assert as_found(fixed_of(version)).items() <= found_in(file).items()


@run_async
async def test_damaged_records_stop_a_reader_until_salvaged(file, tmp_path):
    async with Host(file) as host:
        for _ in range(4):
            epoch = (await host.fill(10)).epoch
    change(file, "UPDATE chunk SET records = substr(records, 1, 100) WHERE first_offset IN (11, 31)")
    async with Host(file) as host:
        reader = Reader(host.logs.get("q"), 1)
        assert len(await reader.read()) == 10
        await until(lambda: reader.error)
        assert "store salvage" in str(reader.error) and reader.position == 11
    assert "checksum mismatch" in repair.verify(str(file)).problems[0]

    new = tmp_path / "new.db"
    assert repair.salvage(str(file), str(new)).lost == ["chunk: 2 invalid rows", "log 'q': 20 records"]
    async with Host(new) as host:
        log = await host.fill(1)
        assert log.epoch != epoch
        reader = Reader(log, 1)
        pages = [((await reader.read())[0].offset, reader.pop_dropped()) for _ in range(3)]
        assert pages == [(1, None), (21, (11, 20)), (41, (31, 40))]


@pytest.mark.parametrize("damaged", ["chunk", "chunk_order"])
@run_async
async def test_salvage_recovers_all_records_below_a_lost_root(file, tmp_path, damaged):
    async with Host(file) as host:
        await host.fill(3000)
        expected = await host.payloads()
    repair.compact(str(file))
    with closing(sqlite3.connect(file)) as db:
        (root,) = db.execute("SELECT rootpage FROM sqlite_master WHERE name = ?", (damaged,)).fetchone()
    spoil(file, root, random.Random(1))
    assert repair.salvage(str(file), str(tmp_path / "new.db")).lost == []
    async with Host(tmp_path / "new.db") as host:
        assert await host.payloads() == expected


@run_async
async def test_large_store_starts_after_a_kill_without_reading_its_records(file, monkeypatch):
    monkeypatch.setattr("broker.store.sqlite.MAX_FULL_CHECK_BYTES", 0)
    async with Host(file) as host:
        await host.fill(3000)
    change(file, "UPDATE meta SET value = 0 WHERE key = 'clean'")
    spoil(file, file.stat().st_size // 4096 - 5, random.Random(1))
    assert repair.verify(str(file)).problems
    async with Host(file) as host:
        assert host.logs.get("q").newest == 3000


@run_async
async def test_retention_bounds_the_file(file):
    async with Host(file, retention_for=lambda name: Retention(maximum_messages=10)) as host:
        for _ in range(200):
            await host.append(bytes(20_000)).wait()
    assert file.stat().st_size < 500_000
