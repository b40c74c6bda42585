"""Sequential reading of a log: first its history, then new records as they are committed."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from broker.errors import StoreUnavailable
from broker.queues.storage.log import READ_RECORDS, Log
from broker.queues.storage.storage import memory_cost
from broker.runtime.timing import sleep
from broker.store.chunks import Record

logger = logging.getLogger("broker.store")

RETRY_SECONDS = 1.0


class Reader:
    """A position in a log. Replay and live delivery are the same operation, so no record falls between.

    A reader that keeps up needs no task or buffer: it takes slices of the log's tail. One that is
    behind the tail loads a page of records at a time in the background. Close it after use.
    """

    def __init__(self, log: Log, position: int, on_ready: Callable[[], object] | None = None) -> None:
        self.log = log
        self.position = max(1, position)  # the next offset to return
        self.on_ready = on_ready
        self.closed = False
        self.error: StoreUnavailable | None = None  # set while loading fails and is being retried
        self._dropped: tuple[int, int] | None = None
        self._page: list[Record] = []
        self._loading: asyncio.Task[None] | None = None
        self._ready: asyncio.Event | None = None
        log.readers += 1
        log.is_provisional = False
        log.mark_used()

    def take(self, limit: int) -> list[Record]:
        """Return up to *limit* consecutive records without waiting.

        If there are fewer, `on_ready` is called once when more may be available or the log is deleted.
        """
        log = self.log
        if self.closed or log.deleted or self._loading is not None or limit <= 0:
            return []
        if self.position < log.oldest:
            self._skip_to(log.oldest)
        records = log.read_tail(self.position, limit)
        if records is None:
            return self._take_from_page(limit)
        if self._page:
            self._set_page([])
        self.position += len(records)
        if len(records) < limit:
            log.watch(self._notify)
        return records

    def peek(self, limit: int) -> list[Record]:
        """Return up to *limit* of the records that `take` has in memory. Add to `position` to pass them."""
        log = self.log
        if self.closed or log.deleted or self._loading is not None or self.position < log.oldest:
            return []
        if not self._page:
            return log.read_tail(self.position, limit) or []
        index = self.position - self._page[0].offset
        return self._page[index : index + limit]

    async def read(self, limit: int = READ_RECORDS) -> list[Record]:
        """Wait for records. Return an empty list once the reader is closed or the log is deleted."""
        if self._ready is None:
            self._ready = asyncio.Event()
        while not (records := self.take(limit)) and not (self.closed or self.log.deleted):
            self._ready.clear()
            await self._ready.wait()
        return records

    def pop_dropped(self) -> tuple[int, int] | None:
        """Return the first and last offset skipped since the previous call because they no longer exist."""
        dropped, self._dropped = self._dropped, None
        return dropped

    def seek(self, offset: int) -> None:
        """Make *offset* the next one to return. Call `take` afterwards to receive `on_ready` again."""
        self._reset()
        self.position = max(1, offset)
        self._dropped = None

    def close(self) -> None:
        if self.closed:
            return
        self.closed = True
        self.on_ready = None
        self._reset()
        log = self.log
        log.readers -= 1
        log.mark_used()
        if log.retention.expiry and not log.readers and log.newest < log.oldest:
            log.save()  # expiry counts from now, also after a restart

    def _reset(self) -> None:
        self.log.unwatch(self._notify)
        self._set_page([])
        self.error = None
        if self._loading is not None:
            self._loading.cancel()
            self._loading = None
        if self._ready is not None:
            self._ready.set()

    def _notify(self) -> None:
        if self._ready is not None:
            self._ready.set()
        if self.on_ready is not None:
            self.on_ready()

    def _skip_to(self, offset: int) -> None:
        first = self.position if self._dropped is None else self._dropped[0]
        self._dropped = (first, offset - 1)
        self.position = offset

    def _set_page(self, records: list[Record]) -> None:
        budget = self.log.storage.budget
        budget.release(memory_cost(self._page))
        budget.reserve(memory_cost(records))
        self._page = records

    def _take_from_page(self, limit: int) -> list[Record]:
        index = self.position - self._page[0].offset if self._page else 0
        records = self._page[index : index + limit]
        self.position += len(records)
        if len(records) < limit:
            self._set_page([])
            self._loading = self.log.storage.spawn(self._load_page())
        return records

    async def _load_page(self) -> None:
        while True:
            try:
                records = await self.log.read_consecutive(self.position)
                break
            except StoreUnavailable as error:
                if self.error is None:
                    logger.error("cannot read %.100r at offset %d: %s", self.log.name, self.position, error)
                self.error = error
                await sleep(RETRY_SECONDS)
        first = records[0].offset if records else self.log.newest + 1
        if first > self.position:
            self._skip_to(first)
        self._set_page(records)
        self.error = None
        self._loading = None
        self._notify()
