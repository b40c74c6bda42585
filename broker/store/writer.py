"""The thread that owns the store while the broker runs."""

from __future__ import annotations

import asyncio
import concurrent.futures
import logging
import queue
import threading
from collections.abc import Callable
from functools import partial
from typing import TypeVar

from broker.errors import StoreError
from broker.store.base import Batch, DurableStore

log = logging.getLogger("broker.store")

T = TypeVar("T")


class WriterThread(threading.Thread):
    """Commits batches and runs queries, one at a time. Results arrive in the event loop's thread."""

    def __init__(
        self,
        store: DurableStore,
        loop: asyncio.AbstractEventLoop,
        on_written: Callable[[Batch, StoreError | None], None],
    ) -> None:
        super().__init__(name="pybroker-store", daemon=True)
        self._store = store
        self._loop = loop
        self._on_written = on_written
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._working = threading.Lock()  # of the latest job; held until that job is done
        self._idle = asyncio.Event()
        self._idle.set()

    def submit(self, batch: Batch) -> None:
        """Commit *batch*. The previous batch must have been reported."""
        self._idle.clear()
        self._jobs.put(partial(self._write, batch, self._begin_job()))

    def query(self, read: Callable[[DurableStore], T]) -> asyncio.Future[T]:
        """Return a future for `read(store)`."""
        result: concurrent.futures.Future[T] = concurrent.futures.Future()
        self._jobs.put(partial(self._read, read, result, self._begin_job()))
        return asyncio.wrap_future(result)

    def let_work(self, seconds: float) -> None:
        """Release the GIL until all jobs are done, for *seconds* at most."""
        if self._working.acquire(timeout=seconds):
            self._working.release()

    async def idle(self) -> None:
        """Wait until the last batch has been reported."""
        await self._idle.wait()

    async def close(self) -> None:
        """Close the store and end the thread."""
        self._jobs.put(None)
        await asyncio.to_thread(self.join)

    def _begin_job(self) -> threading.Lock:
        self._working = threading.Lock()
        self._working.acquire()
        return self._working

    def _report(self, batch: Batch, failure: StoreError | None) -> None:
        self._idle.set()
        self._on_written(batch, failure)

    # ---- in the thread

    def run(self) -> None:
        while (job := self._next_job()) is not None:
            job()
            del job  # free the batch before waiting for the next one
        try:
            self._store.close()
        except StoreError as error:
            log.error("%s", error)

    def _next_job(self) -> Callable[[], None] | None:
        """Wait for a job, and let the store do its upkeep meanwhile."""
        is_idle = False
        while True:
            try:
                return self._jobs.get(timeout=self._store.maintain(is_idle))
            except queue.Empty:
                is_idle = True

    def _write(self, batch: Batch, working: threading.Lock) -> None:
        failure = None
        try:
            self._store.write(batch)
        except Exception as error:
            failure = self._as_store_error(error)
        working.release()
        self._loop.call_soon_threadsafe(self._report, batch, failure)

    def _read(
        self, read: Callable[[DurableStore], T], result: concurrent.futures.Future[T], working: threading.Lock
    ) -> None:
        if result.set_running_or_notify_cancel():
            try:
                result.set_result(read(self._store))
            except Exception as error:
                result.set_exception(self._as_store_error(error))
        working.release()

    def _as_store_error(self, error: Exception) -> StoreError:
        if isinstance(error, StoreError):
            return error
        log.error("unexpected error in the store", exc_info=error)
        return StoreError(f"{self._store.path}: {error}")
