"""Queues the records of one kind, and writes them to segments in a thread."""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from broker.message_log.line import format_gap
from broker.message_log.names import HOUR, OpenSegment
from broker.message_log.room import NoRoom
from broker.message_log.segment import Disk, Segment
from broker.runtime.timing import monotonic, sleep_blocking

log = logging.getLogger("broker.log")

MAX_BATCH_RECORDS = 2000
MAX_BATCH_BYTES = 1 << 20  # may be exceeded by one record
RECORDS_PER_GIL_YIELD = 256
LINGER_SECONDS = 0.02  # how long records collect, unless an acknowledgement waits
RETRY_SECONDS = 1.0  # between attempts while writing fails
DROP_WARNING_SECONDS = 60.0  # between two warnings
UNCHECKED_BYTES = 64 << 10  # may be written between two checks of the free space
MAX_UNSYNCED_BYTES = 16 << 20  # these stay in memory until they are synced

Record = tuple[Any, ...]


class LineGroup(NamedTuple):
    """Lines of one hour that are written together."""

    data: bytes
    records: int
    at: int  # the time of the first record, in Unix microseconds


@dataclass(slots=True, kw_only=True)
class RecorderOptions:
    """The settings and callbacks of a Recorder. The callbacks run in the recorder's thread."""

    root: Path
    kind: str
    node: str
    epoch: int
    format: Callable[[int, Record], bytes]
    format_run: Callable[[int, Record], list[bytes]] | None = None  # for a record of several messages
    fsync: str = "interval"  # or none
    fsync_interval: float = 0.2  # seconds
    gz: bool = False
    segment_bytes: int = 64 << 20
    segment_seconds: float = 60.0
    maximum_records: int = 100_000
    maximum_bytes: int = 64 << 20
    disk: type[Disk] = Disk
    clock: Callable[[], float] = monotonic
    # Raises OSError unless so many bytes may be written. The flag says that writing has been failing.
    prepare: Callable[[int, bool], None] = lambda size, is_failing: None
    synced: Callable[[int], None] = lambda offset: None  # the records before this offset are durable
    room: Callable[[], None] = lambda: None  # the queue was `crowded`, and is now half empty
    state: Callable[[OSError | None], None] = lambda error: None  # writing fails, or works again
    closed: Callable[[Path], None] = lambda path: None  # a segment was published


