"""A semaphore for logins that keeps making progress under overload."""

from __future__ import annotations

import asyncio
from collections import OrderedDict

OVERLOAD_SECONDS = 1.0


class Slots:
    """Serves waiters in order, or the newest first once the oldest has waited for a second.

    In a long line, each client would reach the front just as it gives up, and nobody would get in.
    """

    def __init__(self, count: int) -> None:
        self._free = count
        self._waiters: OrderedDict[asyncio.Future[None], float] = OrderedDict()  # with their arrival times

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
            is_overloaded = oldest.get_loop().time() - arrived_at > OVERLOAD_SECONDS
            waiter, _ = self._waiters.popitem(last=is_overloaded)
            if not waiter.done():
                waiter.set_result(None)
                return
        self._free += 1
