"""Commits, failed commits, epochs and damaged files."""

import asyncio

import pytest

from broker.errors import ReasonCode, StoreError, StoreUnavailable
from broker.logs import Reader
from broker.store import repair
from tests.logs.host import Host
from tests.support.durable import until
from tests.support.peer import run_async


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
        await host.limit_disk(1)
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

        await host.limit_disk(100_000)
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
    monkeypatch.setattr("broker.system.boot_id", lambda: "first")
    async with Host(file, fsync="normal", fsync_for=("safe=always",)) as host:
        await host.append(names=["q", "safe"]).wait()
        epochs = {log.name: log.epoch for log in host.logs}
        client = host.logs.clients.register("c", True)
        for log in host.logs:
            host.logs.clients.open_cursor(client, log, 2)
        await host.logs.sync()
        if reboot:
            monkeypatch.setattr("broker.system.boot_id", lambda: "second")
        await host.restart(kill)
        assert {log.name for log in host.logs if log.epoch != epochs[log.name]} == renewed
        cursors = host.logs.clients.get("c").cursors
        assert {name for name in epochs if cursors[name].next_offset == 1} == renewed
