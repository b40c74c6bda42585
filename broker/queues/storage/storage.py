"""The resources that all logs of a broker share: memory, the store and background tasks."""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from typing import Any, Protocol

from broker.errors import QuotaExceeded, StoreError, StoreUnavailable
from broker.queues.storage.policy import Unread
from broker.runtime.extension import replaceable
from broker.runtime.futures import cancel_and_wait, start_task
from broker.runtime.store_time import StoreTime
from broker.runtime.timing import sleep
from broker.store.base import LogPoint, Row, Table
from broker.store.budget import ByteBudget, Shortage
from broker.store.chunks import Record, decode_chunk
from broker.store.journal import Journal
from broker.store.validation import find_row_problem

logger = logging.getLogger("broker.store")

LOG_OVERHEAD_BYTES = 1000  # the Python objects of an empty log
RECORD_OVERHEAD_BYTES = 400  # the Python objects of one record in memory
MAX_TAIL_BYTES = 16 << 20  # committed records that all stored logs together keep in memory
MAX_READ_BYTES = 256 << 10
LOW_MEMORY_READ_RECORDS = 16
MAX_CONCURRENT_READS = 2  # reads share the writer thread, so a commit waits behind this many at most
ROWS_PER_STEP = 1000
# One commit deletes about this much, so that it delays other commits little and needs little room in the WAL.
TRIM_STEP_BYTES = 8 << 20
TRIM_STEP_RECORDS = 4096


def trim_steps(records: int, size: int) -> float:
    """Return the number of commits that deleting this many records and bytes should take."""
    return max(records / TRIM_STEP_RECORDS, size / TRIM_STEP_BYTES)


def memory_cost(records: Sequence[Record]) -> int:
    """Return the bytes that consecutive *records* count for in the memory budget."""
    if not records:
        return 0
    size = records[-1].position + records[-1].size - records[0].position
    return size + len(records) * RECORD_OVERHEAD_BYTES


def is_at_or_after(record: Record, point: LogPoint) -> bool:
    return (
        record.offset >= point.offset
        and record.position >= point.position
        and record.timestamp_ms >= point.timestamp_ms
    )


class CachedTail(Protocol):
    def shrink_tail(self) -> None:
        """Drop some of the oldest records from memory."""


