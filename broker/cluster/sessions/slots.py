"""Limits concurrent work so that it still gets finished under overload."""

from __future__ import annotations

import asyncio


class NewestFirstSlots:
    """A semaphore that admits its newest waiter first.

    In a long queue, the oldest clients are about to give up. Serving them first would finish nobody's work.
    """

    def __init__(self, count: int) -> None:
        self._free = count
        self._waiters: list[asyncio.Future[None]] = []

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
            waiter = self._waiters.pop()
            if not waiter.done():
                waiter.set_result(None)
                return
        self._free += 1
