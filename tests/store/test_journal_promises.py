"""Journal: promises are kept after the commit, in order, as durably as was asked for; the clock, the end."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from broker.errors import BrokerError, QuotaExceeded, ReasonCode, StoreUnavailable
from broker.packet.message import Message
from broker.store.base import Fsync, StoreClock, Table, parse_fsync_policy
from broker.store.journal import CLOCK_RECORD_SECONDS, Journal
from tests.store.make import Bench, hold, with_bench
from tests.support.peer import Clock, run_async

# ---- promises


@with_bench()
async def test_no_change_requires_no_commit(bench: Bench) -> None:
    journal = bench.journal
    assert journal.require_commit(journal.change_count) == 0
    bench.put(1)
    assert journal.require_commit(journal.change_count) == 0, "others have changed something, before"


@with_bench()
async def test_require_commit_returns_the_batch_with_the_change(bench: Bench) -> None:
    journal = bench.journal
    before = journal.change_count
    bench.put(1)
    assert journal.require_commit(before) == journal.open_batch == 2
    await bench.turn()
    assert journal.open_batch == 3
    assert journal.require_commit(before) == 2, "it is on its way"
    await bench.quiet()
    assert journal.require_commit(before) == 0, "it is there"


LEVELS = (
    *("a/#=never", "a/b=always", "+/c=normal", "$share/g/shared/+=never"),
    *("x=y=normal", "#=normal"),
)


@pytest.mark.parametrize(
    ("topic_name", "level"),
    [
        ("a/b", Fsync.NEVER),  # the first that matches
        ("a", Fsync.NEVER),
        ("b/c", Fsync.NORMAL),
        ("shared/1", Fsync.NEVER),  # of the topics in a shared filter
        ("x=y", Fsync.NORMAL),
        ("$SYS/a", Fsync.ALWAYS),  # hidden from "#"
        (None, Fsync.ALWAYS),
    ],
)
@with_bench(fsync="always", fsync_for=LEVELS)
async def test_topic_decides_the_fsync_level(bench: Bench, topic_name: str | None, level: Fsync) -> None:
    bench.put(1)
    bench.journal.require_commit(-1, topic_name)
    assert (await bench.commit()).fsync is level
    bench.put(2)
    bench.journal.require_commit(-1, topic_name)
    assert (await bench.commit()).fsync is level, "remembered"


@with_bench(fsync="normal", fsync_for=("a=always", "b=never"))
async def test_batch_uses_the_highest_fsync_level_requested(bench: Bench) -> None:
    for number, names in enumerate((["b"], ["b", "a"], ["a", "b"], [None, "b"], [])):
        bench.put(number)
        for name in names:
            bench.journal.require_commit(-1, name)
    assert (await bench.commit()).fsync is Fsync.ALWAYS
    for number, names in enumerate(([], ["b"], ["b", None])):
        bench.put(10 + number)
        for name in names:
            bench.journal.require_commit(-1, name)
        assert (await bench.commit()).fsync is (Fsync.NORMAL if None in names else Fsync.NEVER)


@pytest.mark.parametrize(
    ("fsync", "fsync_for", "lowest"),
    [
        ("always", (), Fsync.NORMAL),
        ("normal", (), Fsync.NORMAL),
        ("never", (), Fsync.NEVER),
        ("never", ("a=never",), Fsync.NEVER),
        ("never", ("a=normal",), Fsync.NORMAL),
        ("always", ("#=never",), Fsync.NORMAL),
    ],
)
def test_fsync_policy_reports_its_lowest_level(fsync: str, fsync_for: tuple[str, ...], lowest: Fsync) -> None:
    assert parse_fsync_policy(fsync, fsync_for).lowest is lowest


def test_fsync_level_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("broker.store.base.MAX_CACHED_TOPICS", 10)
    levels = parse_fsync_policy("always", ("a/+=never",))
    for number in range(100):
        assert levels.level_for(f"a/{number}") is Fsync.NEVER
        assert levels.level_for(f"b/{number}") is Fsync.ALWAYS
        assert len(levels._known) <= 10


# ---- who waits


@with_bench()
async def test_waiters_are_notified_in_order_after_the_commit(bench: Bench) -> None:
    bench.put(1)
    first = bench.journal.open_batch
    for name in "abc":
        bench.wait(name, first)
    bench.wait("later", first + 1)
    await bench.turn()
    bench.put(2)
    assert bench.told == []
    bench.writer.finish()
    assert bench.told == [(name, "committed") for name in "abc"]
    assert bench.stored() == {1: "x"}
    bench.writer.finish()
    assert bench.told[3:] == [("later", "committed")]
    assert not bench.journal._waiting


@with_bench()
async def test_waiter_on_an_empty_batch_is_notified_without_a_write(bench: Bench) -> None:
    bench.wait("a", bench.journal.open_batch)
    await bench.turn()
    assert bench.told == [("a", "committed")] and bench.writer.batch is None


@with_bench()
async def test_notified_waiter_can_wait_again(bench: Bench) -> None:
    class Again:
        rounds = 0

        def on_commit(self, number: int) -> bool:
            self.rounds += 1
            bench.put(self.rounds)
            bench.journal.add_waiter(self)
            return self.rounds < 3

        def on_commit_failed(self, number: int, failure: Exception) -> bool:
            raise AssertionError

    again = Again()
    bench.put(100)
    bench.journal.add_waiter(again)
    await bench.quiet()
    assert again.rounds == 3 and bench.stored().keys() == {1, 2, 3, 100}


@with_bench()
async def test_wait_committed_returns_after_the_commit(bench: Bench) -> None:
    await bench.journal.wait_committed(0)
    bench.put(1)
    settling = asyncio.ensure_future(bench.journal.wait_committed(bench.journal.require_commit(-1)))
    await bench.turn()
    assert not settling.done()
    bench.writer.finish()
    await bench.turn()
    assert settling.done() and settling.result() is None
    await bench.journal.wait_committed(bench.journal.committed_batch)


@with_bench()
async def test_cancelling_wait_committed_does_not_cancel_the_write(bench: Bench) -> None:
    bench.put(1)
    settling = asyncio.ensure_future(bench.journal.wait_committed(bench.journal.require_commit(-1)))
    await bench.turn()
    settling.cancel()
    await bench.turn()
    bench.writer.finish()
    assert bench.stored() == {1: "x"} and not bench.journal._waiting


@with_bench()
async def test_wait_committed_raises_when_the_commit_fails(bench: Bench) -> None:
    bench.put(1)
    settling = asyncio.ensure_future(bench.journal.wait_committed(bench.journal.require_commit(-1)))
    await bench.commit(fail=True)
    await bench.turn()
    with pytest.raises(StoreUnavailable):
        await settling


@with_bench()
async def test_wait_committed_ignores_the_failure_of_an_earlier_batch(bench: Bench) -> None:
    bench.put(1)
    await bench.turn()
    bench.put(2)
    settling = asyncio.ensure_future(bench.journal.wait_committed(bench.journal.require_commit(-1)))
    await bench.turn()
    bench.store.fail()
    bench.writer.finish()
    bench.store.mend()
    await bench.turn()
    assert not settling.done()
    await bench.quiet()
    assert settling.done() and settling.result() is None


@pytest.mark.parametrize("full", [False, True])
@with_bench()
async def test_wait_committed_revokes_its_message_when_the_commit_fails(bench: Bench, full: bool) -> None:
    message = Message("t", b"x", 1)
    delivery = hold(bench, message)
    settling = asyncio.ensure_future(bench.journal.wait_committed(bench.journal.require_commit(-1), message))
    await bench.turn()
    bench.store.fail(full)
    bench.writer.finish()
    assert delivery.revoked == 1
    with pytest.raises(StoreUnavailable) as caught:
        await settling
    assert caught.value.reason == (
        ReasonCode.QUOTA_EXCEEDED if full else ReasonCode.IMPLEMENTATION_SPECIFIC_ERROR
    )


@with_bench()
async def test_waiter_that_raises_does_not_affect_other_waiters(bench: Bench) -> None:
    class Breaks:
        def on_commit(self, number: int) -> bool:
            raise RuntimeError("a bug")

        def on_commit_failed(self, number: int, failure: Exception) -> bool:
            raise RuntimeError("a bug")

    for fail in (False, True):
        bench.put(1)
        bench.journal.add_waiter(Breaks())
        waiter = bench.wait("other", bench.journal.require_commit(-1))
        await bench.commit(fail=fail)
        assert bench.told[-1] == ("other", "refused" if fail else "committed") and waiter.number
        assert not bench.journal._waiting
    await bench.quiet()
    assert bench.journal.failure is None and bench.stored() == {1: "x"}


@with_bench()
async def test_row_that_cannot_be_encoded_does_not_block_other_rows(bench: Bench) -> None:
    def breaks(source: Any) -> Any:
        raise TypeError("a hook gave this")

    bench.put(1)
    bench.journal.put(Table.SESSION, 2, breaks, "rubbish", new=True)
    bench.put(3)
    await bench.quiet()
    assert bench.stored() == {1: "x", 3: "x"} and not bench.journal.pending_batch


# ---- the clock


@with_bench(started=False)
async def test_new_store_starts_at_unix_time(bench: Bench) -> None:
    bench.start()
    assert bench.journal.clock_offset == 5000 - 100
    bench.put(1)
    await bench.quiet()
    assert bench.store.noted == StoreClock(5000, 5000)


@pytest.mark.parametrize(("wall", "down"), [(5000.0, 1000.0), (4000.0, 0.0), (3000.0, 0.0)])
@with_bench(started=False)
async def test_store_clock_includes_downtime(bench: Bench, wall: float, down: float) -> None:
    """*down*: a wall clock that went back while nobody looked counts as no time."""
    bench.store.noted = StoreClock(70_000.0, 4000.0)
    bench.wall.now = wall
    bench.start()
    assert bench.journal.clock_offset + bench.clock() == 70_000 + down
    bench.put(1)
    await bench.quiet()
    assert bench.store.noted == StoreClock(70_000 + down, wall)


@with_bench()
async def test_clock_is_recorded_at_most_once_a_second(bench: Bench) -> None:
    noted = []
    for number in range(10):
        bench.put(number)
        noted.append((await bench.commit()).clock)
        await bench.later(CLOCK_RECORD_SECONDS / 4)
    assert [each is not None for each in noted] == [False] * 4 + [True] + [False] * 3 + [True] + [False]


@with_bench()
async def test_a_jump_of_the_wall_clock_is_noted_at_once(bench: Bench) -> None:
    bench.journal.record_clock_jump()
    await bench.turn()
    assert bench.writer.batch is None
    bench.wall.now += 365 * 86400
    bench.journal.record_clock_jump()
    await bench.quiet()
    assert bench.store.noted is not None and bench.store.noted.wall == bench.wall()
    assert bench.store.noted.time == bench.clock() + bench.journal.clock_offset, "no time has passed"


@with_bench()
async def test_healthy_journal_runs_no_timer(bench: Bench) -> None:
    loop: Any = asyncio.get_running_loop()
    for number in range(20):
        bench.put(number)
        await bench.commit()
    await bench.later(100)
    assert not [each for each in loop._scheduled if not each.cancelled()]
    commits = bench.journal.commits
    for _ in range(20):
        await bench.later(100)
    assert bench.journal.commits == commits, "an idle broker writes nothing"


# ---- the end


@with_bench(at_once=True)
async def test_stop_writes_the_open_batch_and_the_clock(bench: Bench) -> None:
    bench.put(1)
    bench.clock.now += 0.1
    await bench.journal.stop()
    assert bench.stored() == {1: "x"} and bench.store.closed == 1
    assert bench.store.noted == StoreClock(bench.clock() + bench.journal.clock_offset, 5000.0)
    await bench.journal.stop()
    assert bench.store.closed == 1


@with_bench()
async def test_stop_waits_for_the_batch_being_written(bench: Bench) -> None:
    bench.put(1)
    await bench.turn()
    bench.put(2)
    waiter = bench.wait("a", bench.journal.open_batch)
    stop, writer = asyncio.ensure_future(bench.journal.stop()), bench.writer
    await bench.turn()
    for _ in range(2):
        writer.finish()
        await bench.turn()
    await stop
    assert bench.stored() == {1: "x", 2: "x"} and bench.told == [(waiter.name, "committed")]


@with_bench(at_once=True)
async def test_stop_on_a_full_disk_closes_the_store_and_records_the_failure(bench: Bench) -> None:
    bench.put(1)
    bench.store.fail()
    await bench.journal.stop()
    assert bench.store.closed == 1 and bench.journal.failure is not None


@with_bench()
async def test_stop_times_out_on_a_hanging_disk(bench: Bench) -> None:
    bench.put(1)
    await bench.turn()
    stop = asyncio.ensure_future(bench.journal.stop())
    await bench.turn()
    await bench.later(9.9)
    assert not stop.done()
    await bench.later(0.2)
    assert stop.done()


@with_bench(at_once=True)
async def test_wait_committed_raises_after_stop(bench: Bench) -> None:
    await bench.journal.stop()
    bench.put(1)
    with pytest.raises(BrokerError):
        await bench.journal.wait_committed(bench.journal.require_commit(-1))


# ---- what hooks keep elsewhere


class Keeper:
    """Hooks that keep what they were told of when a test says so."""

    def __init__(self, bench: Bench) -> None:
        self.until: asyncio.Future[None] | None = None
        self.asked = 0
        bench.journal.still_held = self.still_held

    def still_held(self) -> asyncio.Future[None] | None:
        self.asked += 1
        return self.until

    def hold(self) -> asyncio.Future[None]:
        self.until = asyncio.get_running_loop().create_future()
        return self.until


@pytest.mark.parametrize("table", list(Table))
@with_bench()
async def test_notes_and_held_rows_wait_for_hook_holds(bench: Bench, table: Table) -> None:
    keeper = Keeper(bench)
    until = keeper.hold()
    bench.put(1, table=table)
    await bench.turn()
    if table not in (Table.NOTE, Table.HELD):
        assert bench.writer.batch is not None and not keeper.asked
        return
    assert bench.writer.batch is None
    bench.put(2, table=table)  # is of the next batch, and waits for what comes later
    later = keeper.hold()
    until.set_result(None)
    await bench.commit()
    assert bench.stored(table) == {1: "x"}
    await bench.turn()
    assert bench.writer.batch is None
    later.set_result(None)
    await bench.commit()
    assert bench.stored(table) == {1: "x", 2: "x"}


@with_bench()
async def test_slow_hook_is_not_taken_for_a_hanging_disk(bench, monkeypatch):
    monkeypatch.setattr("broker.store.stall.STALL_SECONDS", 0)
    keeper = Keeper(bench)
    until = keeper.hold()
    bench.put(1, table=Table.NOTE)
    await bench.turn()
    bench.journal._watch_writer()  # as it does while a query is running
    assert bench.journal.failure is None
    monkeypatch.undo()
    until.set_result(None)
    await bench.commit()


@with_bench()
async def test_failed_hook_hold_blocks_the_commit_until_it_clears(bench: Bench) -> None:
    keeper = Keeper(bench)
    until = keeper.hold()
    bench.put(1, table=Table.NOTE)
    waiter = bench.wait("a", bench.journal.open_batch)
    await bench.turn()
    until.set_exception(QuotaExceeded("no room"))
    await bench.turn()
    assert bench.told == [("a", "refused")] and waiter.failure.reason == ReasonCode.QUOTA_EXCEEDED
    assert bench.journal.failure is not None and "no room" in str(bench.journal.failure)
    assert bench.writer.batch is None, "nor is it at the next try"
    keeper.until = None
    bench.journal._hand_over()  # its time has come
    await bench.commit()
    assert bench.stored(Table.NOTE) == {1: "x"} and bench.journal.failure is None


@pytest.mark.parametrize("well", [True, False])
@with_bench(at_once=True)
async def test_stop_waits_for_hooks_as_well(bench: Bench, well: bool) -> None:
    keeper = Keeper(bench)
    until = keeper.hold()
    bench.put(1, table=Table.NOTE)
    await bench.turn()
    bench.put(2)
    stop = asyncio.ensure_future(bench.journal.stop())
    await bench.turn()
    assert not stop.done()
    if well:
        until.set_result(None)
    else:
        until.set_exception(QuotaExceeded("no room"))
    await stop
    assert (bench.stored(Table.NOTE), bench.stored()) == (({1: "x"}, {2: "x"}) if well else ({}, {}))
    assert bench.store.closed == 1 and (bench.journal.failure is None) is well


# ---- no store


@run_async
async def test_without_a_store_nothing_waits() -> None:
    journal = Journal(None, parse_fsync_policy("always", ()), Clock())
    assert not journal.has_store and journal.gauges() == {}
    assert journal.require_commit(journal.change_count) == 0
    journal.check_writable()
    journal.check_open()
    journal.record_clock_jump()
    await journal.wait_committed(0)
    await journal.stop()


@pytest.mark.parametrize(("cpu_share", "yields"), [(0.02, False), (0.9, True)])
@with_bench()
async def test_only_a_busy_loop_stops_for_the_writer(bench, monkeypatch, cpu_share, yields):
    await bench.later(1)
    much_later = 1e9
    monkeypatch.setattr("broker.store.journal.monotonic", lambda: much_later)
    monkeypatch.setattr("broker.store.journal.thread_time", lambda: cpu_share * much_later)
    pauses = []
    bench.writer.let_work = pauses.append
    bench.put(1)
    await bench.commit()
    assert bool(pauses) == yields
