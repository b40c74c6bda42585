"""Limits concurrent work so that it still gets finished under overload."""

from __future__ import annotations

import asyncio
from collections import deque
from itertools import cycle

OLDEST_EVERY = 4


class NewestFirstSlots:
    """A semaphore that usually admits its newest waiter.

    In a long queue, the oldest clients are about to give up. Serving them first would finish nobody's work.
    Every fourth turn is theirs, so that a client that came just before a storm does not wait for all of it.
    """

    def __init__(self, count: int) -> None:
        self._free = count
        self._waiters: deque[asyncio.Future[None]] = deque()
        self._turns = cycle(range(OLDEST_EVERY))

    @property
    def waiting(self) -> int:
        return len(self._waiters)

    async def __aenter__(self) -> None:
        if self._free:
            self._free -= 1
            return
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        try:
            await waiter
        except asyncio.CancelledError:
            if not waiter.cancelled():  # it had been given a slot
                self._release()
            raise

    async def __aexit__(self, *exception: object) -> None:
        self._release()

    def _release(self) -> None:
        while self._waiters:
            waiter = self._waiters.pop() if next(self._turns) else self._waiters.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return
        self._free += 1
