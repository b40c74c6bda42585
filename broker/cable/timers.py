"""Coarse timers, so that the pings of many connections share few wake-ups."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

TICK_SECONDS = 0.02

Callback = Callable[[], None]


class Timers:
    """Calls each callback once, to within a tick. A callback has at most one timer, and must not raise."""

    def __init__(self) -> None:
        self._ticks: dict[Callback, int] = {}
        self._due: dict[int, tuple[asyncio.TimerHandle, set[Callback]]] = {}

    def start(self, seconds: float, callback: Callback) -> None:
        self.cancel(callback)
        loop = asyncio.get_running_loop()
        tick = round(loop.time() / TICK_SECONDS) + max(1, math.ceil(seconds / TICK_SECONDS))
        if tick not in self._due:
            self._due[tick] = (loop.call_at(tick * TICK_SECONDS, self._fire, tick), set())
        self._due[tick][1].add(callback)
        self._ticks[callback] = tick

    def cancel(self, callback: Callback) -> None:
        tick = self._ticks.pop(callback, None)
        if tick is not None:
            handle, callbacks = self._due[tick]
            callbacks.remove(callback)
            if not callbacks:
                handle.cancel()
                del self._due[tick]

    def _fire(self, tick: int) -> None:
        _, callbacks = self._due[tick]
        for callback in tuple(callbacks):
            if callback in callbacks:  # an earlier one may have cancelled it
                self.cancel(callback)
                callback()
        if callbacks:  # a coarse system clock fired this tick early, and a callback chose it again
            self._due[tick] = (
                asyncio.get_running_loop().call_later(TICK_SECONDS, self._fire, tick),
                callbacks,
            )
