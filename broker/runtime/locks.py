"""Locks by key, for sets of keys that are too large to keep a lock for each."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Hashable


class KeyedLocks:
    """One lock per key. A lock uses memory only while it is held."""

    def __init__(self) -> None:
        self._waiting: dict[Hashable, deque[asyncio.Future[None]]] = {}  # has a key for each held lock

    def is_free(self, key: Hashable) -> bool:
        """Return True if the lock is not held. Code that never suspends can then go ahead without it."""
        return key not in self._waiting

    def has_waiters(self, key: Hashable) -> bool:
        return any(not waiter.done() for waiter in self._waiting.get(key, ()))

    def lock(self, key: Hashable, *, first: bool = False) -> KeyedLock:
        """Return the lock for use with `async with`. Waiters get it in order of arrival, unless *first*."""
        return KeyedLock(self._waiting, key, first)


class KeyedLock:
    """The lock of one key. Acquiring a free lock is cheap and does not suspend."""

    __slots__ = ("_first", "_key", "_waiting")

    def __init__(
        self, waiting: dict[Hashable, deque[asyncio.Future[None]]], key: Hashable, first: bool
    ) -> None:
        self._waiting = waiting
        self._first = first
        self._key = key

    async def __aenter__(self) -> None:
        waiters = self._waiting.get(self._key)
        if waiters is None:
            self._waiting[self._key] = deque()
            return
        acquired = asyncio.get_running_loop().create_future()
        waiters.insert(0 if self._first else len(waiters), acquired)
        try:
            await acquired
        except BaseException:
            if acquired.done() and not acquired.cancelled():  # cancelled just after being handed the lock
                self._release()
            acquired.cancel()
            raise

    async def __aexit__(self, *error: object) -> None:
        self._release()

    def _release(self) -> None:
        waiters = self._waiting[self._key]
        while waiters:
            waiter = waiters.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return
        del self._waiting[self._key]
