"""Limits the claims under way to what the node and NATS can finish quickly.

Everything else that a node does waits behind these claims, including the renewal of its lease and the answer
to a health check. A fixed number would keep those waiting longer the less CPU time there is.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from broker.slots import Slots, mostly_newest
from broker.timing import monotonic

MIN_CLAIMS = 4
MAX_CLAIMS = 128
SLOW_SECONDS = 0.5


class Pace:
    """Each slow claim takes a slot away, and each quick one brings one back."""

    def __init__(self) -> None:
        self._slots = Slots(MAX_CLAIMS, mostly_newest())
        self._count = MAX_CLAIMS

    @property
    def waiting(self) -> int:
        return self._slots.waiting

    @asynccontextmanager
    async def slot(self) -> AsyncIterator[None]:
        await self._slots.acquire()
        started_at = monotonic()
        try:
            yield
        finally:
            is_slow = monotonic() - started_at > SLOW_SECONDS
            count = max(MIN_CLAIMS, self._count - 1) if is_slow else min(MAX_CLAIMS, self._count + 1)
            for _ in range(1 + count - self._count):
                self._slots.release()
            self._count = count
