"""A semaphore that keeps finishing work under overload.

In a long line that is served in order, each client reaches the front just as it gives up, and nobody gets in.
So a `Slots` serves its newest waiter first whenever its `Order` says so.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from itertools import cycle

OVERLOAD_SECONDS = 1.0
OLDEST_EVERY = 4

# Takes the seconds for which the oldest waiter has waited. Returns True to serve the newest instead.
Order = Callable[[float], bool]


def newest_when_overloaded(waited_seconds: float) -> bool:
    """Serve waiters in order until the oldest has waited for a second."""
    return waited_seconds > OVERLOAD_SECONDS


def mostly_newest() -> Order:
    """Return an order that gives only every fourth turn to the oldest waiter.

    Those turns spare a client that came just before a storm from waiting for all of it.
    """
    turns = cycle(range(OLDEST_EVERY))
    return lambda waited_seconds: next(turns) != 0


class Slots:
    """Admits *count* holders at a time. Use `async with`, or `acquire` and `release`."""

    def __init__(self, count: int, order: Order = newest_when_overloaded) -> None:
        self._free = count
        self._order = order
        self._waiters: OrderedDict[asyncio.Future[None], float] = OrderedDict()  # with their arrival times

    @property
    def waiting(self) -> int:
        return len(self._waiters)

    async def __aenter__(self) -> None:
        await self.acquire()

    async def __aexit__(self, *exception: object) -> None:
        self.release()

    async def acquire(self) -> None:
        if self._free:
            self._free -= 1
            return
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[None] = loop.create_future()
        self._waiters[waiter] = loop.time()
        try:
            await waiter
        except asyncio.CancelledError:
            self._waiters.pop(waiter, None)
            if not waiter.cancelled():  # it had just been given the slot
                self.release()
            raise

    def release(self) -> None:
        while self._waiters:
            oldest, arrived_at = next(iter(self._waiters.items()))
            serves_newest = self._order(oldest.get_loop().time() - arrived_at)
            waiter, _ = self._waiters.popitem(last=serves_newest)
            if not waiter.done():
                waiter.set_result(None)
                return
        self._free += 1
