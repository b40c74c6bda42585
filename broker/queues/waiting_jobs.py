"""Count and delete the jobs that wait for one queue, although all queues share the logs of `delays.py`.

A log has no holes, so deleting appends a *deletion mark* to it. The mark cancels the earlier jobs of one
queue in that log. Marks thus reach other nodes and backups together with the jobs, and are trimmed with them.

Each log has an index in memory, which is built by reading the log once. A job takes one pointer there.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import suppress
from itertools import repeat

from broker.errors import MqttError, StoreUnavailable
from broker.packet.message import Message
from broker.queues.messages import delayed, read_delayed, read_retry, retry_copy
from broker.queues.names import DELAYS, GROUP
from broker.queues.storage import Log, Logs, Record
from broker.runtime.timing import sleep

EVERY_CONSUMER = ""  # gets a delayed job, whereas a retry is for one consumer


def _deletion_mark(log_name: str, now: float) -> Message:
    """No client can publish to the mark's topic. A node of 0.5.0 sees a retry that every consumer skips."""
    return delayed(retry_copy(Message(DELAYS, b"", 1), GROUP, 0), now, [log_name])


class DelayIndex:
    """The queues and consumers for which the records of one log are waiting."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self.counts: dict[str, Counter[str]] = {}  # by queue, and then by consumer
        # Up to this offset, most jobs are deleted. The others move on early, so that the space is freed.
        self.clear_until = 0
        self._owners: deque[str] = deque()  # for each record: its queues, a space and its consumer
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
        self._end = offset

    def _add(self, record: Record) -> None:
        message, _, log_names = read_delayed(record.message)
        retry = read_retry(message)
        consumer = EVERY_CONSUMER if retry is None else retry.consumer
        self._owners.append(sys.intern(f"{','.join(log_names)} {consumer}"))
        self._end += 1
        if message.topic_name == DELAYS:
            self._apply_mark(log_names[0], record.offset)
        else:
            for name in log_names:
                self.counts.setdefault(name, Counter())[consumer] += 1

    def _apply_mark(self, log_name: str, offset: int) -> None:
        self._marks.pop(log_name, None)
        self._marks[log_name] = offset
        self.counts.pop(log_name, None)
        if 2 * sum(map(Counter.total, self.counts.values())) <= len(self._owners):
            self.clear_until = offset

    def forget_below(self, limit: int) -> None:
        """Stop counting the records below offset *limit*, which have left the log."""
        for offset in range(self._end - len(self._owners), min(limit, self._end)):
            names, _, consumer = self._owners.popleft().partition(" ")
            for name in self.without_deleted(offset, names.split(",") if names else []):
                counts = self.counts[name]
                counts[consumer] -= 1
                if not counts[consumer]:
                    del counts[consumer]
                if not counts:
                    del self.counts[name]
        # A mark is needed for as long as the records before it can be read again.
        while self._marks and next(iter(self._marks.values())) < min(limit, self._log.oldest):
            del self._marks[next(iter(self._marks))]


class WaitingJobs:
    """The delayed jobs and waiting retries of all queues. The counts are those of the last `update`."""

    def __init__(self, logs: Logs) -> None:
        self._logs = logs
        self._indexes: dict[Log, DelayIndex] = {}

    def index(self, log: Log) -> DelayIndex:
        if log not in self._indexes:
            self._indexes[log] = DelayIndex(log)
        return self._indexes[log]

    async def update(self) -> None:
        """Bring the counts up to date, and define the queues that so far have only waiting jobs."""
        for log in [each for each in self._indexes if each.deleted]:
            del self._indexes[log]
        for log in tuple(self._logs.under(DELAYS).values()):
            index = self.index(log)
            with suppress(MqttError):  # the log's mover reports a failing store
                await index.catch_up()
                unread = self._logs.clients.first_unread(log)
                index.forget_below(max(log.oldest, unread.offset if unread else 0))
                for name in [each for each in index.counts if each not in self._logs]:
                    await index.catch_up()  # another node may just have deleted the queue
                    if name in index.counts:
                        await self._logs.define(name)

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
