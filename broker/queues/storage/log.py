"""One append-only log.

From old to new, the records of a log are in three places:

    store only  |  tail (in memory and in the store)  |  staged (not committed, invisible)
    oldest ...                             ... newest

Without a store, the tail holds every record and an append commits immediately. So it does while a log is
*unwritten*: the store has it as empty, for as long as its readers promptly finish records that may be lost.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial

from broker.errors import StoreUnavailable
from broker.packet.message import Message
from broker.queues.storage.policy import LogPolicy, Unread, check_fits
from broker.queues.storage.removed import NOTHING_REMOVED, Removed
from broker.queues.storage.storage import (
    RECORD_OVERHEAD_BYTES,
    TRIM_STEP_BYTES,
    TRIM_STEP_RECORDS,
    LogStorage,
    is_at_or_after,
    memory_cost,
    trim_steps,
)
from broker.runtime.extension import replaceable
from broker.store.base import Fsync, LogPoint, Row, Table
from broker.store.chunks import Chunk, Record, encode_record
from broker.store.pacing import MIN_PATIENT_READER_SECONDS

logger = logging.getLogger("broker.store")

RETENTION_SLACK = 1.1  # an append triggers retention once a limit is exceeded by this factor
READ_RECORDS = 512
UNWRITTEN_SECONDS = 1.0  # an unfinished record is written after one or two of these
NO_OFFSET = 1 << 62  # later than every record


class Log:
    """A named sequence of records. Get one from `Logs`, which also appends to it.

    The coroutines raise StoreUnavailable if the store cannot be read.
    """

    def __init__(self, storage: LogStorage, row_id: int, name: str, policy: LogPolicy) -> None:
        self.storage = storage
        self.row_id = row_id
        self.name = name
        self.policy = policy
        self.retention = policy.retention_for(name)
        self.fsync = storage.journal.fsync_policy.level_for(name)
        self.epoch = os.urandom(8).hex()
        self.stored_epoch = self.epoch  # in stored positions; it differs only in a restored cluster
        self.defined_at = storage.time.now()
        self.used_at = self.defined_at  # when it was last seen with a record, reader or cursor
        self.oldest = 1
        self.newest = 0  # the last committed offset
        self.removed = NOTHING_REMOVED  # from the middle, which happens only to dead letters
        self.last_ms = 0  # no later record gets an earlier timestamp
        self.readers = 0
        self.reader_wait_seconds = 0.0  # how long its readers collect records before they use them
        self.deleted = False
        self.is_provisional = False  # defined only by appends that may still be rolled back
        self.is_on_demand = policy.is_history  # exists for its readers and broadcasters, and ends with them
        self.skipped = 0  # unrecorded messages that have not used up their offsets yet; see `skip`
        self.history_bytes = 0  # kept by `StreamHistory`
        self.live_bytes = 0  # up to this size the log counts as live traffic, not as stored data
        # The timestamp of the newest message that is gone, or a later one if that is not known exactly.
        # For a stream, this covers the former logs of its topic.
        self.lost_ms = 0
        self._oldest_ms = 0  # no record has an earlier timestamp
        self._start_position = 0
        self._end_position = 0  # after the last committed record
        self._staged_position = 0  # after the last staged record
        self._tail: list[Record] = []
        self._staged: list[Record] = []
        self._staged_chunks: list[Chunk] = []
        self._watchers: dict[Callable[[], None], None] = {}
        self._wake_scheduled = False
        # Where the records begin that woken readers have not had a turn to take. Retention spares them,
        # or a burst above the limit would be dropped before a reader that keeps up could see it.
        self._unseen: list[LogPoint] = []
        self._is_trimming = False
        self.is_unwritten = False
        self._unwritten_timer: asyncio.TimerHandle | None = None
        self._late_batch = 0  # the journal batch with the records that were visible before they were written
        # The first record that the size limits must spare, as last seen. None asks the cursors again.
        self.known_protected: Unread | None = None

    @property
    def size(self) -> int:
        """The stored size of the committed records, in bytes."""
        return self._end_position - self._start_position

    @property
    def count(self) -> int:
        """The number of committed records, without the removed ones."""
        return self.removed.offsets.count_outside(self.oldest, self.newest + 1)

    @property
    def staged_extent(self) -> tuple[int, int]:
        """The records and bytes that count against the limits once all staged records commit."""
        return (
            self.removed.offsets.count_outside(self.oldest, self.staged_newest + 1),
            self.removed.positions.count_outside(self._start_position, self._staged_position),
        )

    @property
    def _kept_size(self) -> int:
        return self.removed.positions.count_outside(self._start_position, self._end_position)

    def offset_keeping(self, count: int) -> int:
        """Return the offset at which the newest *count* records begin, without the removed ones."""
        return self.removed.offsets.advance(self.oldest, max(0, self.count - count))

    @property
    def staged_newest(self) -> int:
        """The value of `newest` once all staged records commit. Never show it to a client."""
        return self.newest + len(self._staged)

    @property
    def staged(self) -> list[Record]:
        """The records that wait for their commit."""
        return self._staged

    @property
    def staged_size(self) -> int:
        """The value of `size` once all staged records commit."""
        return self._staged_position - self._start_position

    @property
    def fits_one_trim(self) -> bool:
        """True if all records can be deleted in one commit."""
        return self._is_one_trim(self.newest + 1, self._end_position)

    @property
    @replaceable
    def records_count_as_use(self) -> bool:
        """False if the log expires although messages keep arriving."""
        return not self.is_on_demand or self.retention.is_always_recorded

    def mark_used(self) -> None:
        """Restart the time after which the log expires or counts as the longest idle."""
        self.used_at = self.storage.time.now()
        self._report_change(True)

    def _report_change(self, is_used: bool = False) -> None:
        if self.policy.is_history:
            self.storage.on_history_change(self, is_used)

    # ---- reading

    def read_tail(self, start: int, limit: int) -> list[Record] | None:
        """Return up to *limit* records from *start*, or None if *start* is older than the tail."""
        index = len(self._tail) - (self.newest + 1 - start)
        return None if index < 0 else self._tail[index : index + limit]

    async def read(self, start: int, limit: int = READ_RECORDS) -> list[Record]:
        """Return records in order, beginning with the first one at or after *start* that is not removed.

        The list may be shorter than *limit*, but it is empty only if there is no such record.
        """
        while True:
            start = self.removed.offsets.advance(max(start, self.oldest))
            records = await self.read_consecutive(start, limit)
            gaps = self.removed.offsets
            if not records or gaps.end <= start:
                return records
            if kept := [record for record in records if record.offset not in gaps]:
                return kept
            start = records[-1].offset + 1

    async def read_consecutive(self, start: int, limit: int = READ_RECORDS) -> list[Record]:
        """Like `read`, but include the removed records, which a cursor must pass one by one."""
        while True:
            start = max(start, self.oldest)
            records = self.read_tail(start, limit)
            if records is not None:
                return records
            newest = self.newest
            await self._wait_for_late_batch()
            stored = await self.storage.read(self.row_id, start, limit)
            records = [record for record in stored if self.oldest <= record.offset <= newest]
            if records:
                return records
            if start >= self.oldest:  # not overtaken by retention, so a salvage lost the rest
                start = newest + 1

    async def fetch(self, offsets: Iterable[int]) -> list[Record]:
        """Return the records at *offsets* that still exist, in offset order."""
        wanted = set(offsets)
        last = max(wanted, default=0)
        found = []
        read_up_to = 0
        for offset in sorted(wanted):
            if offset > read_up_to:
                records = await self.read_consecutive(offset, min(READ_RECORDS, last + 1 - offset))
                if not records:
                    break
                found += [record for record in records if record.offset in wanted]
                read_up_to = records[-1].offset
        return found

    async def offset_at(self, unix_seconds: float) -> int:
        """Return the first offset stored at or after that millisecond, or `newest + 1` if there is none."""
        timestamp_ms = self._to_timestamp_ms(unix_seconds)
        if timestamp_ms > self.last_ms:
            return self.newest + 1
        point = await self._find(LogPoint(self.oldest, 0, timestamp_ms))
        return max(point.offset, self.oldest)

    def has_lost_since(self, unix_seconds: float) -> bool:
        """Return True if a message from that millisecond or later was deleted, or was not recorded."""
        lost_ms = self.last_ms if self.skipped else self.lost_ms
        return lost_ms > 0 and lost_ms >= self._to_timestamp_ms(unix_seconds)

    def _to_timestamp_ms(self, unix_seconds: float) -> int:
        milliseconds = min(max(self.storage.time.from_unix(unix_seconds), 0) * 1000, NO_OFFSET)
        # Round first, so that a timestamp divided by 1000 converts back to the same millisecond.
        return math.floor(round(milliseconds, 2))

    def _find_in_memory(self, point: LogPoint) -> LogPoint | None:
        """Like `_find`, but return None if only the store has the answer."""
        start = LogPoint(self.oldest, self._start_position, self._oldest_ms)
        if all(actual >= wanted for actual, wanted in zip(start, point, strict=True)):
            return start
        if point.offset > self.newest or point.timestamp_ms > self.last_ms:
            return self._end()
        tail = self._tail
        index = bisect_left(tail, True, key=lambda record: is_at_or_after(record, point))
        if index == 0 and len(tail) <= self.newest - self.oldest:
            return None
        return _point_of(tail[index]) if index < len(tail) else self._end()

    async def _find(self, point: LogPoint) -> LogPoint:
        """Locate the first record at or after *point*, or else the end of the log."""
        found = self._find_in_memory(point)
        if found is not None:
            return found
        end = self._end()
        await self._wait_for_late_batch()
        record = await self.storage.find(self.row_id, point, self.newest)
        return end if record is None else _point_of(record)

    def _end(self) -> LogPoint:
        return LogPoint(self.newest + 1, self._end_position, self.last_ms)

    # ---- waiting for records

    def watch(self, callback: Callable[[], None]) -> None:
        """Call *callback* once, soon after the next commit or the deletion of the log."""
        self._watchers[callback] = None

    def unwatch(self, callback: Callable[[], None]) -> None:
        self._watchers.pop(callback, None)

    def _schedule_wake(self, first_new: LogPoint) -> None:
        if not self._wake_scheduled:
            self._wake_scheduled = True
            self._unseen.append(first_new)
            asyncio.get_running_loop().call_soon(self._wake_watchers)

    def _wake_watchers(self) -> None:
        self._wake_scheduled = False
        watchers, self._watchers = self._watchers, {}
        for callback in watchers:
            try:
                callback()
            except Exception:
                logger.exception("unexpected error in a reader of %.100r", self.name)
        asyncio.get_running_loop().call_soon(self._after_wake)  # runs after the tasks that were woken

    def _after_wake(self) -> None:
        del self._unseen[0]
        self.trim_seen()

    @replaceable
    def trim_seen(self) -> None:
        """Delete what retention has spared only until the woken readers had their turn."""
        self._trim_if_overfull()

    # ---- appending (called by `Appender`)

    def stage(self, message: Message, timestamp_ms: int, encoded: bytes) -> int:
        """Add an uncommitted record and return its offset."""
        if self.is_unwritten:
            self._trim_read()
            self.resume_writing()
        record = self._add_staged(message, timestamp_ms, len(encoded))
        if self.storage.is_durable:
            self.storage.journal.disk.unwritten_bytes += record.size
            self._write(record, encoded)
        return record.offset

    def _add_staged(self, message: Message, timestamp_ms: int, size: int) -> Record:
        record = Record(self.staged_newest + 1, self._staged_position, timestamp_ms, size, message)
        if record.offset == self.oldest:
            self._oldest_ms = timestamp_ms
        self._staged.append(record)
        self._staged_position += size
        self.last_ms = timestamp_ms
        self.policy.size += size
        self.storage.reserve(size + RECORD_OVERHEAD_BYTES)
        return record

    def stage_run(self, messages: list[Message], timestamp_ms: int, encoded: list[bytes]) -> None:
        """Like `stage` for each message, with the accounting done once."""
        first = self.stage(messages[0], timestamp_ms, encoded[0])
        position = self._staged_position
        is_durable = self.storage.is_durable
        for index in range(1, len(messages)):
            data = encoded[index]
            record = Record(first + index, position, timestamp_ms, len(data), messages[index])
            self._staged.append(record)
            position += len(data)
            if is_durable and not self._staged_chunks[-1].try_add(record, data):
                self._write(record, data)
        size = position - self._staged_position
        self._staged_position = position
        self.policy.size += size
        self.storage.reserve(size + (len(messages) - 1) * RECORD_OVERHEAD_BYTES)
        if is_durable:
            self.storage.journal.disk.unwritten_bytes += size

    def _write(self, record: Record, encoded: bytes) -> None:
        journal = self.storage.journal
        chunks = self._staged_chunks
        if chunks and chunks[-1].batch == journal.open_batch and chunks[-1].try_add(record, encoded):
            journal.change_count += 1
            return
        chunk = Chunk(journal.new_id(), self.row_id, journal.open_batch, record, encoded)
        chunks.append(chunk)
        journal.put(Table.CHUNK, chunk.row_id, Chunk.to_row, chunk, new=True)
        if self.reader_wait_seconds < MIN_PATIENT_READER_SECONDS:
            journal.hurry()
        self.save()
        journal.require_fsync(self.fsync)

    def commit(self, offset: int) -> None:
        """Make the staged records up to *offset* visible."""
        if self.deleted:
            return
        storage = self.storage
        records = self._staged[: offset - self.newest]
        del self._staged[: len(records)]
        self._tail += records
        self.newest = offset
        self._end_position = records[-1].position + records[-1].size
        self.is_provisional = False
        storage.tail_bytes += memory_cost(records)
        if storage.is_durable:
            self._staged_chunks = [chunk for chunk in self._staged_chunks if chunk.last.offset > offset]
            storage.evict_tails(self)
        self._report_change(True)
        if self._watchers:
            self._schedule_wake(_point_of(records[0]))
        else:
            self._trim_if_overfull()

    def roll_back(self) -> None:
        """Discard all staged records."""
        for chunk in self._staged_chunks:  # even a failed commit may have reached the file
            self.storage.journal.delete(Table.CHUNK, chunk.row_id)
        self._staged_chunks.clear()
        self.storage.release(memory_cost(self._staged))
        self._staged.clear()
        self.policy.size -= self._staged_position - self._end_position
        self._staged_position = self._end_position

    # ---- unwritten records

    def try_stop_writing(self) -> bool:
        """Return True if the log is unwritten, which it can become when its readers have finished it."""
        if not self.is_unwritten and self.storage.is_durable and self.readers and not self._staged:
            if self.storage.is_finished(self):
                self.trim_finished(self.newest + 1)
            self.is_unwritten = self.oldest > self.newest
        return self.is_unwritten

    def append_unwritten(self, message: Message, timestamp_ms: int, size: int) -> None:
        self.commit(self._add_staged(message, timestamp_ms, size).offset)
        if self._unwritten_timer is None:
            self._check_unwritten(0)

    def _check_unwritten(self, due_offset: int) -> None:
        self._unwritten_timer = None
        if not self.is_unwritten:
            return
        self._trim_read()
        if self.oldest <= due_offset:
            self.resume_writing()
        elif self.oldest <= self.newest:
            loop = asyncio.get_running_loop()
            self._unwritten_timer = loop.call_later(UNWRITTEN_SECONDS, self._check_unwritten, self.newest)

    def _trim_read(self) -> None:
        if (unread := self.storage.first_unread(self, False)) is not None:
            self.trim_finished(unread.offset)

    def resume_writing(self) -> None:
        """Pass the records of an unwritten log to the journal."""
        if not self.is_unwritten:
            return
        self.is_unwritten = False
        journal = self.storage.journal
        for record in self._tail:
            self._write(record, encode_record(record.message, record.timestamp_ms, journal.clock_offset))
        self._staged_chunks.clear()  # they are visible, so a failed commit must repeat them
        journal.disk.unwritten_bytes += self.size
        self._late_batch = journal.open_batch
        self.save()

    async def _wait_for_late_batch(self) -> None:
        if self._late_batch > self.storage.journal.committed_batch:
            await self.storage.journal.wait_committed(self._late_batch)

    # ---- gaps

    def skip(self) -> None:
        """Use up an offset for a message that is not recorded, so that readers can tell that they missed it.

        A log has no holes, so all earlier records are deleted first. Do not append while `skipped` is set.
        """
        self.skipped += 1
        self.last_ms = max(self.last_ms, self.storage.time.now_ms())
        if self.skipped > 1:
            return
        if not self._staged and self.fits_one_trim and self.storage.may_trim:
            self._pass_gap()
        else:
            self.storage.spawn(self._pass_gap_when_empty())

    async def _pass_gap_when_empty(self) -> None:
        try:
            while self.staged_size and self.storage.is_readable:
                with suppress(StoreUnavailable):  # each attempt waits for the journal's next retry
                    await self.storage.wait_for_commit()
                    await self.trim(self.newest + 1)
        finally:
            if not (self._staged or self.deleted):
                self._pass_gap()

    def _pass_gap(self) -> None:
        self._drop_before(self._end())
        self.newest += self.skipped
        self.oldest = self.newest + 1
        self.lost_ms = self._oldest_ms = self.last_ms
        self.skipped = 0
        self.save()
        if self._watchers:
            self._schedule_wake(self._end())

    # ---- retention

    def check_room(self, count: int, size: int) -> None:
        """Raise QuotaExceeded unless *count* more records of *size* bytes fit, after deleting what may go."""
        retention = self.retention
        check_fits(self.name, retention, 1, size // count)  # retention must not drop a new record at once
        if not retention.exceeded_limit(
            self.staged_newest + 1 - self.oldest + count, self.staged_size + size
        ):
            return
        known = self.known_protected
        if known is None or retention.exceeded_limit(*self._extent(known, count, size)):
            unread = self._first_protected()
            extent = self._extent(unread, count, size)
            if retention.exceeded_limit(*extent):
                self.trim_finished(unread.offset)  # which also makes the size exact
                check_fits(self.name, retention, *extent, unread.client_name)

    def check_room_after(self, unread: Unread, count: int, size: int) -> None:
        """Like `check_room`, but also protect the records from *unread* on, whatever the overflow setting."""
        check_fits(self.name, self.retention, *self._extent(unread, count, size), unread.client_name)
        self.check_room(count, size)

    def _first_protected(self) -> Unread:
        retention = self.retention
        unread = None
        if retention.reject or retention.keeps_jobs:
            unread = self.storage.first_unread(self, not retention.reject)
        if unread is not None and unread.may_drop:
            unread = Unread(NO_OFFSET, "")
        self.known_protected = unread or Unread(self.oldest if retention.reject else NO_OFFSET, "")
        return self.known_protected

    def _extent(self, unread: Unread, count: int, size: int) -> tuple[int, int]:
        """Return the records and bytes from *unread* on, with *count* more of *size* bytes.

        Finished records whose size only the store knows are taken to be average.
        """
        if unread.offset == NO_OFFSET:
            return 0, 0
        offset = max(unread.offset, self.oldest)
        point = self._find_in_memory(LogPoint(offset, 0, 0))
        if point is None:
            deletable = self.size * (offset - self.oldest) // (self.newest + 1 - self.oldest)
        else:
            deletable = point.position - self._start_position
        finished = max(0, unread.finished - (offset - unread.offset))
        if finished:
            deletable += (self.size - deletable) * finished // max(finished, self.newest + 1 - offset)
        count += self.removed.offsets.count_outside(offset, self.staged_newest + 1)
        size += self.removed.positions.count_outside(self._start_position + deletable, self._staged_position)
        return count - finished, size

    @replaceable
    async def trim(self, before_offset: int, *, is_moved: bool = False) -> None:
        """Delete the records below *before_offset*. With *is_moved*, they live on elsewhere."""
        drop = self._drop_before if is_moved else self._drop_and_report
        await self._drop_in_steps(await self._find(LogPoint(before_offset, 0, 0)), drop)

    async def remove(self, records: list[Record], save: Callable[[Log, Removed], Awaitable[None]]) -> None:
        """Remove *records*, which are in offset order. *save* must store and set `removed`."""
        removed = self.removed.adding(records, self.oldest, self._start_position)
        first_kept = removed.offsets.advance(self.oldest)
        if first_kept < records[-1].offset and not self.deleted:
            await save(self, removed)
        await self.trim(first_kept, is_moved=True)
        if 0 < self.removed.offsets.end <= self.oldest:
            await save(self, NOTHING_REMOVED)

    async def evict(self, size: int) -> tuple[int, int]:
        """Delete the oldest records with at least *size* bytes. Return the records and bytes deleted."""
        oldest = self.oldest
        position = self._start_position
        point = self._end()
        if size < self.size:
            try:
                point = await self._find(LogPoint(oldest, position + size, 0))
            except StoreUnavailable:
                if not self.storage.is_durable:  # in the store, the records are damaged and can all go
                    raise
        await self._drop_in_steps(point, self._drop_seen_before)
        return self.oldest - oldest, self._start_position - position

    async def _drop_in_steps(self, point: LogPoint, drop: Callable[[LogPoint], None]) -> None:
        """Delete the records before *point*, in several commits if they are many."""
        while point.offset > self.oldest:
            await self.storage.pace_trims()
            step = point
            if not self._is_one_trim(point.offset, point.position):
                with suppress(StoreUnavailable):  # a damaged record must not prevent its own deletion
                    step = min(point, await self._find_step())
            drop(await self._with_time_before(step))
            if self.oldest < step.offset:
                return

    async def _with_time_before(self, point: LogPoint) -> LogPoint:
        """Give *point* the timestamp of the record before it, if a stream needs the store to know that."""
        last = point.offset - 1
        if self.policy.is_history and last < self.newest and self.read_tail(last, 1) is None:
            with suppress(StoreUnavailable):
                for record in await self.read(last, 1):
                    return point._replace(timestamp_ms=min(record.timestamp_ms, point.timestamp_ms))
        return point

    async def _find_step(self) -> LogPoint:
        step = await self._find(LogPoint(self.oldest + TRIM_STEP_RECORDS, 0, 0))
        position = self._start_position + TRIM_STEP_BYTES
        return step if step.position <= position else await self._find(LogPoint(self.oldest, position, 0))

    def _is_one_trim(self, offset: int, position: int) -> bool:
        if not self.storage.is_durable or self.is_unwritten:
            return True
        return (
            offset - self.oldest <= TRIM_STEP_RECORDS and position - self._start_position <= TRIM_STEP_BYTES
        )

    def trim_finished(self, before_offset: int) -> None:
        """Like `trim`, without waiting. What needs the store is deleted in the background."""
        if before_offset <= self.oldest:
            return
        point = self._find_in_memory(LogPoint(before_offset, 0, 0))
        if point is not None and self._is_one_trim(point.offset, point.position):
            self._drop_seen_before(point)
        elif self.storage.is_readable and not self._is_trimming:
            self._is_trimming = True
            self.storage.spawn(self._trim_in_background(partial(self.trim, before_offset)))

    async def enforce_retention(self) -> None:
        """Delete old records until the log is within its limits."""
        point = await self._find(self._size_point())
        if point.offset > self.oldest and (protected := self._first_protected().offset) < point.offset:
            point = await self._find(LogPoint(protected, 0, 0))
        by_age = await self._find(self._age_point(self.retention.maximum_age))
        if by_age.offset == self.oldest <= self.newest:
            self._oldest_ms = max(self._oldest_ms, by_age.timestamp_ms)  # or it would go on looking overfull
        await self._drop_in_steps(max(point, by_age), self._drop_seen_before)
        if self.retention.spare_age:
            await self._drop_spare()

    async def _drop_spare(self) -> None:
        """Delete old records that every cursor has finished. A short store keeps only the protected ones."""
        unread = self._first_protected() if self.storage.is_short else None
        finished = self.storage.first_unread(self, False)
        end = max((each.offset for each in (unread, finished) if each is not None), default=0)
        if end <= self.oldest:
            return
        point = await self._find(self._age_point(self.retention.spare_age))
        if end < point.offset:
            point = await self._find(LogPoint(end, 0, 0))
        await self._drop_in_steps(point, self._drop_seen_before)

    def _drop_seen_before(self, point: LogPoint) -> None:
        self._drop_and_report(min([point, *self._unseen]))

    def _drop_and_report(self, point: LogPoint) -> None:
        if self.retention.reports_unread and point.offset > self.oldest:
            self.storage.report_unread(self, point.offset)
        self._drop_before(point)

    def _size_point(self) -> LogPoint:
        retention = self.retention
        if self.storage.is_being_retried(self.name):  # a letter that has failed again may count twice
            return LogPoint(self.oldest, 0, 0)
        offset = self.offset_keeping(retention.maximum_messages or NO_OFFSET)
        position = 0
        if 0 < retention.maximum_bytes < (size := self._kept_size):
            position = self.removed.positions.advance(self._start_position, size - retention.maximum_bytes)
        return LogPoint(offset, position, 0)

    def _age_point(self, maximum_age: float) -> LogPoint:
        timestamp_ms = int(max(0, self.storage.time.now() - maximum_age) * 1000) if maximum_age else 0
        return LogPoint(self.oldest, 0, timestamp_ms)

    def _is_overfull(self) -> bool:
        retention = self.retention
        if 0 < retention.maximum_age * RETENTION_SLACK * 1000 < self.last_ms - self._oldest_ms:
            return True
        return (
            0 < retention.maximum_messages * RETENTION_SLACK < self.count
            or 0 < retention.maximum_bytes * RETENTION_SLACK < self._kept_size
        ) and self._first_protected().offset > self.oldest

    def _find_retention_point_in_memory(self) -> LogPoint | None:
        point = self._find_in_memory(self._size_point())
        protected = self._first_protected().offset
        if point is not None and protected < point.offset:
            point = self._find_in_memory(LogPoint(protected, 0, 0))
        by_age = self._find_in_memory(self._age_point(self.retention.maximum_age))
        return None if point is None or by_age is None else max(point, by_age)

    def _trim_if_overfull(self) -> None:
        if self._is_trimming or not self._is_overfull():
            return
        point = self._find_retention_point_in_memory()
        if point is not None and self._is_one_trim(point.offset, point.position):
            self._drop_seen_before(point)
        elif self.storage.is_readable:
            self._is_trimming = True
            self.storage.spawn(self._trim_in_background(self.enforce_retention))

    async def _trim_in_background(self, trim: Callable[[], Awaitable[None]]) -> None:
        oldest = self.oldest
        try:
            await trim()
        except StoreUnavailable:
            return  # the periodic enforcement retries and logs the error
        finally:
            self._is_trimming = False
        if self.oldest > oldest:
            self._trim_if_overfull()  # more may have been appended meanwhile

    def _drop_before(self, point: LogPoint) -> None:
        if point.offset <= self.oldest:
            return
        last = self.read_tail(point.offset - 1, 1)
        self.lost_ms = max(self.lost_ms, last[0].timestamp_ms if last else point.timestamp_ms)
        self._drop_from_tail(len(self._tail) - (self.newest + 1 - point.offset))
        size = point.position - self._start_position
        steps = trim_steps(point.offset - self.oldest, size)
        self.policy.size -= size
        self.oldest, self._start_position, self._oldest_ms = point
        if self._staged and self.oldest > self.newest:
            self._oldest_ms = self._staged[0].timestamp_ms
        if self.records_count_as_use:
            self.used_at = self.storage.time.now()
        if self.storage.is_durable and not self.is_unwritten:
            self.storage.trim(self.row_id, self.oldest, steps)
            self.save()
        self._report_change()

    def shrink_tail(self) -> None:
        """Drop the oldest quarter of the tail from memory. The records stay in the store."""
        self.resume_writing()
        self._drop_from_tail(len(self._tail) // 4 + 1)

    def _drop_from_tail(self, count: int) -> None:
        if count <= 0:
            return
        cost = memory_cost(self._tail[:count])
        del self._tail[:count]
        self.storage.tail_bytes -= cost
        self.storage.release(cost)
        if not self._tail:
            self.storage.tails.pop(self, None)

    # ---- the stored row (called by `Logs`)

    def destroy(self) -> None:
        """Delete all records and the row, and wake the readers."""
        self.roll_back()
        self._drop_before(self._end())
        self.deleted = True
        self._report_change()
        if self.storage.is_durable:
            self.storage.journal.delete(Table.LOG, self.row_id)
        if self._watchers:
            self._schedule_wake(self._end())

    def save(self) -> None:
        if self.storage.is_durable and not self.deleted:
            self.storage.journal.put(Table.LOG, self.row_id, Log._to_row, self)

    @property
    def _start_ms(self) -> int:
        """The stored timestamp of the log's start. No lost message is newer, and no record is older."""
        return self.lost_ms if self.policy.is_history else self._oldest_ms

    def _restore_lost(self, start: LogPoint) -> None:
        """Releases up to 0.4.0 stored the oldest record's time, even for a stream that had lost nothing."""
        if start.offset > 1 or start.timestamp_ms < math.floor(self.defined_at * 1000):
            self.lost_ms = start.timestamp_ms

    def _to_row(self) -> Row:
        return Row(
            (
                self.name,
                self.epoch,
                self.defined_at,
                -self.used_at if self.is_on_demand else self.used_at,
                self.newest + 1 if self.is_unwritten else self.oldest,
                self.staged_newest,
                self._end_position if self.is_unwritten else self._start_position,
                self._staged_position,
                self._start_ms,
                self.last_ms,
                int(self.fsync is Fsync.ALWAYS),
            )
        )

    def restore(self, row: Row) -> None:
        (
            _,
            self.epoch,
            self.defined_at,
            used_at,
            self.oldest,
            self.newest,
            self._start_position,
            self._end_position,
            self._oldest_ms,
            self.last_ms,
            synced,
        ) = row.values
        self.stored_epoch = self.epoch
        self._staged_position = self._end_position
        self._restore_lost(LogPoint(self.oldest, self._start_position, self._oldest_ms))
        self.used_at = abs(used_at)
        self.is_on_demand = used_at < 0
        self.policy.size += self.size
        self._report_change()
        if synced != (self.fsync is Fsync.ALWAYS):
            # This flag decides whether the epoch survives a power loss, so it must survive one itself.
            self.save()
            self.storage.journal.require_fsync(Fsync.ALWAYS)


def _point_of(record: Record) -> LogPoint:
    return LogPoint(record.offset, record.position, record.timestamp_ms)
