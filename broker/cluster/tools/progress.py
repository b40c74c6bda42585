"""Tells the operator how far a long command has come."""

from __future__ import annotations

from collections.abc import Callable

from broker.runtime.timing import monotonic

REPORT_SECONDS = 2.0


class Progress:
    """Passes lines of text to *say*: one when a step begins, and one every few seconds while it advances."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self.say = say
        self._step = ""
        self._total = 0
        self._done = 0
        self._reported_at = 0.0

    def begin(self, step: str, total: int = 0) -> None:
        """Pass the *total* of all amounts if it is known. Otherwise the amounts are shown as bytes."""
        self._step = step
        self._total = total
        self._done = 0
        self._reported_at = monotonic()
        self.say(step)

    def advance(self, amount: int) -> None:
        self._done += amount
        if monotonic() - self._reported_at >= REPORT_SECONDS:
            self._reported_at = monotonic()
            if self._total:
                self.say(f"{self._step}: {min(100, 100 * self._done // self._total)} %")
            else:
                self.say(f"{self._step}: {format_size(self._done)}")


def format_size(size: float) -> str:
    for unit in ("bytes", "KiB", "MiB"):
        if size < 1024:
            return f"{size:.0f} {unit}" if unit == "bytes" else f"{size:.1f} {unit}"
        size /= 1024
    return f"{size:.1f} GiB"
