"""The clock and the sleeps of the broker, out of reach of the patches that tests apply.

A broker in a user's test shares the modules `time` and `asyncio` with that test. With a frozen
`time.monotonic` its timers would never fire, and with a mock for `asyncio.sleep` its loops would spin.
"""

from __future__ import annotations

from asyncio.tasks import sleep  # a patch of "asyncio.sleep" replaces only the name in the package
from collections.abc import Callable
from importlib.machinery import BuiltinImporter, ModuleSpec

__all__ = ["monotonic", "sleep", "sleep_blocking", "thread_time"]

# A second instance of the module has functions of its own. Holding on to those of the first would not do:
# freezegun replaces them in every module, and may have done so before this one is imported.
_time = BuiltinImporter.create_module(ModuleSpec("time", BuiltinImporter))  # type: ignore[arg-type]
assert _time is not None
BuiltinImporter.exec_module(_time)

monotonic: Callable[[], float] = _time.monotonic
sleep_blocking: Callable[[float], None] = _time.sleep
thread_time: Callable[[], float] = getattr(_time, "thread_time", _time.process_time)
