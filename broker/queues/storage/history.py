"""Evicts stream history, so that its limits never refuse a message or a subscription.

Records are taken from the largest stream first. Whole streams are deleted only while they are idle, the least
recently used first. Readers notice the former by their offsets, and the latter by a new epoch.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Callable
from itertools import count

from broker.errors import StoreUnavailable
from broker.packet.message import Message
from broker.queues.storage.log import Log
from broker.queues.storage.policy import LogPolicy
from broker.queues.storage.storage import LOG_OVERHEAD_BYTES, RECORD_OVERHEAD_BYTES, LogStorage
from broker.runtime.diagnostics import LogLimiter, quote
from broker.runtime.timing import sleep

logger = logging.getLogger("broker.queues")

LOG_ROW_BYTES = 100  # an empty log in the store
EMPTY_LOGS_BUDGET_DIVISOR = 8  # streams may use an eighth of the memory budget before their first record
MIN_EVICTED_DIVISOR = 8  # a stream loses at least an eighth at a time, because each cut may read the store
EVICTIONS_PER_STEP = 200
RETRY_SECONDS = 1.0


class StreamHistory:
    """Tracks the logs of one policy, and implements `History` for them."""

    def __init__(self, storage: LogStorage, delete_log: Callable[[str], object]) -> None:
        self.policy = LogPolicy()
        # Called with a message that has no offset, if it directly follows the committed records of its log.
        self.on_unrecorded: Callable[[Message], None] = lambda message: None
        self.evicted_messages = 0
        self.evicted_streams = 0
        self.unrecorded_messages = 0
        self._storage = storage
        self._delete_log = delete_log
        self._warnings = LogLimiter(logger)
        self._record_overhead = 0 if storage.is_durable else RECORD_OVERHEAD_BYTES
        self._log_bytes = LOG_ROW_BYTES if storage.is_durable else LOG_OVERHEAD_BYTES
        self._record_bytes = 0  # the sum of `Log.history_bytes`
        # The logs with records, by the bit length of their size. This finds a large one in constant time.
        self._by_size: list[OrderedDict[Log, None]] = [OrderedDict() for _ in range(64)]
        self._idle: OrderedDict[Log, None] = OrderedDict()  # least recently used first
        self._wanted_bytes = 0  # what `evict` has asked for and not got yet
        self._is_evicting = False
        # The disk is measured only now and then. These are its figure after the latest eviction, and the
        # bytes that were evicted since the figure before.
        self._measured_bytes = 0
        self._unmeasured_bytes = 0

    @property
    def history_bytes(self) -> int:
        """The bytes that eviction can free: in the store if there is one, and otherwise in memory."""
        return self._record_bytes + len(self._idle) * self._log_bytes

    def update(self, log: Log, is_used: bool = False) -> None:
        """Note a change to the records or readers of *log*, or its deletion."""
        size = log.size + (log.newest + 1 - log.oldest) * self._record_overhead
        previous = log.history_bytes
        log.history_bytes = size
        self._record_bytes += size - previous
        if size.bit_length() != previous.bit_length():
            self._by_size[previous.bit_length()].pop(log, None)
            if size:
                self._by_size[size.bit_length()][log] = None
        if log.readers or log.deleted or not log.is_on_demand or not log.fits_one_trim:
            self._idle.pop(log, None)
        elif is_used or log not in self._idle:
            self._idle[log] = None
            self._idle.move_to_end(log)
        self._start_if_due()

    # ---- recording

    def skip(self, log: Log | None, message: Message) -> None:
        """Leave a gap in *log* for a message that cannot be recorded."""
        self.unrecorded_messages += 1
        cause = self._storage.journal.failure or "memory or the disk is full"
        text = "delivered a message on %s without recording it, so its stream starts over: %s"
        self._warnings.log(logging.WARNING, "unrecorded", None, text, quote(message.topic_name), cause)
        if log is not None and not log.deleted:
            if log.staged_newest == log.newest:
                self.on_unrecorded(message)
            log.skip()

    # ---- too many streams

    @property
    def oldest_idle(self) -> Log | None:
        return next(iter(self._idle), None)

    def exceeded_limit(self, new_logs: int) -> str:
        """Return the setting that *new_logs* more streams would exceed, or an empty string."""
        policy = self.policy
        if 0 < policy.maximum_logs < policy.count + new_logs:
            return f"streams.maximum_streams = {policy.maximum_logs}"
        memory = self._storage.budget.maximum
        if policy.overhead_bytes > memory // EMPTY_LOGS_BUDGET_DIVISOR:
            return f"capacity.maximum_bytes = {memory}"
        return ""

    def make_room(self) -> None:
        """Delete idle streams until one more fits. If too few are idle, it may exceed the limit."""
        for _ in range(EVICTIONS_PER_STEP):
            log = self.oldest_idle
            limit = self.exceeded_limit(1)
            if log is None or not limit:
                return
            self._delete(log, limit)

    def _delete(self, log: Log, limit: str) -> None:
        records = log.newest + 1 - log.oldest
        self._delete_log(log.name)
        self.report_deletion(log, records, limit)

    def report_deletion(self, log: Log, records: int, limit: str) -> None:
        self.evicted_streams += 1
        self.evicted_messages += records
        text = "evicted the idle stream %s to make room (%s)"
        self._warnings.log(logging.WARNING, "stream", None, text, quote(log.name), limit)

    # ---- too many bytes

    def evict(self, size: int) -> None:
        """See `History`. A request during an eviction is ignored: its figures are about to change."""
        if self._is_evicting:
            return
        if self._storage.is_durable and self._storage.journal.disk.used_bytes == self._measured_bytes:
            size -= self._unmeasured_bytes
        else:
            self._unmeasured_bytes = 0
        if size > 0:
            self._wanted_bytes = size
            self._start_if_due()

    @property
    def _excess_bytes(self) -> int:
        limit = self.policy.maximum_total_bytes
        return self.policy.size - limit if limit else 0

    def _start_if_due(self) -> None:
        if not self._is_evicting and (self._wanted_bytes or (self._excess_bytes > 0 and self._record_bytes)):
            self._is_evicting = True
            self._storage.spawn(self._evict_until_enough())

    async def _evict_until_enough(self) -> None:
        try:
            for number in count(1):
                await self._storage.pace_trims()
                if not await self._evict_once():
                    break
                if number % EVICTIONS_PER_STEP == 0:
                    await sleep(0)
            await self._storage.wait_for_commit()  # until then, the disk looks as full as before
        except StoreUnavailable:
            await sleep(RETRY_SECONDS)
        finally:
            self._wanted_bytes = 0
            self._measured_bytes = self._storage.journal.disk.used_bytes
            self._is_evicting = False
        self._start_if_due()

    async def _evict_once(self) -> bool:
        """Cut the largest stream, or else delete an idle one. Return False if there is nothing to do."""
        excess = self._excess_bytes
        if excess <= 0 and self._wanted_bytes <= 0:
            return False
        if excess > 0:
            limit = f"streams.maximum_total_bytes = {self.policy.maximum_total_bytes}"
        elif self._storage.is_durable:
            limit = "the disk of store.path is filling up"
        else:
            limit = f"capacity.maximum_bytes = {self._storage.budget.maximum}"
        if self._record_bytes:
            log = self._large_log()
            wanted = self._wanted_bytes * log.size // log.history_bytes
            await self._cut(log, max(excess, wanted, log.size // MIN_EVICTED_DIVISOR, 1), limit)
        elif self._wanted_bytes > 0 and (idle := self.oldest_idle):
            self._delete(idle, limit)
            self._count_freed(self._log_bytes)
        else:
            return False
        return True

    def _large_log(self) -> Log:
        """Return a stream with at least half the size of the largest. One must have records."""
        return next(iter(next(filter(None, reversed(self._by_size)))))

    async def cut_largest(self, size: int, limit: str) -> tuple[Log, int] | None:
        """Evict about *size* bytes from a large stream. Return it and the bytes, or None if all are empty."""
        if not self._record_bytes:
            return None
        log = self._large_log()
        return log, await self._cut(log, max(size, log.size // MIN_EVICTED_DIVISOR), limit)

    def _count_freed(self, size: int) -> None:
        if self._wanted_bytes > 0:
            self._wanted_bytes -= size
            self._unmeasured_bytes += size

    async def _cut(self, log: Log, size: int, limit: str) -> int:
        records, size = await log.evict(size)
        if not records:
            await sleep(0)  # its readers are about to take them
            return 0
        self._count_freed(size + records * self._record_overhead)
        self.evicted_messages += records
        text = "evicted %d old messages from the stream %s to make room (%s)"
        self._warnings.log(logging.WARNING, "messages", None, text, records, quote(log.name), limit)
        return size
