"""The clock and the sleeps of the broker, out of reach of the patches that tests apply.

A broker in a user's test shares the modules `time` and `asyncio` with that test. With a frozen
`time.monotonic` its timers would never fire, and with a mock for `asyncio.sleep` its loops would spin.
"""

from __future__ import annotations

import sys
from asyncio.tasks import sleep  # a patch of "asyncio.sleep" replaces only the name in the package
from collections.abc import Callable
from functools import partial
from importlib.machinery import BuiltinImporter, ModuleSpec

__all__ = ["RisingMicroseconds", "elapsed", "monotonic", "sleep", "sleep_blocking", "thread_time"]

# A second instance of the module has functions of its own. Holding on to those of the first would not do:
# freezegun replaces them in every module, and may have done so before this one is imported.
_time = BuiltinImporter.create_module(ModuleSpec("time", BuiltinImporter))  # type: ignore[arg-type]
assert _time is not None
BuiltinImporter.exec_module(_time)

monotonic: Callable[[], float] = _time.monotonic
sleep_blocking: Callable[[float], None] = _time.sleep
thread_time: Callable[[], float] = getattr(_time, "thread_time", _time.process_time)


def _make_elapsed() -> Callable[[], float]:
    # `monotonic` stops during a suspension on Linux and macOS, but not on Windows.
    clock_id = getattr(_time, "CLOCK_MONOTONIC" if sys.platform == "darwin" else "CLOCK_BOOTTIME", None)
    if _time is None or clock_id is None:
        return monotonic
    read: Callable[[], float] = partial(_time.clock_gettime, clock_id)
    lead = read() - monotonic()
    return read if abs(lead) < 0.1 else lambda: read() - lead


# Like `monotonic`, which it equals at first, but it also counts the time for which the machine is suspended.
# Use it for expiries, delays and leases, and `monotonic` to time the broker's own work.
elapsed = _make_elapsed()


class RisingMicroseconds:
    """Turns the readings of a clock into microseconds that differ, even if the clock has not moved."""

    def __init__(self) -> None:
        self._latest = 0

    def next_after(self, seconds: float) -> int:
        self._latest = max(round(seconds * 1e6), self._latest + 1)
        return self._latest
