"""Threads for the parts of a login that would block the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

T = TypeVar("T")


class Workers:
    """A bounded pool that starts on first use. The loop's default pool stays free for the store and hooks."""

    def __init__(self, name: str, threads: int) -> None:
        self._name = name
        self._threads = threads
        self._pool: ThreadPoolExecutor | None = None

    def run(self, function: Callable[[bytes], T], data: bytes) -> asyncio.Future[T]:
        if self._pool is None:
            self._pool = ThreadPoolExecutor(self._threads, self._name)
        return asyncio.get_running_loop().run_in_executor(self._pool, function, data)

    def stop(self) -> None:
        """Let the threads end once they are idle."""
        if self._pool is not None:
            self._pool.shutdown(wait=False)
            self._pool = None
