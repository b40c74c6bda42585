"""Count, limit and delete the jobs that wait for one queue, although queues share the logs of `delays.py`.

A log has no holes, so deleting appends a *deletion mark* to it. The mark cancels the earlier jobs of one
queue in that log. Marks thus reach other nodes and backups together with the jobs, and are trimmed with them.

Each log has an index in memory, which is built by reading the log once. A job takes about 50 bytes there.
Until the index has read a new job, a *reservation* counts that job towards the limits of its queues.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import repeat

from broker.errors import MqttError, QuotaExceeded, StoreUnavailable
from broker.packet.message import Message
from broker.queues.messages import delayed, format_due, read_delayed, read_retry, retry_copy
from broker.queues.names import DELAYS, GROUP
from broker.queues.storage import Log, Logs, Record
from broker.queues.storage.policy import check_fits
from broker.runtime.timing import sleep
from broker.store.chunks import encode_record

EVERY_CONSUMER = ""  # gets a delayed job, whereas a retry is for one consumer
RESERVATION_SECONDS = 10.0  # then the append has failed, or another node has moved the job on


def _deletion_mark(log_name: str, now: float) -> Message:
    """No client can publish to the mark's topic. A node of 0.5.0 sees a retry that every consumer skips."""
    return delayed(retry_copy(Message(DELAYS, b"", 1), GROUP, 0), now, [log_name])


def _stored_size(message: Message) -> int:
    return len(encode_record(message, 0, 0.0))


