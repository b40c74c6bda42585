"""Delays that end in real time, or earlier if a test moves the broker's clock past them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple


class Timer(NamedTuple):
    due: float
    handle: asyncio.TimerHandle
    callback: Callable[[], object]


class Timers:
    """Keeps at most one timer for each key."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.clock = clock
        self._timers: dict[object, Timer] = {}

    def __contains__(self, key: object) -> bool:
        return key in self._timers

    def start(self, key: object, seconds: float, callback: Callable[[], object]) -> None:
        self.cancel(key)
        handle = asyncio.get_running_loop().call_later(seconds, self._fire, key)
        self._timers[key] = Timer(self.clock() + seconds, handle, callback)

    def cancel(self, key: object) -> None:
        if timer := self._timers.pop(key, None):
            timer.handle.cancel()

    def hasten(self, key: object) -> None:
        """Let a timer fire in the next iteration of the event loop, if it exists."""
        if timer := self._timers.get(key):
            self.start(key, 0, timer.callback)

    def cancel_all(self) -> None:
        for key in tuple(self._timers):
            self.cancel(key)

    def remaining(self, key: object) -> float:
        return self._timers[key].due - self.clock() if key in self._timers else 0.0

    def deadlines(self) -> list[float]:
        return [timer.due for timer in self._timers.values()]

    def fire_due(self) -> None:
        now = self.clock()
        for key, timer in tuple(self._timers.items()):
            if timer.due <= now and self._timers.get(key) is timer:
                self._fire(key)

    def _fire(self, key: object) -> None:
        callback = self._timers[key].callback
        self.cancel(key)
        callback()
