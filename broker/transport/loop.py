"""The daemon's event loop on Linux: asyncio's own, with cheaper and fewer wake-ups for the epoll engine.

When messages arrive one at a time, waking up and running an iteration of the loop cost more than the message.
Two measures reduce this. Both apply only while the loop has nothing else to run:

- A *direct reader* is called from inside the selector, which then continues to wait.
- *Moderation* keeps wake-ups a minimum interval apart, as network cards do with interrupts. The messages that
  arrive in between share one wake-up, and one write to each subscriber.

An embedded broker runs on its host's loop and uses neither.
"""

from __future__ import annotations

import asyncio
import os
import select
import selectors
from collections.abc import Callable
from contextvars import Context, copy_context
from functools import partial
from time import monotonic, sleep
from typing import Any, Final, TypeVarTuple

from broker import system

TIMER_SLACK_SECONDS: Final = 50e-6  # by default, Linux extends every sleep by this much
MAX_WAIT_SECONDS: Final = 3600.0

Args = TypeVarTuple("Args")


def new_event_loop(wakeup_interval: float) -> asyncio.AbstractEventLoop:
    """Return a DaemonLoop, or the default loop on a system without epoll."""
    return DaemonLoop(wakeup_interval) if system.has_epoll() else asyncio.new_event_loop()


class DirectSelector(selectors.DefaultSelector):
    """Calls direct readers until the event loop has other work."""

    def __init__(self, wakeup_interval: float) -> None:
        super().__init__()
        self._epoll = select.epoll.fromfd(os.dup(self.fileno()))
        self.direct_readers: dict[int, Callable[[], None]] = {}
        self.wakeup_interval = wakeup_interval
        self.loop_has_work = False  # the timeout of the current `select` no longer holds
        self._sleep_until = 0.0

    def delay_next_wakeup(self) -> None:
        """Do not wait for input until `wakeup_interval` has passed. Callbacks and timers are not delayed."""
        self._sleep_until = monotonic() + self.wakeup_interval - TIMER_SLACK_SECONDS

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is None:
            timeout = MAX_WAIT_SECONDS
        elif timeout <= 0:
            return super().select(0)
        self.loop_has_work = False
        now = monotonic()
        deadline = now + timeout
        while now < deadline and not self.loop_has_work:
            if now < self._sleep_until < deadline:
                sleep(self._sleep_until - now)
                now = self._sleep_until
            ready = self._epoll.poll(deadline - now, 2)
            if len(ready) != 1 or (reader := self.direct_readers.get(ready[0][0])) is None:
                return super().select(0)
            try:
                reader()
            except (Exception, asyncio.CancelledError) as error:
                report = {"message": f"Exception in callback {reader!r}", "exception": error}
                asyncio.get_running_loop().call_exception_handler(report)
            now = monotonic()
        return []

    def close(self) -> None:
        self._epoll.close()
        super().close()


class DaemonLoop(asyncio.SelectorEventLoop):
    """Tells its selector when a direct reader schedules work. Threads and signals wake it by a socket."""

    def __init__(self, wakeup_interval: float) -> None:
        self.selector = DirectSelector(wakeup_interval)
        super().__init__(self.selector)

    def add_direct_reader(self, descriptor: int, callback: Callable[[], None]) -> None:
        """Like `add_reader`, but skip the iteration of the loop whenever it would run only *callback*."""
        reader = partial(copy_context().run, callback)
        self.add_reader(descriptor, reader)
        if not self.get_debug():  # in debug mode, the loop reports slow callbacks
            self.selector.direct_readers[descriptor] = reader

    def remove_reader(self, fd: Any) -> bool:
        self.selector.direct_readers.pop(fd, None)
        return super().remove_reader(fd)

    def call_soon(
        self, callback: Callable[[*Args], object], *args: *Args, context: Context | None = None
    ) -> asyncio.Handle:
        self.selector.loop_has_work = True
        return super().call_soon(callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callable[[*Args], object], *args: *Args, context: Context | None = None
    ) -> asyncio.TimerHandle:
        self.selector.loop_has_work = True
        return super().call_at(when, callback, *args, context=context)

    def stop(self) -> None:
        self.selector.loop_has_work = True
        super().stop()
