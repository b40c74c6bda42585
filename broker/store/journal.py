"""The journal groups changes to durable state into batches and reports when they are committed."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeVar

from broker.errors import BrokerError, MqttError, ReasonCode, StoreError, StoreUnavailable
from broker.packet.message import Message
from broker.runtime.timing import monotonic, sleep, thread_time
from broker.store import pacing
from broker.store.base import (
    REFUSING_ATTEMPTS,
    Batch,
    CommitWaiter,
    DurableStore,
    Fsync,
    FsyncPolicy,
    Participant,
    RowEncoder,
    StallWaiter,
    StoreClock,
    Table,
    full_error,
    text_bytes,
)
from broker.store.budget import CLIENT_RESERVE_BYTES, DiskSpace
from broker.store.pacing import DELIVERY_TABLES, PACED_TABLES, CommitPacer
from broker.store.postponed import Postponed
from broker.store.rows import encode_changes, message_row
from broker.store.stall import STALL_CHECK_SECONDS, StallDetector
from broker.store.waiters import FUTURE_WAITERS, CatchUpWaiter, CommitOrStallWaiter, FutureWaiter
from broker.store.writer import WriterThread

log = logging.getLogger("broker.store")

MAX_UNAWAITED_BYTES: Final = 32 << 20  # in batches that have not been committed

ALL_CHANGES: Final = -1  # makes `Journal.require_commit` cover every change so far
SMALL_ROW_BYTES: Final = 256  # an estimate for a session or a subscription, without its names
RETRY_SECONDS = 1.0  # between attempts while the store cannot be written
CLOCK_RECORD_SECONDS: Final = 1.0  # the clock is stored at most this often
STOP_TIMEOUT_SECONDS: Final = 10.0  # how long `stop` waits for the disk
# How often the event loop yields the GIL to a working writer.
GIL_YIELD_INTERVAL_SECONDS: Final = 0.001
GIL_YIELD_SECONDS: Final = 0.0001  # and for how long
# A loop that works for less than this share of the time leaves the GIL free, and is only looked at again.
MIN_BUSY_LOOP_SHARE: Final = 0.2
IDLE_LOOP_CHECK_SECONDS: Final = 0.01

# Tables whose rows make the broker treat a resent message as a duplicate after a restart.
DEDUPLICATING_TABLES: Final = frozenset({Table.HELD, Table.NOTE})
MESSAGE: Final = Table.MESSAGE  # avoids a slow enum lookup on the hot path
DELIVERY: Final = Table.DELIVERY
PART: Final = Table.PART
RETAINED: Final = Table.RETAINED
BACKLOG: Final = Table.BACKLOG
TABLES: Final = tuple(Table)

T = TypeVar("T")
Changes = dict[Table, dict[int, "tuple[RowEncoder, Any] | None"]]


class MessageRecord:
    """The reference-counted row of a Message, shared by deliveries, wills and retained messages."""

    __slots__ = ("id", "journal", "references")

    def __init__(self, journal: Journal, number: int) -> None:
        self.journal: Journal | None = journal  # a hook may keep a message longer than the broker lives
        self.id = number  # 0 until the message is first written
        self.references = 0


class Journal:
    """Collects changes in an open batch while the writer thread commits the previous one.

    A batch closes when the writer is free, or slightly later (see pacing.py), so batches grow with the load.
    A row that is created and deleted within one batch is never written. To delay an acknowledgement, get the
    batch number from `require_commit` and wait with `add_waiter` or `wait_committed`.

    The changes of a failed batch are retried, except those that the `participant` rolls back. Use the
    journal only in the event loop's thread. Without a store, callers make no changes.

    While the disk is full, failing or stalled, callers keep new messages out of the batches; see
    postponed.py. If the journal `refuses_unstored`, session/room.py refuses some of those.
    """

    def __init__(
        self, store: DurableStore | None, fsync_policy: FsyncPolicy, clock: Callable[[], float],
        refuses_unstored: bool = False, is_strict: bool = False,
    ) -> None:  # fmt: skip
        self.store = store
        self.refuses_unstored = refuses_unstored and store is not None
        self.is_strict = is_strict  # nothing is confirmed from memory, not even a change to a session
        self.postponed = Postponed()
        self._catch_up: CatchUpWaiter | None = None
        self.revoke_retained: Callable[[Message], None] = lambda message: None  # set by the retained store
        self.fsync_policy = fsync_policy
        self._clock = clock
        self._wall: Callable[[], float] = lambda: 0.0
        self.clock_offset = 0.0  # store time minus broker time
        self.open_batch = 1  # the batch that collects changes now
        # Grows with every change; see `require_commit`.
        self.change_count = 0
        self.committed_batch = 0  # all batches up to this one are committed
        self.pending_batch = 0  # the newest uncommitted batch with changes, or 0
        self.ready = False  # the store is open and restored
        self.is_stopping = False  # the postponed messages have their last chance
        self.lost_count = 0  # the messages that the stop could not write
        self.delivery_gate_batch = 0  # if set, messages routed now are sent after this batch commits
        self.failure: StoreError | None = None
        # The failure that operators were told of. On a full volume it outlasts the commits that still fit.
        self._reported_failure: StoreError | None = None
        self._failures_in_a_row = 0
        self._recovery_timer: asyncio.TimerHandle | None = None
        # Called with the error when writes start failing, and with None when they recover.
        self.on_status_change: Callable[[StoreError | None], None] = lambda failure: None
        self.still_held: Callable[[], asyncio.Future[None] | None] = lambda: None  # hooks' pending writes
        self.commits = self.rows = self.failures = 0
        self.participant: Participant | None = None
        self.disk = DiskSpace() if store is None else store.disk
        self.commit_observers: list[Callable[[], None]] = []  # unlike waiters, they do not hasten a commit
        self.before_closing: Callable[[], None] = lambda: None  # may add changes to the open batch
        # The messages and runs that both a `backlog` row and something in memory may refer to, by row ID.
        # A row that is read again must share the object, so that it keeps one reference count.
        self.referenced: dict[int, Any] = {}
        self._in_progress_bytes = 0  # the part of `disk.unwritten_bytes` in the batch that is being written
        self._trims: dict[int, int] = {}  # see `Batch.trims`
        self._queries = 0  # that the writer thread has not answered yet
        self._last_id = 0
        self.message_row = partial(message_row, clock_offset=0.0)
        self._open: Changes = {table: {} for table in TABLES}
        self._unwritten: dict[Table, set[int]] = {table: set() for table in TABLES}  # new in the open batch
        self._fsync = Fsync.NEVER
        self._in_progress: tuple[Changes, Fsync] = ({}, Fsync.NEVER)
        self._failed_holders: dict[MessageRecord, list[Any]] | None = None  # set while `revoke` may be called
        self._waiting: dict[CommitWaiter, int] = {}  # with the first batch that each waits for
        self._clock_recorded_at = 0.0
        self._clock_record_due = True
        self._wall_offset = 0.0  # wall time minus broker time, as last recorded
        self._writer: WriterThread | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._busy = False  # a closed batch is with the writer or waits for `_hook_writes`
        self._hook_writes: asyncio.Future[None] | None = None
        self._hand_over_scheduled = False
        self._is_watching_writer = False
        self._idle_loop_timer: asyncio.TimerHandle | None = None  # runs `_watch_writer` in an idle loop
        self._loop_sampled_at = 0.0
        self._loop_cpu_seconds = 0.0  # at that time
        self._loop_was_busy = True  # until that time
        self._stall = StallDetector("" if store is None else store.path)
        self._pacer = CommitPacer()
        self.fleet = self._pacer.fleet
        self._is_urgent = False  # the open batch changes a table that is not paced, or holds up a backlog
        self._is_hurried = False  # more than the acknowledgement of a message waits for it
        self._awaits_subscribers = False  # it is kept open for them, without sustained load
        self._close_at = 0.0  # the `monotonic` time until which the open batch is kept open, or 0
        self._close_timer: asyncio.TimerHandle | None = None
        self._opened_at = 0.0  # when that delay began
        self._is_extended = False  # to a fleet's full delay
        self._timer_seconds = 0.0  # the delay that `_close_timer` serves
        self._completed_deliveries = 0  # since the latest commit, before their rows were stored

    # ---- starting and stopping

    def start(self, recorded: StoreClock | None, wall: Callable[[], float]) -> None:
        """Start the writer on the opened store, and resume store time from the *recorded* clock.

        Downtime is measured on the wall clock, and counts as zero if that clock went back.
        """
        assert self.store is not None
        self._wall = wall
        now = wall()
        time = now if recorded is None else recorded.time + max(0.0, now - recorded.wall)
        self.clock_offset = time - self._clock()
        self.message_row = partial(message_row, clock_offset=self.clock_offset)
        self._loop = asyncio.get_running_loop()
        self._writer = WriterThread(self.store, self._loop, self._on_written)
        self._writer.start()

    async def stop(self) -> None:
        """Commit the open batch and close the store. Failures are logged."""
        writer, self._writer = self._writer, None
        self.ready = False
        self._cancel_close_timer()
        if writer is None:
            return
        try:
            async with asyncio.timeout(STOP_TIMEOUT_SECONDS):
                await self._idle(writer)
                self._busy = True
                self._clock_record_due = True
                self._submit(writer, self._close_batch())
                await self._idle(writer)
                if self.failure is not None:
                    log.error("stopped with changes that are not stored, and were not acknowledged")
                await writer.close()
        except asyncio.CancelledError:
            await writer.close()  # release the lock even if the event loop is closing
            raise
        except TimeoutError:
            log.error("the disk has not answered for %g s: stopped without it", STOP_TIMEOUT_SECONDS)
        self.lost_count = max(self.postponed.count, self.unsynced()[0])

    async def write_postponed(self) -> None:
        """Call this before `stop`. The messages that the disk does not take are reported as lost."""
        self.is_stopping = True
        if self.ready and self.postponed.count and not self.is_stalled:  # the trouble may have just ended
            with contextlib.suppress(StoreUnavailable, TimeoutError):
                async with asyncio.timeout(STOP_TIMEOUT_SECONDS):
                    await self.query(lambda store: store.measure_now())
                    await self.wait_committed(self.pending_batch)
        await self.catch_up()
        if self.postponed.count:
            log.error("%s, and are lost because the disk does not take them", self.postponed.describe())

    async def catch_up(self) -> None:
        """Write as many postponed messages as the disk takes."""
        while self.ready and self.postponed.count and self.failure is None:
            self.postponed.write_step()
            await self.drain(STOP_TIMEOUT_SECONDS)
            if self.postponed.is_blocked:
                break
            await sleep(0)

    async def _idle(self, writer: WriterThread) -> None:
        while self._hook_writes is not None:
            await asyncio.wait([self._hook_writes])
            await sleep(0)  # let `_on_hooks_written` run
        await writer.idle()

    @property
    def started(self) -> bool:
        """True once `start` has been called, even after `stop`."""
        return self._loop is not None

    @property
    def has_store(self) -> bool:
        """Whether there is a store."""
        return self.store is not None

    def gauges(self) -> dict[str, int | str]:
        """Return the store's `$SYS` values."""
        if self.store is None:
            return {}
        count, size = self.unsynced()
        return {
            "store/unsynced/messages": count,
            "store/unsynced/bytes": size,
            "store/state": "ok" if self._reported_failure is None else f"failed: {self._reported_failure}",
            "store/commits": self.commits,
            "store/rows": self.rows,
            "store/failures": self.failures,
            "store/waiting": len(self._waiting),
            "store/disk/file_bytes": self.disk.file_bytes,
        }

    def unsynced(self) -> tuple[int, int]:
        """Return the number and the size of the messages that are waiting for the disk to recover."""
        postponed = self.postponed
        if self.failure is None:
            return (postponed.count, postponed.size) if postponed.is_behind else (0, 0)
        count = postponed.count
        for changes in (self._open, self._in_progress[0]):
            count += sum(1 for _ in filter(None, changes.get(MESSAGE, {}).values()))
            count += sum(run.count for _, run in filter(None, changes.get(Table.RUN, {}).values()))
        return count, postponed.size + self.disk.unwritten_bytes

    def sweep(self, now: float) -> None:
        """Do the journal's periodic work."""
        self.record_clock_jump()
        if self.postponed.count and self.ready:
            self.postponed.write_step()
        self.postponed.report(now)

    # ---- changes

    def mark_id_used(self, number: int) -> None:
        """Make sure that new row IDs are higher than *number*."""
        self._last_id = max(self._last_id, number)

    def new_id(self, count: int = 1) -> int:
        """Reserve *count* consecutive row IDs and return the first."""
        self._last_id += count
        return self._last_id - count + 1

    def put(self, table: Table, number: int, encode: RowEncoder, source: Any, *, new: bool = False) -> None:
        """Write `encode(source)` when the batch closes. Pass *new* if the row was never stored."""
        if new:
            self._unwritten[table].add(number)
        self._open[table][number] = (encode, source)
        self.change_count += 1
        self.pending_batch = self.open_batch
        if table not in PACED_TABLES and not self._pacer.may_delay(table):
            self._is_urgent = True
        if self._hand_over_scheduled or self._busy:
            return
        if self._is_urgent or not (self._close_at and self._pacer.is_sustained):
            self._schedule()

    def delete(self, table: Table, number: int) -> None:
        """Delete a row; one that is new in this batch costs nothing."""
        unwritten = self._unwritten[table]
        if number in unwritten:
            unwritten.remove(number)
            del self._open[table][number]
            self.change_count += 1
            if table in DELIVERY_TABLES:
                self._completed_deliveries += 1
                if self._close_at and not unwritten:
                    self._schedule()
            return
        if table not in PACED_TABLES:
            self._is_urgent = True
        self._open[table][number] = None
        self.change_count += 1
        self.pending_batch = self.open_batch
        if not self._busy and (self._is_urgent or not (self._close_at and self._pacer.is_sustained)):
            self._schedule()

    def trim_log(self, log_id: int, oldest: int) -> None:
        """Delete the chunks that end below offset *oldest*. The caller also puts or deletes the log's row."""
        self._trims[log_id] = oldest

    def identify(self, message: Message) -> None:
        """Give *message* a record without writing it, so that its later copies share one row."""
        if message.record is None or message.record.journal is not self:
            message.record = MessageRecord(self, 0)

    def add_reference(self, message: Message) -> int:
        """Count a reference to *message*, storing it if necessary. Return its row ID."""
        record: MessageRecord | None = message.record
        if record is None or record.journal is not self:
            record = message.record = MessageRecord(self, 0)
        if not record.id:
            record.id = self._last_id = self._last_id + 1
            self.put(MESSAGE, record.id, self.message_row, message, new=True)
            self.disk.unwritten_bytes += message.size
        elif record.references == 0:  # released and referenced again, as at PUBREL
            self._put_again(record, message)
        record.references += 1
        return record.id

    def must_postpone(self, message: Message, spare_bytes: int = 0) -> bool:
        """Return True if *message* has to stay in memory, unless *spare_bytes* would remain on the disk.

        A message that has been written is never postponed, because that would undo its publisher's guarantee.
        """
        # Nothing slows such a publisher, and unlike a batch, the postponed messages have a limit.
        is_outrun = message.is_expendable and self.disk.unwritten_bytes > MAX_UNAWAITED_BYTES
        if self.failure is None and not is_outrun and self.has_room(message.size + spare_bytes):
            return False
        record: MessageRecord | None = message.record
        return self.store is not None and (record is None or record.journal is not self or not record.id)

    def _put_again(self, record: MessageRecord, message: Message) -> None:
        pending = self._open[Table.MESSAGE]
        if record.id in pending and self.failure is None:
            del pending[record.id]  # cancel the pending deletion
        else:  # never written, deleted by an earlier batch, or part of one that failed
            new = record.id not in pending
            self.put(Table.MESSAGE, record.id, self.message_row, message, new=new)
            self.disk.unwritten_bytes += message.size

    def remove_reference(self, message: Message, keep_row: bool = False) -> None:
        """Drop a reference to *message*. The last one deletes its row, unless a `backlog` row refers to it.

        Pass *keep_row* if the reference has just become such a row.
        """
        record: MessageRecord = message.record
        record.references -= 1
        if record.references == 0:
            if self.referenced and self.referenced.pop(record.id, None) is not None:
                record.journal = None  # the row may outlive this object, so a new reference needs its own
            if not keep_row:
                self.delete(MESSAGE, record.id)

    # ---- waiting for commits

    def require_commit(self, before: int, topic_name: str | None = None) -> int:
        """Return the batch with the changes made since `change_count` was *before*, or 0 if none.

        The batch gets at least the fsync level of *topic_name*.
        """
        if self.change_count == before:
            return 0
        if self.pending_batch != self.open_batch:
            return self.pending_batch
        policy = self.fsync_policy
        level = policy.level_for(topic_name) if policy.varies_by_topic and topic_name else policy.default
        if level > self._fsync:
            self._fsync = level
        return self.open_batch

    def require_fsync(self, level: Fsync) -> None:
        """Make the open batch at least as durable as *level*."""
        if level > self._fsync:
            self._fsync = level

    @property
    def answers_from_memory(self) -> bool:
        """True while changes to sessions and retained messages are confirmed without waiting for the disk."""
        return self.failure is not None and self.store is not None and not self.is_strict

    @property
    def is_stalled(self) -> bool:
        """True if the `failure` is only a commit that has not ended yet."""
        return self.failure is not None and self.failure is self._stall.error

    def caught_up(self) -> asyncio.Future[None]:
        """Return a shared future that completes when a stalled disk has taken the postponed messages."""
        if self._catch_up is None or self._catch_up.is_closed:
            self._catch_up = CatchUpWaiter(self.postponed, lambda: self.pending_batch)
            self.add_waiter(self._catch_up)
        return self._catch_up.future

    def add_waiter(self, waiter: CommitWaiter, batch: int = 0, may_await_subscribers: bool = False) -> None:
        """Notify *waiter* of each failure, and of each commit from *batch* on, until it returns False.

        Set *may_await_subscribers* for a message's acknowledgement, which need not hurry the commit.
        """
        if not may_await_subscribers:
            self._is_hurried = True
        if self._waiting.setdefault(waiter, batch) > batch:
            self._waiting[waiter] = batch
        if self._writer is not None:
            # All futures may have one caller.
            self.fleet.count_wait(0 if type(waiter) in FUTURE_WAITERS else id(waiter))
        if not (self._busy or (self._close_at and self.fleet.may_wait and may_await_subscribers)):
            self._schedule()

    def hurry(self) -> None:
        """Shorten the wait of the open batch, because a delivery waits behind its commit."""
        self._is_hurried = True
        if self._is_extended or (self._close_at and not self._pacer.is_sustained):
            self._schedule()

    def close_soon(self) -> None:
        """Exempt the open batch from all pacing, because a backlog cannot be sent before its commit."""
        self._is_urgent = True
        self._schedule()

    def record_clock_jump(self) -> None:
        """Record a jump of the wall clock, which the next start would otherwise count as downtime."""
        if (
            self._writer is not None
            and abs(self._wall() - self._clock() - self._wall_offset) > CLOCK_RECORD_SECONDS
        ):
            self._clock_record_due = True
            self.close_soon()

    async def wait_committed(
        self, number: int, message: Message | None = None, *, ends_at_stall: bool = False
    ) -> None:
        """Wait for batch *number*. If it fails, revoke *message* and raise StoreUnavailable.

        With *ends_at_stall*, the wait also ends if the disk stalls. Such a caller does not insist on the
        disk, so the batch may also stay open for the message's subscribers.
        """
        if number > self.committed_batch:
            self.check_open()
            future = asyncio.get_running_loop().create_future()
            revoke = None if message is None else partial(self.revoke, message)
            waiter_type = CommitOrStallWaiter if ends_at_stall else FutureWaiter
            self.add_waiter(waiter_type(number, future, revoke), may_await_subscribers=ends_at_stall)
            await future

    async def wait_if_outrun(self) -> None:
        """Slow a publisher that waits for no commit, while a working disk is far behind."""
        if self.disk.unwritten_bytes > MAX_UNAWAITED_BYTES and self.failure is None:
            with contextlib.suppress(StoreUnavailable):
                await self.wait_committed(self.pending_batch, ends_at_stall=True)

    async def drain(self, seconds: float) -> None:
        """Wait up to *seconds* for the pending changes to commit or fail."""
        with contextlib.suppress(StoreUnavailable, TimeoutError):
            async with asyncio.timeout(seconds):
                await self.wait_committed(self.pending_batch)

    # ---- the writer

    async def query(self, read: Callable[[DurableStore], T]) -> T:
        """Return `read(store)`, called in the writer thread between two commits. Raise StoreUnavailable."""
        if self._writer is None:
            raise StoreUnavailable(StoreError("the store is not open"))
        self._queries += 1
        try:
            answer = self._writer.query(read)
            if not self._is_watching_writer:
                self._watch_writer()
            return await answer
        except StoreError as error:
            raise StoreUnavailable(error) from None
        finally:
            self._queries -= 1

    def _schedule(self) -> None:
        """If the writer is free, run `_hand_over` in the next loop iteration or after the pacer's delay."""
        if self._hand_over_scheduled or self._busy or self.failure or self._loop is None:
            return
        if not self._may_stay_open():
            self._hand_over_scheduled = True
            self._loop.call_soon(self._close_unless_quiet)
        elif not self._close_at:
            self._opened_at = monotonic()
            self._close_at = self._opened_at + self._pacer.delay_seconds
            self._timer_seconds = self._pacer.delay_seconds
            if self._close_timer is None:
                self._close_timer = self._loop.call_later(self._pacer.delay_seconds, self._on_close_timer)

    def _may_stay_open(self) -> bool:
        if self._is_urgent or not self._pacer.is_sustained:
            return False
        if self._is_extended:
            return self._may_extend_delay()
        if not self._waiting or self.fleet.may_wait:
            return True
        return self._pacer.subscribers_are_faster and bool(self._unwritten[PART] or self._unwritten[DELIVERY])

    def _close_unless_quiet(self) -> None:
        """Close the open batch, unless waiting may save a commit while there is little to do."""
        self._hand_over_scheduled = False
        delay_seconds = self._quiet_delay()
        if not delay_seconds or self._busy or self._writer is None:
            self._hand_over()
            return
        self._awaits_subscribers = delay_seconds == pacing.QUIET_SUBSCRIBER_DELAY_SECONDS
        close_at = monotonic() + delay_seconds
        if not self._close_at or close_at < self._close_at:
            self._close_at = close_at
            self._timer_seconds = delay_seconds
            self._cancel_close_timer()
            self._close_timer = asyncio.get_running_loop().call_later(delay_seconds, self._on_close_timer)

    def _quiet_delay(self) -> float:
        """Return how long the open batch may stay open without sustained load. See pacing.py."""
        changes = self._open
        if (
            self._is_urgent
            or self._is_hurried
            or self._pacer.is_sustained
            or self.failure
            or changes[BACKLOG]
        ):
            return 0.0
        new_count = sum(len(self._unwritten[table]) for table in DELIVERY_TABLES)
        if new_count:
            if new_count > pacing.MAX_QUIET_DELIVERIES or not self._pacer.waits_for_quiet_subscribers:
                return 0.0
            new = (changes[table][number] for table in DELIVERY_TABLES for number in self._unwritten[table])
            are_sent = all(change is not None and getattr(change[1], "packet_id", 0) for change in new)
            return pacing.QUIET_SUBSCRIBER_DELAY_SECONDS if are_sent else 0.0
        if self._waiting or changes[RETAINED] or any(any(rows.values()) for rows in changes.values()):
            return 0.0
        return pacing.QUIET_REMOVAL_DELAY_SECONDS if changes[DELIVERY] or changes[PART] else 0.0

    def close_if_delivered(self) -> None:
        """Close a fleet's batch if it is old enough and subscribers have acknowledged all of its messages.

        Call this after handling a PUBACK completely, because it may notify the waiters. By the next
        iteration of the loop, the batch would usually hold another message.
        """
        if not self._close_at or self._unwritten[PART] or self._unwritten[DELIVERY]:
            return
        if self._hand_over_scheduled or self._open[RETAINED] or self._open[BACKLOG] or not self._waiting:
            return
        if self.fleet.may_wait and monotonic() - self._opened_at >= pacing.MIN_FLEET_DELAY_SECONDS:
            self._hand_over()

    def _may_extend_delay(self) -> bool:
        """Return True if only the PUBACK packets of a fleet wait for the open batch."""
        return self.fleet.may_wait and not (self._is_hurried or self._is_urgent)

    def _on_close_timer(self) -> None:
        """Close a batch that has waited long enough. Most close earlier, so they share one timer."""
        self._close_timer = None
        now = monotonic()
        if 0 < self._close_at <= now and self._may_extend_delay() and any(self._open.values()):
            self._is_extended = True
            self._close_at = self._opened_at + pacing.FLEET_DELAY_SECONDS
        remaining = self._close_at - now
        if remaining > 0:
            self._close_timer = asyncio.get_running_loop().call_later(remaining, self._on_close_timer)
        elif self._close_at:
            is_missed = self._awaits_subscribers
            self._awaits_subscribers = False
            self._hand_over()
            if is_missed:
                self._pacer.record_quiet_wait(in_time=False)

    def _cancel_close_timer(self) -> None:
        if self._close_timer is not None:
            self._close_timer.cancel()
            self._close_timer = None

    def _update_pacer(self, written: Changes | None) -> None:
        """Tell the pacer whether the subscribers or the disk finished first."""
        completed = self._completed_deliveries
        outstanding = 0
        self._completed_deliveries = 0
        if written is not None:
            for table in DELIVERY_TABLES:
                later = self._open[table]
                stored = [number for number, change in written[table].items() if change is not None]
                deleted = sum(number in later and later[number] is None for number in stored)
                completed += deleted
                outstanding += len(stored) - deleted
        self._pacer.batch_committed(monotonic(), completed, outstanding)
        if self._pacer.delay_seconds < self._timer_seconds:
            self._cancel_close_timer()

    def _hand_over(self) -> None:
        """Close the open batch and pass it to the writer."""
        self._hand_over_scheduled = False
        self._close_at = 0.0
        if self._is_extended or not self._pacer.is_sustained:  # no later batch could share the timer
            self._cancel_close_timer()
        self._is_extended = False
        if self._busy or self._writer is None:
            return
        self._is_urgent = False
        self._is_hurried = False
        if self._awaits_subscribers and not (self._unwritten[DELIVERY] or self._unwritten[PART]):
            self._pacer.record_quiet_wait(in_time=True)
        self._awaits_subscribers = False
        self._pacer.batch_closed(monotonic())
        if not (any(self._open.values()) or self._clock_record_due or self.failure):  # nothing to write
            self.open_batch += 1
            self._fsync = Fsync.NEVER
            self.disk.unwritten_bytes = 0
            self._update_pacer(None)
            self.mark_committed(self.open_batch - 1)
            return
        self._busy = True
        self._submit(self._writer, self._close_batch())

    def _submit(self, writer: WriterThread, batch: Batch) -> None:
        """Submit *batch*. If it changes DEDUPLICATING_TABLES, first wait for the hooks to write.

        Otherwise a crash in between would let the broker acknowledge a resent message as a duplicate
        although the hooks never stored it.
        """
        hook_writes = None if DEDUPLICATING_TABLES.isdisjoint(batch.rows) else self.still_held()
        if hook_writes is not None:
            self._hook_writes = hook_writes
            hook_writes.add_done_callback(partial(self._on_hooks_written, writer, batch))
            return
        self._start_writing(writer, batch)

    def _start_writing(self, writer: WriterThread, batch: Batch) -> None:
        self._stall.begin_commit()
        writer.submit(batch)
        if not self._is_watching_writer:
            self._watch_writer()

    def _on_hooks_written(
        self, writer: WriterThread, batch: Batch, hook_writes: asyncio.Future[None]
    ) -> None:
        self._hook_writes = None
        error = None if hook_writes.cancelled() else hook_writes.exception()
        if error is None:
            self._start_writing(writer, batch)
            return
        full = isinstance(error, MqttError) and error.reason == ReasonCode.QUOTA_EXCEEDED
        self._on_written(
            batch, StoreError(f"cannot commit because a hook failed to write its data: {error}", full=full)
        )

    def _close_batch(self) -> Batch:
        self.before_closing()
        now = self._clock()
        batch = Batch(self.open_batch, self._fsync, trims=self._trims)
        self._trims = {}
        if self.referenced:
            self._cancel_referenced_deletions()
        batch.rows = {table: encode_changes(changes) for table, changes in self._open.items() if changes}
        if self._clock_record_due or now - self._clock_recorded_at >= CLOCK_RECORD_SECONDS:
            batch.clock = StoreClock(now + self.clock_offset, self._wall())
            self._clock_recorded_at = now
            self._clock_record_due = False
            self._wall_offset = batch.clock.wall - now
        self._in_progress = (self._open, self._fsync)
        self._in_progress_bytes = self.disk.unwritten_bytes
        self._open = {table: {} for table in TABLES}
        self._unwritten = {table: set() for table in TABLES}
        self._fsync = Fsync.NEVER
        self.open_batch += 1
        return batch

    def _cancel_referenced_deletions(self) -> None:
        """Keep the rows that one session has released and another has since read from its backlog."""
        for table in (MESSAGE, Table.RUN):
            changes = self._open[table]
            for number in self.referenced.keys() & changes.keys():
                if changes[number] is None:
                    del changes[number]

    def _watch_writer(self) -> None:
        """While the writer has work, release the GIL for it repeatedly, and check for a stalled disk.

        A loop that is busy with sockets retakes the GIL before the writer wakes, which starves it.
        """
        writer, loop = self._writer, self._loop
        self._is_watching_writer = False
        self._idle_loop_timer = None
        if (self._busy or self._queries) and writer is not None and loop is not None:
            self._is_watching_writer = True
            is_loop_busy = self._is_loop_busy()
            if is_loop_busy:
                writer.let_work(GIL_YIELD_SECONDS)
            if self._busy and self._hook_writes is None and (error := self._stall.check()) is not None:
                self._report_stall(error)
            if self._stall.error is not None:
                loop.call_later(STALL_CHECK_SECONDS, self._watch_writer)
            elif is_loop_busy:
                loop.call_later(GIL_YIELD_INTERVAL_SECONDS, self._watch_writer)
            else:
                self._idle_loop_timer = loop.call_later(IDLE_LOOP_CHECK_SECONDS, self._watch_writer)

    def _is_loop_busy(self) -> bool:
        """Return True if the event loop has lately used enough CPU time to be in the writer's way."""
        now = monotonic()
        elapsed = now - self._loop_sampled_at
        if elapsed >= IDLE_LOOP_CHECK_SECONDS:
            cpu_seconds = thread_time()
            self._loop_was_busy = cpu_seconds - self._loop_cpu_seconds >= MIN_BUSY_LOOP_SHARE * elapsed
            self._loop_cpu_seconds = cpu_seconds
            self._loop_sampled_at = now
        return self._loop_was_busy

    def _on_written(self, batch: Batch, failure: StoreError | None) -> None:
        """Handle the writer's result for *batch*."""
        self._busy = False
        if self._idle_loop_timer is not None and not self._queries:
            self._idle_loop_timer.cancel()
            self._idle_loop_timer = None
            self._is_watching_writer = False
        if self._stall.error is not None:
            if self.failure is self._stall.error:
                self.failure = None
                self.postponed.is_blocked = False
            log.warning("the commit ended after %.0f s", self._stall.end_stall())
        (changes, fsync), self._in_progress = self._in_progress, ({}, Fsync.NEVER)
        if failure is not None:
            self._merge(changes, fsync)
            self._trims = batch.trims | self._trims
            self._fail(batch.number, failure, changes)
            return
        self.disk.unwritten_bytes -= self._in_progress_bytes
        self.commits += 1
        self.rows += len(batch)
        self.failure = None
        if self._reported_failure is not None:
            self._report_recovery()
        self._update_pacer(changes)
        self.mark_committed(batch.number)
        if self.postponed.count and not self.postponed.is_blocked and self.ready:
            self.postponed.write_step()
            self._is_urgent |= not self.postponed.is_blocked
        if any(self._open.values()) or self._waiting:
            if self._may_stay_open():
                self._schedule()
            else:
                self._close_unless_quiet()

    def mark_committed(self, number: int) -> None:
        """Mark batch *number* committed. Every delayed acknowledgement is released from here."""
        self.committed_batch = number
        if self.pending_batch <= number:
            self.pending_batch = 0
        if self.participant is not None:
            self.participant.commit(number)
        for observer in self.commit_observers:
            observer()
        self._notify_waiters(number, None)

    def _notify_waiters(self, number: int, failure: Exception | None) -> None:
        """Tell the waiters, in order, how batch *number* has ended. One that raises is logged and removed."""
        for waiter, batch in tuple(self._waiting.items()):
            try:
                if failure is not None:
                    keeps_waiting = waiter.on_commit_failed(number, failure)
                else:
                    keeps_waiting = batch > number or waiter.on_commit(number)
                if keeps_waiting:
                    continue
            except Exception:
                log.exception("unexpected error in a commit callback")
            self._waiting.pop(waiter, None)

    # ---- failure

    def _report_stall(self, error: StoreError) -> None:
        """Treat the store as failing, because a commit has taken too long. The commit itself goes on."""
        if self.failure is None:
            self._report_failure(error)
        for waiter in tuple(self._waiting):
            if isinstance(waiter, StallWaiter) and not self.is_strict and not waiter.on_stall():
                self._waiting.pop(waiter, None)

    def _report_failure(self, failure: StoreError) -> None:
        is_news = self._reported_failure is None or (self.failure is None and not failure.full)
        self.failure = failure
        self._reported_failure = failure
        if is_news:
            effect = "messages and sessions are kept in memory, and queues refuse jobs"
            if self.refuses_unstored:
                effect = "live traffic goes on, but messages that need the disk are not acknowledged"
            log.error("%s; until it can be written again, %s", failure, effect)
            self.on_status_change(failure)

    def _merge(self, changes: Changes, fsync: Fsync) -> None:
        """Add the changes of a failed batch to the open one, where later changes take precedence.

        Their rows no longer count as unwritten, since a failed commit may still have reached the file.
        """
        for table, before in changes.items():
            self._unwritten[table] -= before.keys()
            self._open[table] = {**before, **self._open[table]}
        self._fsync = max(self._fsync, fsync)
        if any(self._open.values()):
            self.pending_batch = self.open_batch

    def _fail(self, number: int, failure: StoreError, changes: Changes) -> None:
        self.failures += 1
        first = self.failure is None
        self._failures_in_a_row = 1 if first else self._failures_in_a_row + 1
        self._report_failure(failure)
        error = StoreUnavailable(failure)
        if self.participant is not None:
            if self.participant.has_changes_in(self.open_batch):
                # The open batch fails too, or its waiters would acknowledge changes that were rolled back.
                number = self.open_batch
                changes = self._open
                self.open_batch += 1
                self.pending_batch = self.open_batch
            self.participant.roll_back(error)
        self._failed_holders = {}
        for table in (DELIVERY, BACKLOG):
            for _, source in filter(None, changes[table].values()):
                if getattr(source, "message", None) is not None:  # a run is revoked through its StoredRun
                    self._failed_holders.setdefault(source.message.record, []).append(source)
        self._notify_waiters(number, error)
        self._failed_holders = None
        # Retry immediately the first time. A commit whose sync failed stays in the file until the next
        # one replaces it, and a crash would bring the refused changes back.
        # On a full disk, the batch may fit as soon as the refused changes have left it.
        at_once = first or (self.disk.is_full and self._failures_in_a_row <= REFUSING_ATTEMPTS)
        asyncio.get_running_loop().call_later(0 if at_once else RETRY_SECONDS, self._hand_over)

    def _report_recovery(self) -> None:
        """Report that the store works again. If its volume was full, wait until it has room."""
        reported = self._reported_failure
        if reported is None or self.failure is not None:
            return
        if not (reported.full and self.disk.is_full):
            self._reported_failure = None
            log.warning("the store can be written again")
            self.on_status_change(None)
        elif self._recovery_timer is None:
            self._recovery_timer = asyncio.get_running_loop().call_later(RETRY_SECONDS, self._check_recovery)

    def _check_recovery(self) -> None:
        self._recovery_timer = None
        if self._writer is not None:
            self._report_recovery()

    def revoke(self, message: Message) -> None:
        """Withdraw the deliveries and retained copy of a refused message, from `on_commit_failed`."""
        if self._failed_holders is None:
            return
        for source in self._failed_holders.pop(message.record, ()):
            source.revoke()
        if message.retain:
            self.revoke_retained(message)

    def check_open(self) -> None:
        """Raise BrokerError if there is a store and it is not open."""
        if self.store is not None and not self.ready:
            raise BrokerError(f"the store {self.store.path} is not open: start the broker first")

    def check_writable(self) -> None:
        """Raise StoreUnavailable while the store cannot be written."""
        if self.failure is not None:
            raise StoreUnavailable(self.failure)

    def has_room(self, size: int) -> bool:
        """Return True if a payload of *size* bytes can be stored, besides those that wait for a commit."""
        return size + self.disk.unwritten_bytes <= self.disk.room_bytes

    def try_grow(self, *names: str | None) -> bool:
        """Count a new session or subscription. Return False if it would take the room of live messages.

        Call this after the other checks, because only a commit ends the count.
        """
        if self.store is None:
            return True
        size = SMALL_ROW_BYTES + 2 * text_bytes(names)  # long rows may leave half of each page empty
        if not self.has_room(CLIENT_RESERVE_BYTES + size):
            return False
        self.disk.unwritten_bytes += size
        return True

    def full_error(self) -> StoreUnavailable:
        """Return the error to raise for a payload that the disk cannot take."""
        return StoreUnavailable(self.failure or full_error("" if self.store is None else self.store.path))
