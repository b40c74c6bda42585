"""Threads for the parts of a login that would block the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from broker.slots import Slots

T = TypeVar("T")


class Workers:
    """A bounded pool that starts on first use. The loop's default pool stays free for the store and hooks."""

    def __init__(self, name: str, threads: int, prepare: Callable[[], object] | None = None) -> None:
        """Each thread calls *prepare* first."""
        self._prepare = prepare
        self._name = name
        self._threads = threads
        self._slots = Slots(threads)
        self._pool: ThreadPoolExecutor | None = None

    async def run(self, function: Callable[[], T]) -> T:
        """Return the result of *function*. Once it has started, it finishes even if this is cancelled."""
        slots = self._slots
        await slots.acquire()
        try:
            if self._pool is None:
                self._pool = ThreadPoolExecutor(self._threads, self._name, self._prepare)
            running = asyncio.get_running_loop().run_in_executor(self._pool, function)
        except BaseException:
            slots.release()
            raise

        def finish(future: asyncio.Future[T]) -> None:
            slots.release()
            if not future.cancelled():
                future.exception()  # the caller may have given up, and asyncio would log it

        running.add_done_callback(finish)
        return await asyncio.shield(running)

    def stop(self) -> None:
        """Let the threads end once they are idle."""
        self._slots = Slots(self._threads)  # the next start may use another event loop
        if self._pool is not None:
            self._pool.shutdown(wait=False)
            self._pool = None
