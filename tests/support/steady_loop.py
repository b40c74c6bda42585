"""An event loop whose timers do not depend on the load of the machine.

The loop's clock counts the CPU time of its thread and the waits that the loop asks for. It leaves out the
time in which the thread could not run. For example, `asyncio.timeout(1)` still ends a hang after a second,
but does not fire because other processes had the cores for a second. The clock is never faster than real
time. A wait for another thread or process counts in full, so such a wait still needs a generous limit.
"""

import asyncio
import contextlib
import math
import selectors
import threading

from broker.runtime.timing import monotonic, thread_time


class _TimingSelector(selectors.DefaultSelector):
    def __init__(self):
        super().__init__()
        self.stops_at = math.inf
        self._now = monotonic()
        self._thread_id = None
        self._cpu_seconds = 0.0

    def time(self):
        if threading.get_ident() == self._thread_id:
            before = self._cpu_seconds
            self._cpu_seconds = thread_time()
            self._advance(self._cpu_seconds - before)
        return self._now

    def select(self, timeout=None):
        self.time()
        events = super().select(0)
        if not events and timeout != 0:
            began = monotonic()
            events = super().select(timeout)
            self._advance(min(monotonic() - began, timeout or math.inf))
        self._thread_id = threading.get_ident()
        self._cpu_seconds = thread_time()
        return events

    def _advance(self, seconds):
        self._now = min(self._now + seconds, self.stops_at)


class SteadyLoop(asyncio.SelectorEventLoop):
    def __init__(self):
        self._timing = _TimingSelector()
        super().__init__(self._timing)

    def time(self):
        return self._timing.time()

    @contextlib.contextmanager
    def time_limit(self, seconds):
        """Let at most *seconds* pass on the clock, however long the block takes in another thread.

        Whatever the block waits for must therefore happen without a later timer.
        """
        self.call_soon_threadsafe(self._stop_clock_after, seconds)
        try:
            yield
        finally:
            self.call_soon_threadsafe(self._stop_clock_after, math.inf)

    def _stop_clock_after(self, seconds):
        self._timing.stops_at = self.time() + seconds
