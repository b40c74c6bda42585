"""Appends between staging and commit."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable

from broker.packet.message import Message
from broker.queues.storage.history import StreamHistory
from broker.queues.storage.log import Log
from broker.queues.storage.storage import LogStorage
from broker.runtime.extension import replaceable
from broker.runtime.futures import fail, resolve
from broker.store.chunks import encode_record

logger = logging.getLogger("broker.store")


class PendingBatch:
    """The appends of one journal batch, and their common outcome."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.appends: list[Append] = []
        self.heads: dict[Log, int] = {}  # the last offset of each log in this batch
        self.failure: Exception | None = None
        self._futures: list[asyncio.Future[None]] = []
        self._shared_future: asyncio.Future[None] | None = None
        self._end: asyncio.Future[None] | None = None

    def new_future(self) -> asyncio.Future[None]:
        future = asyncio.get_running_loop().create_future()
        self._futures.append(future)
        if self.failure is not None:
            self.finish(self.failure)
        return future

    def shared_future(self) -> asyncio.Future[None]:
        if self._shared_future is None or self._shared_future.cancelled():
            self._shared_future = self.new_future()
        return self._shared_future

    def end(self) -> asyncio.Future[None]:
        """Return a shared future that succeeds whether the batch commits or fails."""
        if self._end is None or self._end.cancelled():
            self._end = asyncio.get_running_loop().create_future()
        return self._end

    def finish(self, failure: Exception | None) -> None:
        self.failure = failure
        resolve(self._end)
        for future in self._futures:
            if failure is None:
                resolve(future)
            else:
                fail(future, failure)
        self._futures.clear()


class Append:
    """One message appended to one or more logs. Show `offsets` to a client only after the commit."""

    __slots__ = ("is_history", "logs", "message", "offsets", "on_commit", "on_unrecorded", "owned", "pending")

    def __init__(
        self, logs: list[Log], message: Message, owned: bool, on_commit: Callable[[Append], object] | None
    ) -> None:
        self.logs = logs
        self.offsets: list[int] = []  # one for each log
        self.message = message
        self.owned = owned
        self.on_commit = on_commit
        self.pending: PendingBatch | None = None  # None once committed
        # Only streams take the message, so it must be delivered even if the commit fails. `logs` and
        # `offsets` are then emptied, and `on_unrecorded` is called.
        self.is_history = False
        self.on_unrecorded: Callable[[], object] | None = None

    @property
    def batch(self) -> int:
        """The journal batch to wait for, or 0 if committed.

        Add the journal waiter before yielding to the event loop. A later waiter could miss the failure
        and see the journal's retry succeed without this append. `future` and `wait` are safe at any time.
        """
        return 0 if self.pending is None else self.pending.number

    @property
    @replaceable
    def future(self) -> asyncio.Future[None] | None:
        """The outcome, shared by all appends of the batch, or None if committed."""
        return None if self.pending is None else self.pending.shared_future()

    @replaceable
    async def wait(self) -> None:
        """Wait for the commit. Raise StoreUnavailable if it fails, even if an owned append is retried."""
        if self.pending is not None:
            await self.pending.new_future()


class Appender:
    """Stages appends and commits them or rolls them back, as the journal's `Participant`."""

    def __init__(
        self, storage: LogStorage, history: StreamHistory, delete_log: Callable[[str], object]
    ) -> None:
        self._storage = storage
        self._history = history
        self._delete_log = delete_log
        self._batches: deque[PendingBatch] = deque()  # at most two: one being written and one open

    def encode(self, logs: list[Log], message: Message) -> tuple[int, bytes]:
        """Return the timestamp and stored form of *message* as the next record of *logs*."""
        timestamp_ms = self._storage.time.now_ms()
        for log in logs:
            if log.last_ms > timestamp_ms:  # store time follows small corrections of the system time
                timestamp_ms = log.last_ms
        return timestamp_ms, encode_record(message, timestamp_ms, self._storage.journal.clock_offset)

    def stage(self, append: Append, timestamp_ms: int, encoded: bytes) -> None:
        """Add the record to each log of *append*. Without a store, also commit it."""
        batch = self._open_batch() if self._storage.is_durable and append.logs else None
        for log in append.logs:
            offset = log.stage(append.message, timestamp_ms, encoded)
            append.offsets.append(offset)
            if batch is None:
                log.commit(offset)
            else:
                batch.heads[log] = offset
        if batch is None:
            _notify(append)
        else:
            append.pending = batch
            batch.appends.append(append)

    def stage_run(self, log: Log, messages: list[Message], timestamp_ms: int, encoded: list[bytes]) -> int:
        """Add several records to one log. Return the journal batch to wait for, or 0 without a store."""
        log.stage_run(messages, timestamp_ms, encoded)
        if not self._storage.is_durable:
            log.commit(log.staged_newest)
            return 0
        batch = self._open_batch()
        batch.heads[log] = log.staged_newest
        return batch.number

    def _open_batch(self) -> PendingBatch:
        number = self._storage.journal.open_batch
        if not self.has_changes_in(number):
            self._batches.append(PendingBatch(number))
        return self._batches[-1]

    def has_changes_in(self, open_batch: int) -> bool:
        return bool(self._batches) and self._batches[-1].number == open_batch

    def commit(self, number: int) -> None:
        while self._batches and self._batches[0].number <= number:
            batch = self._batches.popleft()
            for log, offset in batch.heads.items():
                log.commit(offset)
            for append in batch.appends:
                append.pending = None
                _notify(append)
            batch.finish(None)

    def roll_back(self, failure: Exception) -> None:
        batches, self._batches = self._batches, deque()
        logs = {log for batch in batches for log in batch.heads if not log.deleted}
        for log in logs:
            log.roll_back()
        for batch in batches:
            for append in batch.appends:
                self._recover(append)
            batch.appends.clear()
            batch.finish(failure)
        for log in logs:
            if log.is_provisional and not log.staged_newest:
                self._delete_log(log.name)

    def _recover(self, append: Append) -> None:
        """Unless the sender is refused, leave a gap in the stream, and repeat the rest if it is owned."""
        if not (append.is_history or append.owned) and append.message.qos:
            return
        for log in append.logs:
            if log.policy.is_history:
                self._history.skip(log, append.message)
        append.logs = [log for log in append.logs if not (log.deleted or log.policy.is_history)]
        append.offsets = []
        if append.on_unrecorded is not None:
            append.on_unrecorded()
        if append.owned and append.logs:
            self.stage(append, *self.encode(append.logs, append.message))


def _notify(append: Append) -> None:
    if append.on_commit is not None:
        try:
            append.on_commit(append)
        except Exception:
            logger.exception("unexpected error after appending to a log")