class LogStorage:
    """Accounts for the records in memory and reads the others from the store."""

    def __init__(
        self,
        journal: Journal,
        budget: ByteBudget,
        time: StoreTime,
        shortage: Shortage | None = None,
    ) -> None:
        """Without *shortage*, only *budget* limits the logs."""
        self.journal = journal
        self.budget = budget
        self.time = time
        self.is_durable = journal.has_store
        self.memory_bytes = 0  # committed and uncommitted records
        self.tail_bytes = 0  # committed records only
        self.tails: OrderedDict[CachedTail, None] = OrderedDict()  # least recently appended first
        self.on_full: Callable[[], None] = lambda: None  # may free memory to avoid a refusal
        # These three take a queue's log; see the methods of the same names in `QueueClients`.
        self.first_unread: Callable[[Any, bool], Unread | None] = lambda log, only_protected: None
        self.is_finished: Callable[[Any], bool] = lambda log: False
        self.report_unread: Callable[[Any, int], None] = lambda log, end: None
        # Called with a stream's log when its records or readers change, and whether that is a use of it.
        self.on_history_change: Callable[[Any, bool], None] = lambda log, is_used: None
        self._shortage = shortage
        self._trim_batch = 0  # the latest journal batch that deletes records
        self._trim_load = 0.0  # how much it deletes, in steps
        self._read_slots = asyncio.Semaphore(MAX_CONCURRENT_READS)
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    @replaceable
    def is_readable(self) -> bool:
        """False while `read` and `find` cannot reach the store."""
        return self.journal.ready

    # ---- room

    def check_room(self, size: int, memory: int) -> None:
        """Raise QuotaExceeded unless stored data may grow by *size* bytes, which take *memory* bytes here."""
        shortage = self._shortage
        if shortage is not None:
            needed = size if self.is_durable else memory
            if needed > shortage.room(self.is_durable):
                self.on_full()
                shortage.check_room(needed, self.is_durable)
        self.check_memory(memory)

    @property
    @replaceable
    def is_short(self) -> bool:
        """True if the room for stored data is three quarters full."""
        return self._shortage is not None and self._shortage.excess_bytes(self.is_durable) > 0

    @replaceable
    def is_being_retried(self, log_name: str) -> bool:
        """Return True while this log can have dead letters that were given back but are not removed yet."""
        return False

    def has_live_room(self, size: int) -> bool:
        """Return True if a record of *size* bytes can be written, even in the room of live traffic."""
        if self._shortage is not None:
            self._shortage.sweep()
        journal = self.journal
        if journal.failure is not None or size > journal.disk.free_bytes - journal.disk.unwritten_bytes:
            return False
        return self._has_memory(size + RECORD_OVERHEAD_BYTES)

    def check_memory(self, size: int) -> None:
        """Raise QuotaExceeded unless the logs may use *size* more bytes of memory."""
        if not self._has_memory(size):
            raise QuotaExceeded(
                f"no memory left for queues and streams (capacity.maximum_bytes = {self.budget.maximum})",
                reason_string="memory limit reached",
            )

    def _has_memory(self, size: int) -> bool:
        """Records that wait to be stored may use half of the budget. `Shortage` limits those that stay."""
        budget = self.budget
        stays_in_memory = self._shortage is not None and not self.is_durable
        return budget.has_room(size) and (stays_in_memory or self.memory_bytes + size <= budget.maximum // 2)

    def reserve(self, size: int) -> None:
        self.memory_bytes += size
        self.budget.reserve(size)

    def release(self, size: int) -> None:
        self.memory_bytes -= size
        self.budget.release(size)

    def evict_tails(self, appended: CachedTail) -> None:
        """Bring the tails back within their limit, shrinking *appended* last."""
        self.tails[appended] = None
        self.tails.move_to_end(appended)
        limit = min(MAX_TAIL_BYTES, self.budget.maximum // 16)
        while self.tail_bytes > limit:
            next(iter(self.tails)).shrink_tail()

    # ---- the store

    async def load(self, table: Table) -> AsyncIterator[tuple[int, Row]]:
        """Yield the valid rows of *table* at start-up. Invalid rows are logged and stay in the file."""
        store = self.journal.store
        if store is None:
            return
        for count, (row_id, row) in enumerate(store.read(table), 1):
            if problem := find_row_problem(table, row_id, row):
                logger.error("%s: ignoring %s row %d: %s", store.path, table.sql_name, row_id, problem)
            else:
                self.journal.mark_id_used(row_id)
                yield row_id, row
            if count % ROWS_PER_STEP == 0:
                await sleep(0)

    @replaceable
    async def read(self, log_id: int, start: int, limit: int) -> list[Record]:
        """Return up to *limit* consecutive stored records, from the first at or after *start*."""
        async with self._read_slots:
            if self.budget.used > self.budget.maximum // 2:
                limit = min(limit, LOW_MEMORY_READ_RECORDS)
            chunks = await self.journal.query(
                lambda store: store.read_chunks(log_id, start, limit, MAX_READ_BYTES)
            )
        if not chunks:
            return []
        records = [record for record in self._decode(chunks[0]) if record.offset >= start]
        for chunk in chunks[1:]:
            if not 0 < len(records) < limit:
                break
            try:
                following = self._decode(chunk)
            except StoreUnavailable:
                break  # the read that starts at this chunk reports the damage
            if following[0].offset != records[-1].offset + 1:
                break  # a hole left by a salvage
            records += following
        return records[:limit]

    @replaceable
    async def find(self, log_id: int, point: LogPoint, newest: int) -> Record | None:
        """Return the first stored record at or after *point*, up to offset *newest*."""
        async with self._read_slots:
            chunk = await self.journal.query(lambda store: store.find_chunk(log_id, point, newest))
        for record in [] if chunk is None else self._decode(chunk):
            if is_at_or_after(record, point) and record.offset <= newest:
                return record
        return None

    def _decode(self, chunk: bytes) -> list[Record]:
        try:
            return decode_chunk(chunk, self.journal.clock_offset)
        except ValueError as error:
            text = f"stored records are damaged ({error}); stop the broker and run `pybroker store salvage`"
            raise StoreUnavailable(StoreError(text)) from None

    # ---- deleting records

    def trim(self, log_id: int, oldest: int, steps: float) -> None:
        """Delete a log's stored records below *oldest*. *steps* is their amount, from `trim_steps`."""
        journal = self.journal
        journal.trim_log(log_id, oldest)
        if self._trim_batch != journal.open_batch and journal.failure is None:
            self._trim_load = 0
        self._trim_batch = journal.open_batch
        self._trim_load += steps

    @property
    def may_trim(self) -> bool:
        """False while a full step of deletions waits for its commit."""
        journal = self.journal
        return self._trim_load < 1 or self._trim_batch <= journal.committed_batch or not journal.ready

    async def pace_trims(self) -> None:
        """Wait until `may_trim`. Raise StoreUnavailable."""
        while not self.may_trim:
            await self.journal.wait_committed(self._trim_batch)

    async def wait_for_commit(self) -> None:
        """Wait until the store has the changes made so far. Raise StoreUnavailable."""
        if self.is_durable and self.journal.ready:
            await self.journal.wait_committed(self.journal.pending_batch)

    # ---- background tasks

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run *work* until it ends or `cancel_tasks` is called."""
        task = start_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def cancel_tasks(self) -> None:
        await cancel_and_wait(self._tasks)
