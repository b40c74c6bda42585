"""Locks that serialize connecting and disconnecting for each client ID.

Hooks can suspend a handler between looking up a session and attaching to it. The lock keeps other
connections with the same client ID out during that time.
"""

from __future__ import annotations

import asyncio
from collections import deque


class ClientIdLocks:
    """One lock per client ID. A lock uses memory only while it is held."""

    def __init__(self) -> None:
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}  # has a key for each held lock

    def is_free(self, client_id: str) -> bool:
        """Return True if the lock is not held. Code that never suspends can then go ahead without it."""
        return client_id not in self._waiting

    def lock(self, client_id: str, *, first: bool = False) -> ClientIdLock:
        """Return the lock for use with `async with`. Waiters get it in order of arrival, unless *first*."""
        return ClientIdLock(self._waiting, client_id, first)


class ClientIdLock:
    """The lock of one client ID. Acquiring a free lock is cheap and does not suspend."""

    __slots__ = ("_client_id", "_first", "_waiting")

    def __init__(self, waiting: dict[str, deque[asyncio.Future[None]]], client_id: str, first: bool) -> None:
        self._waiting = waiting
        self._first = first
        self._client_id = client_id

    async def __aenter__(self) -> None:
        waiters = self._waiting.get(self._client_id)
        if waiters is None:
            self._waiting[self._client_id] = deque()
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
        waiters = self._waiting[self._client_id]
        while waiters:
            waiter = waiters.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return
        del self._waiting[self._client_id]
