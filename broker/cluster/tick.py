"""Makes the batches of a busy node larger, by closing them at multiples of `cluster.batch_interval`.

Each record of the log costs every node about as much as a message of its own. The multiples are taken on the
wall clock, so that the records of all nodes arrive together and share their wake-ups. Skew costs only CPU
time.

Pacing begins when entries arrive while a batch is under way. It ends when the node has been quiet for an
interval, or when waiting gains nothing because the publishers are waiting for acknowledgements.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf

from broker.runtime.futures import resolve
from broker.runtime.timing import monotonic

MAX_FRUITLESS_WAITS = 4  # in a row; a wait is fruitless if no entry comes in its second half
MIN_REST_SECONDS = 0.25  # without pacing; this doubles while waiting stays fruitless
MAX_REST_SECONDS = 4.0


class Tick:
    def __init__(self, interval: float, wall: Callable[[], float]) -> None:
        self._interval = interval
        self._wall = wall
        self._paces_until = -inf
        self._rests_until = -inf
        self._rest_seconds = MIN_REST_SECONDS
        self._fruitless_waits = 0
        self._waker: asyncio.Future[None] | None = None
        self.added_at = -inf  # the time of the latest entry

    def note_sent(self, has_more: bool) -> None:
        """Note the end of a batch, and whether entries have arrived meanwhile."""
        now = monotonic()
        if (has_more or now < self._paces_until) and now >= self._rests_until and self._interval:
            self._paces_until = now + self._interval

    def interrupt(self) -> None:
        """End the current wait, if any."""
        resolve(self._waker)

    async def wait(self) -> None:
        """Wait for the next tick, if the node is pacing."""
        started_at = monotonic()
        if started_at >= self._paces_until:
            return
        seconds = self._interval - self._wall() % self._interval
        loop = asyncio.get_running_loop()
        waker = self._waker = loop.create_future()
        timer = loop.call_later(seconds, resolve, waker, True)
        try:
            is_complete = await waker
        finally:
            timer.cancel()
        self._paces_until = inf
        if not is_complete:
            return
        if self.added_at > started_at + seconds / 2:
            self._fruitless_waits = 0
            self._rest_seconds = max(MIN_REST_SECONDS, self._rest_seconds * 0.9)
            return
        self._fruitless_waits += 1
        if self._fruitless_waits == MAX_FRUITLESS_WAITS:
            self._fruitless_waits = 0
            self._paces_until = -inf
            self._rests_until = monotonic() + self._rest_seconds
            self._rest_seconds = min(MAX_REST_SECONDS, 2 * self._rest_seconds)
