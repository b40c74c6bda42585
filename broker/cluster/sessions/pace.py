"""Limits the claims under way to what the node and NATS can finish quickly.

Everything else that a node does waits behind these claims, including the renewal of its lease and the answer
to a health check. A fixed number would keep those waiting longer the less CPU time there is.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from math import inf

from broker.runtime.slots import Slots, mostly_newest
from broker.runtime.timing import monotonic

MIN_CLAIMS = 16
MAX_CLAIMS = 128
SLOW_SECONDS = 2.0
STALE_SECONDS = 10.0  # a client that has waited this long may well have given up


class Pace:
    """Each slow claim takes a slot away, and each quick one brings one back."""

    def __init__(self) -> None:
        serves_newest = mostly_newest()
        self._slots = Slots(MAX_CLAIMS, lambda seconds: seconds > STALE_SECONDS or serves_newest(seconds))
        self._waiting_since: dict[str, float] = {}  # by ClientID
        self._count = MAX_CLAIMS

    @property
    def waiting(self) -> int:
        return self._slots.waiting

    @property
    def is_overloaded(self) -> bool:
        """True if the oldest waiting client is stale."""
        return monotonic() - next(iter(self._waiting_since.values()), inf) > STALE_SECONDS

    def stale(self) -> list[str]:
        """Return the ClientIDs that have waited so long that they are served last."""
        deadline = monotonic() - STALE_SECONDS
        return [client_id for client_id, since in self._waiting_since.items() if since < deadline]

    @asynccontextmanager
    async def slot(self, client_id: str) -> AsyncIterator[None]:
        self._waiting_since[client_id] = monotonic()
        try:
            await self._slots.acquire()
        finally:
            del self._waiting_since[client_id]
        started_at = monotonic()
        try:
            yield
        finally:
            is_slow = monotonic() - started_at > SLOW_SECONDS
            count = max(MIN_CLAIMS, self._count - 1) if is_slow else min(MAX_CLAIMS, self._count + 1)
            for _ in range(1 + count - self._count):
                self._slots.release()
            self._count = count