class Recorder:
    """A bounded queue into which the event loop puts records, and a thread that writes them.

    No lock is needed, because the two share only a deque and counters that have a single writer. Records get
    their offsets in the order of `put`. A queued record is never dropped: it waits while writing fails, and
    the caller checks `full` before adding more.
    """

    def __init__(self, terms: RecorderOptions) -> None:
        self.terms = terms
        # Written by the event loop.
        self.next = 0  # offset of the next record
        self.lost = 0  # records dropped since the last queued one
        self.dropped = 0  # since the start
        self.wanted = 0  # an acknowledgement waits for the records before this offset
        self.promised = 0  # stored state may depend on the records before this offset
        self.crowded = False  # a publisher waits for room; the thread resets this
        self._next_drop_warning_at = float("-inf")
        self._put_bytes = 0
        self._records_left = self._bytes_left = 0  # lower bounds of the free room
        # Written by the thread.
        self.taken = 0
        self.written = 0  # records in a file
        self.synced = 0  # records on the disk
        self.bytes = 0  # written since the start
        self.segments = 0  # published
        self.sync_seconds = 0.0  # of the last sync
        self.sync_failures = 0
        self.failure: OSError | None = None
        self._unchecked_bytes = UNCHECKED_BYTES
        self._taken_bytes = 0
        self._segment: Segment | None = None
        self._opened_at = self._synced_at = terms.clock()
        self._groups: deque[LineGroup] = deque()  # formatted, not written
        self._unsynced: list[LineGroup] = []  # written, not synced
        self._unsynced_bytes = 0
        # Written by both.
        self._queue: deque[Record] = deque()
        self._sleeping = False
        self._lingering = False
        self._stopping = False
        self._is_last_attempt = False  # it began after the stop, so retention could make room for it
        self._woken = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"log-{terms.kind}", daemon=True)

    # ---- called in the event loop

    def start(self) -> None:
        self._thread.start()

    @property
    def waiting(self) -> int:
        """The number of records that have not been written."""
        return self.next - self.written

    @property
    def waiting_bytes(self) -> int:
        return self._put_bytes - self._taken_bytes

    @property
    def full(self) -> bool:
        """True if there is no room for another record."""
        if self._records_left > 0 and self._bytes_left > 0:
            return False
        terms = self.terms
        self._records_left = terms.maximum_records - (self.next - self.taken)
        self._bytes_left = terms.maximum_bytes - self.waiting_bytes
        return self._records_left <= 0 or self._bytes_left <= 0

    def put(self, record: Record, count: int = 1) -> int:
        """Queue *record* even if the queue is full, and return its offset.

        It stands for *count* lines, and its last field is its weight. After drops, a gap marker precedes it.
        """
        if self.lost:
            self._put_gap(record[0])
        offset = self.next
        weight = record[-1]
        self._put_bytes += weight
        self._bytes_left -= weight
        self._records_left -= count
        self._queue.append(record)
        self.next = offset + count
        if self._sleeping:
            self._wake()
        return offset

    def _put_gap(self, at: int) -> None:
        lost, self.lost = self.lost, 0
        self.put((at, None, lost, 0))

    def drop(self, count: int = 1) -> None:
        """Count *count* dropped records, which the next gap marker reports."""
        if not self.lost and (now := self.terms.clock()) >= self._next_drop_warning_at:
            self._next_drop_warning_at = now + DROP_WARNING_SECONDS
            log.warning("%s: records are dropped, because its queue is full", self._name)
        self.count_lost(count)

    def count_lost(self, count: int = 1) -> None:
        """Like `drop`, for a caller that reports the cause itself."""
        self.lost += count
        self.dropped += count

    def want(self, offset: int) -> None:
        """Have the records before *offset* synced as soon as possible."""
        self.wanted = offset
        if self._sleeping or self._lingering:
            self._wake()

    def _wake(self) -> None:
        self._sleeping = self._lingering = False
        self._woken.set()

    def stop(self, at: int) -> None:
        """Have the thread write the queue and end. *at* is the time for a last gap marker."""
        if self.lost:
            self._put_gap(at)
        self._stopping = True
        self._woken.set()

    def join(self, seconds: float) -> bool:
        """Block until the thread has ended. Return False if it is still waiting for the disk."""
        self._thread.join(seconds)
        return not self._thread.is_alive()

    def figures(self) -> dict[str, int]:
        """Return the counters for `$SYS`."""
        return {
            "appended": self.next,
            "written": self.written,
            "synced": self.synced,
            "dropped": self.dropped,
            "queued": self.waiting,
            "queued bytes": self.waiting_bytes,
            "bytes": self.bytes,
            "segments": self.segments,
            "sync microseconds": int(self.sync_seconds * 1_000_000),
            "sync failures": self.sync_failures,
        }

    # ---- in the thread

    def _run(self) -> None:
        try:
            while self._queue or not self._stopping:
                self._step()
            self._close()
        except _Stopped:
            log.error("%s: %d records are lost: %s", self._name, self.waiting, self.failure)
        except Exception:
            log.exception("%s: the thread that writes it has failed", self._name)
            self.failure = OSError("the thread that writes the log has failed")
            self.terms.state(self.failure)

    @property
    def _name(self) -> str:
        return f"message log {self.terms.root}, {self.terms.kind}"

    def _step(self) -> None:
        if self._queue:
            self._take()
            self._write()
        else:
            self._wait_for_work()
            if isinstance(self.failure, NoRoom):
                self._end_failure()
        self._run_due_work()

    def _wait_for_work(self) -> None:
        """Wait for work, and then a little longer, so that one wake-up serves many records."""
        timeout = self._until_deadline()
        self._woken.clear()
        self._sleeping = True
        if not self._queue and not self._stopping and self.wanted <= self.synced:
            self._woken.wait(timeout)
        self._sleeping = False
        if not self._queue:
            return
        self._woken.clear()
        self._lingering = True
        if self.wanted <= self.synced and not self._stopping:
            self._woken.wait(LINGER_SECONDS)
        self._lingering = False

    def _take(self) -> None:
        """Format up to one batch of records, in a group for each hour."""
        terms = self.terms
        queue = self._queue
        offset = self.taken
        lines: list[bytes] = []
        end_offset = offset + MAX_BATCH_RECORDS
        yield_offset = offset + RECORDS_PER_GIL_YIELD
        size = hour_start = first_at = 0
        while offset < end_offset and queue and size < MAX_BATCH_BYTES:
            record = queue.popleft()
            size += record[-1]
            at = record[0]
            subject = record[1]  # the length of a run, None for a gap, or else a topic or an event
            if not hour_start <= at < hour_start + HOUR or not lines:
                self._group(lines, first_at)
                lines = []
                hour_start = at - at % HOUR
                first_at = at
            if subject.__class__ is int and terms.format_run is not None:
                lines += terms.format_run(offset, record)
                offset += subject
            elif subject is None:
                lines.append(format_gap(offset, at, record[2]))
                offset += 1
            else:
                lines.append(terms.format(offset, record))
                offset += 1
            if offset >= yield_offset:
                yield_offset = offset + RECORDS_PER_GIL_YIELD
                sleep_blocking(0)
        self._group(lines, first_at)
        self.taken = offset
        self._taken_bytes += size
        if self.crowded and self._has_room():
            self.crowded = False
            terms.room()

    def _has_room(self) -> bool:
        terms = self.terms
        few = 2 * (self.next - self.taken) <= terms.maximum_records
        return few and 2 * self.waiting_bytes <= terms.maximum_bytes

    def _is_behind(self) -> bool:
        """Return True if the queue is a quarter full. Compressing could then cost records."""
        terms = self.terms
        many = 4 * (self.next - self.taken) > terms.maximum_records
        return many or 4 * self.waiting_bytes > terms.maximum_bytes

    def _group(self, lines: list[bytes], at: int) -> None:
        if lines:
            self._groups.append(LineGroup(b"".join(lines), len(lines), at))

    def _write(self) -> None:
        """Write all groups, retrying for as long as writing fails. Raise _Stopped."""
        while self._groups:
            group = self._groups[0]
            segment = self._segment
            if segment is not None and segment.hour != group.at // HOUR:
                self._close()
                continue
            try:
                self._prepare(len(group.data))
                if segment is None:
                    segment = self._open(group.at)
                segment.append(group.data, group.records)
            except NoRoom as error:
                self._close()  # so that consumers can read it and retention can delete it
                self._wait_after_failure(error)
                continue
            except OSError as error:
                self._wait_after_failure(error)
                continue
            self._groups.popleft()
            self.written += group.records
            self.bytes += len(group.data)
            if self.terms.fsync != "none":
                self._unsynced.append(group)
                self._unsynced_bytes += len(group.data)
            else:
                self._end_failure()

    def _prepare(self, size: int) -> None:
        """Raise OSError unless *size* bytes may be written.

        Promised records may use protected space, because the store cannot commit its deletions without them.
        """
        self._unchecked_bytes += size
        if self._unchecked_bytes < UNCHECKED_BYTES and self.failure is None:
            return
        try:
            self.terms.prepare(size, self.failure is not None)
        except NoRoom as error:
            if self.written >= self.promised:
                raise
            self._report_failure(error)
        else:
            self._unchecked_bytes = 0

    def _open(self, at: int) -> Segment:
        terms = self.terms
        name = OpenSegment(terms.node, terms.epoch, self.written)
        self._segment = Segment(terms.root, terms.kind, name, at, terms.gz, terms.disk)
        self._opened_at = terms.clock()
        return self._segment

    def _until_deadline(self) -> float | None:
        """Return the seconds until a sync, a close or a retry is due, or None if none will be."""
        segment, now = self._segment, self.terms.clock()
        if segment is None:
            return None if self.failure is None else RETRY_SECONDS
        due = self._opened_at + self.terms.segment_seconds
        if self.failure is not None:
            due = min(due, now + RETRY_SECONDS)
        if self.terms.fsync != "none" and segment.synced < segment.size:
            due = min(due, self._synced_at + self.terms.fsync_interval)
        return max(0.0, due - now)

    def _run_due_work(self) -> None:
        segment, now = self._segment, self.terms.clock()
        if segment is None:
            return
        terms = self.terms
        unsynced = terms.fsync != "none" and segment.synced < segment.size
        overdue = now - self._synced_at >= terms.fsync_interval or self._unsynced_bytes >= MAX_UNSYNCED_BYTES
        if unsynced and (overdue or self.wanted > self.synced):
            self._sync()
        if self._segment is segment:
            if self._is_behind():
                segment.skip_compression()
            segment.compress()
            if segment.size >= terms.segment_bytes or now - self._opened_at >= terms.segment_seconds:
                self._close()

    def _sync(self) -> None:
        """Sync the segment. If that fails, write its unsynced lines again to a new one."""
        failures = 0
        while self._segment is not None:
            before = self.terms.clock()
            try:
                self._segment.sync()
            except OSError as error:
                self._abandon(error)
                failures += 1
                if failures > 1:
                    self._wait_after_failure(error)
                self._write()
                continue
            now = self.terms.clock()
            self.sync_seconds = now - before
            self._synced_at = now
            self._note_synced()
            return

    def _note_synced(self) -> None:
        self._unsynced = []
        self._unsynced_bytes = 0
        self.synced = self.written
        self._end_failure()
        self.terms.synced(self.synced)

    def _abandon(self, error: OSError) -> None:
        """Give up a segment whose sync has failed, and queue its unsynced groups again."""
        segment, self._segment = self._segment, None
        assert segment is not None
        self.sync_failures += 1
        log.error("%s: %s cannot be synced: %s; starting a new segment", self._name, segment.path, error)
        again = self.terms.fsync != "none" and not self._stopping  # otherwise keep what may be there
        try:
            place = segment.abandon(cut=again)
        except OSError as second:
            log.error("%s: %s cannot be published: %s", self._name, segment.path, second)
        else:
            self._published(place)
        kept, self._unsynced = self._unsynced, []
        self._unsynced_bytes = 0
        if again:
            self._groups.extendleft(reversed(kept))
            self.written -= sum(group.records for group in kept)
            self.bytes -= sum(len(group.data) for group in kept)

    def _close(self) -> None:
        """Publish the segment, retrying until that succeeds."""
        while (segment := self._segment) is not None:
            if self.terms.fsync != "none":
                self._sync()
                if self._segment is not segment:
                    continue
            try:
                segment.sync()
            except OSError as error:
                self._abandon(error)
                continue
            try:
                place = segment.close()
            except OSError as error:
                self._wait_after_failure(error)
                continue
            self._segment = None
            self._note_synced()
            self._published(place)

    def _published(self, place: Path | None) -> None:
        if place is not None:
            self.segments += 1
            self.terms.closed(place)

    # ---- write failures

    def _wait_after_failure(self, error: OSError) -> None:
        """Report the failure once, and wait before the next attempt. Raise _Stopped after the last one."""
        self._report_failure(error)
        if self._is_last_attempt:
            raise _Stopped
        self._woken.clear()
        if not self._stopping:
            self._woken.wait(RETRY_SECONDS)
        self._is_last_attempt = self._stopping

    def _report_failure(self, error: OSError) -> None:
        if self.failure is None:
            log.error("%s: cannot be written: %s; retrying every second", self._name, error)
            self.failure = error
            self.terms.state(error)

    def _end_failure(self) -> None:
        """End a failure, unless there is no room for the next write."""
        if self.failure is None:
            return
        try:
            self.terms.prepare(len(self._groups[0].data) if self._groups else 0, True)
        except NoRoom as error:
            self.failure = error
        else:
            log.warning(
                "%s: can be written again; %d records were dropped since the start", self._name, self.dropped
            )
            self.failure = None
            self.terms.state(None)


class _Stopped(Exception):
    """Writing has failed while the recorder is stopping."""