class Reservations:
    """The jobs that this node has appended and no index has read. Queues and due time identify a job."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()  # by queue
        self.sizes: Counter[str] = Counter()
        self._jobs: dict[tuple[str, ...], tuple[float, list[int]]] = {}  # the deadline and the sizes

    def add(self, due: float, log_names: Sequence[str], size: int, now: float) -> None:
        _, sizes = self._jobs.setdefault((format_due(due), *log_names), (now + RESERVATION_SECONDS, []))
        sizes.append(size)
        self._count(log_names, 1, size)

    def release(self, due: float, log_names: Sequence[str]) -> None:
        key = (format_due(due), *log_names)
        if key in self._jobs:
            _, sizes = self._jobs[key]
            self._count(log_names, -1, -sizes.pop())
            if not sizes:
                del self._jobs[key]

    def expire(self, now: float) -> None:
        for key in [key for key, (deadline, _) in self._jobs.items() if deadline <= now]:
            _, sizes = self._jobs.pop(key)
            self._count(key[1:], -len(sizes), -sum(sizes))

    def _count(self, log_names: Sequence[str], count: int, size: int) -> None:
        for name in log_names:
            self.counts[name] += count
            self.sizes[name] += size
            if not self.counts[name]:
                del self.counts[name], self.sizes[name]


class DelayIndex:
    """The queues and consumers for which the records of one log are waiting."""

    def __init__(self, log: Log, reservations: Reservations) -> None:
        self._log = log
        self._reservations = reservations
        self.counts: dict[str, Counter[str]] = {}  # by queue, and then by consumer
        self.sizes: Counter[str] = Counter()  # in bytes, by queue
        # Up to this offset, most jobs are deleted. The others move on early, so that the space is freed.
        self.clear_until = 0
        self._owners: deque[str] = deque()  # for each record: its queues, a space and its consumer
        self._record_sizes: deque[int] = deque()
        self._end = log.oldest  # the first offset that has not been read
        self._marks: dict[str, int] = {}  # the offset of each queue's latest mark, oldest first
        self._lock = asyncio.Lock()

    def without_deleted(self, offset: int, log_names: list[str]) -> list[str]:
        """Return the queues that still await the record at *offset*. A mark has none."""
        return [name for name in log_names if offset > self._marks.get(name, 0)]

    def may_hold(self, log_name: str) -> bool:
        return log_name in self.counts or self._end <= self._log.staged_newest

    async def catch_up(self) -> None:
        """Read the new records. Raise StoreUnavailable."""
        async with self._lock:
            while self._end <= (newest := self._log.newest):
                records = await self._log.read(self._end)
                self._skip_to(records[0].offset if records else newest + 1)
                for record in records:
                    self._add(record)
                if self._end <= newest:
                    await sleep(0)

    def _skip_to(self, offset: int) -> None:
        self.forget_below(self._log.oldest)
        if self._owners:
            self._owners.extend(repeat("", offset - self._end))
            self._record_sizes.extend(repeat(0, offset - self._end))
        self._end = offset

    def _add(self, record: Record) -> None:
        message, due, log_names = read_delayed(record.message)
        self._reservations.release(due, log_names)
        retry = read_retry(message)
        consumer = EVERY_CONSUMER if retry is None else retry.consumer
        self._owners.append(sys.intern(f"{','.join(log_names)} {consumer}"))
        self._record_sizes.append(record.size)
        self._end += 1
        if message.topic_name == DELAYS:
            self._apply_mark(log_names[0], record.offset)
        else:
            for name in log_names:
                self.counts.setdefault(name, Counter())[consumer] += 1
                self.sizes[name] += record.size

    def _apply_mark(self, log_name: str, offset: int) -> None:
        self._marks.pop(log_name, None)
        self._marks[log_name] = offset
        self.counts.pop(log_name, None)
        self.sizes.pop(log_name, None)
        if 2 * sum(map(Counter.total, self.counts.values())) <= len(self._owners):
            self.clear_until = offset

    def forget_below(self, limit: int) -> None:
        """Stop counting the records below offset *limit*, which have left the log."""
        for offset in range(self._end - len(self._owners), min(limit, self._end)):
            names, _, consumer = self._owners.popleft().partition(" ")
            size = self._record_sizes.popleft()
            for name in self.without_deleted(offset, names.split(",") if names else []):
                self.sizes[name] -= size
                counts = self.counts[name]
                counts[consumer] -= 1
                if not counts[consumer]:
                    del counts[consumer]
                if not counts:
                    del self.counts[name], self.sizes[name]
        # A mark is needed for as long as the records before it can be read again.
        while self._marks and next(iter(self._marks.values())) < min(limit, self._log.oldest):
            del self._marks[next(iter(self._marks))]


class WaitingJobs:
    """The delayed jobs and waiting retries of all queues. The counts are those of the last `update`."""

    def __init__(self, logs: Logs) -> None:
        self._logs = logs
        self._indexes: dict[Log, DelayIndex] = {}
        self.reservations = Reservations()

    def index(self, log: Log) -> DelayIndex:
        if log not in self._indexes:
            self._indexes[log] = DelayIndex(log, self.reservations)
        return self._indexes[log]

    async def update(self) -> None:
        """Bring the counts up to date, and define the queues that so far have only waiting jobs."""
        for log in [each for each in self._indexes if each.deleted]:
            del self._indexes[log]
        for log in tuple(self._logs.under(DELAYS).values()):
            index = self.index(log)
            with suppress(MqttError):  # the log's mover reports a failing store
                await index.catch_up()
                self._forget_moved(log)
                for name in [each for each in index.counts if each not in self._logs]:
                    await index.catch_up()  # another node may just have deleted the queue
                    if name in index.counts:
                        await self._logs.define(name)

    def _forget_moved(self, log: Log) -> None:
        unread = self._logs.clients.first_unread(log)
        self._indexes[log].forget_below(max(log.oldest, unread.offset if unread else 0))

    def reserve(self, record: Message) -> None:
        """Count a record that was just appended to one of the logs."""
        _, due, log_names = read_delayed(record)
        self.reservations.add(due, log_names, _stored_size(record), self._logs.time.now())

    def may_have(self, log_name: str) -> bool:
        """Return False if no job waits for the queue."""
        return log_name in self.reservations.counts or (
            bool(self._indexes) and any(self._counts_of(log_name))
        )

    def check_room(self, log_names: Sequence[str], message: Message, *, is_delayed: bool) -> None:
        """Raise QuotaExceeded if its waiting jobs leave a queue no room for *message*."""
        for name in filter(self.may_have, log_names):
            for holder in self._indexes:
                self._forget_moved(holder)
            count = self.count(name) + self.reservations.counts[name] + 1
            size = self.size(name) + self.reservations.sizes[name] + _stored_size(message)
            retention = self._logs.retention_for(name)
            try:
                if is_delayed or retention.reject:  # no `overflow` can drop a waiting job
                    check_fits(name, retention, count, size)
                if (log := self._logs.get(name)) is not None:
                    log.check_room(count, size)
            except QuotaExceeded as error:
                limit = retention.exceeded_limit(count, size)  # by the waiting jobs alone
                text = f"cannot append to {name!r:.100}: the queue is full ({limit})" if limit else error
                raise QuotaExceeded(
                    f"{text}; {count - 1} delayed jobs and retries are waiting",
                    reason_string="the queue is full",
                ) from None

    def size(self, log_name: str) -> int:
        return sum(each.sizes[log_name] for each in self._indexes.values())

    def _counts_of(self, log_name: str) -> Iterator[Counter[str]]:
        return (each.counts[log_name] for each in self._indexes.values() if log_name in each.counts)

    def count(self, log_name: str) -> int:
        return sum(counts.total() for counts in self._counts_of(log_name))

    def count_for(self, log_name: str, consumer: str) -> int:
        """Return how many of a queue's waiting jobs *consumer* will get."""
        return sum(counts[EVERY_CONSUMER] + counts[consumer] for counts in self._counts_of(log_name))

    def totals(self) -> dict[str, int]:
        """Return the count of each queue that has waiting jobs."""
        names = {name for index in self._indexes.values() for name in index.counts}
        return {name: self.count(name) for name in names}

    async def delete_queue(self, log_name: str) -> bool:
        """Delete a queue and its waiting jobs. Return False if it has neither. Raise StoreUnavailable."""
        await self.update()
        if log_name not in self._logs and not self.count(log_name):
            return False
        with suppress(StoreUnavailable):  # on a full disk, the marks fit once the queue is gone
            await self._append_marks(log_name)
        if log_name in self._logs:
            await self._logs.remove(log_name)
        await self._logs.refresh()
        await self._append_marks(log_name)  # for the jobs that a worker or a mover had in hand meanwhile
        return True

    async def _append_marks(self, log_name: str) -> None:
        holders = [log for log in self._logs.under(DELAYS).values() if self.index(log).may_hold(log_name)]
        if holders:
            mark = _deletion_mark(log_name, self._logs.time.now())
            await self._logs.append([log.name for log in holders], mark, owned=True).wait()
            for log in holders:
                await self.index(log).catch_up()
