"""The daemon's event loop on Linux: asyncio's own, with cheaper and fewer wake-ups for the epoll engine.

When messages arrive one at a time, waking up and running an iteration of the loop cost more than the message.
Two measures reduce this. Both apply only while the loop has nothing else to run:

- The selector waits on the engine's epoll object, which also watches the selector's own. It passes the events
  to the engine's *direct reader*, and then continues to wait.
- *Moderation* keeps wake-ups a minimum interval apart, as network cards do with interrupts. The messages that
  arrive in between share one wake-up, and one write to each subscriber.

A program that embeds the broker gets both from `EmbeddedLoop`, which moderates only the broker's clients.
"""

from __future__ import annotations

import asyncio
import select
import selectors
from collections.abc import Callable, Sequence
from contextvars import Context, copy_context
from functools import partial
from typing import Final, TypeVarTuple

from broker.runtime import system
from broker.runtime.subprocesses import SubprocessLoop
from broker.runtime.timing import monotonic, sleep_blocking

TIMER_SLACK_SECONDS: Final = 50e-6  # by default, Linux extends every sleep by this much
MAX_WAIT_SECONDS: Final = 3600.0
MAX_EVENTS: Final = 256  # from one poll; the next poll begins with the other connections
FD_SETSIZE: Final = 1024  # `select.select` takes only descriptors below this

Args = TypeVarTuple("Args")
Ready = Sequence[tuple[int, int]]  # descriptors and their events


def new_event_loop(wakeup_interval: float) -> asyncio.AbstractEventLoop:
    """Return a DaemonLoop, or the default loop on a system without epoll."""
    return DaemonLoop(wakeup_interval) if system.has_epoll() else asyncio.new_event_loop()


class DirectSelector(selectors.DefaultSelector):
    """Calls the direct reader until the event loop has other work."""

    def __init__(self, loop: asyncio.AbstractEventLoop, wakeup_interval: float) -> None:
        super().__init__()
        self._loop: asyncio.AbstractEventLoop | None = loop
        self._own_event = (self.fileno(), select.EPOLLIN)
        self._direct: tuple[select.epoll, Callable[[Ready], None]] | None = None
        self.wakeup_interval = wakeup_interval
        self.loop_has_work = False  # the timeout of the current `select` no longer holds
        self._sleep_until = 0.0

    @property
    def has_direct_reader(self) -> bool:
        return self._direct is not None

    def set_direct_reader(self, epoll: select.epoll, callback: Callable[[Ready], None]) -> None:
        """Wait on *epoll* from now on, and pass its events to *callback*.

        If the callback polls again, it must ignore this selector's descriptor and return soon after.
        """
        epoll.register(*self._own_event)
        run: Callable[..., None] = copy_context().run
        self._direct = (epoll, partial(run, callback))
        self.loop_has_work = True

    def remove_direct_reader(self) -> None:
        """Stop waiting on the epoll object, which the caller will close. One more call may be scheduled."""
        self._direct = None
        self.loop_has_work = True

    def delay_next_wakeup(self) -> None:
        """Do not wait for input until `wakeup_interval` has passed. Callbacks and timers are not delayed."""
        self._sleep_until = monotonic() + self.wakeup_interval - TIMER_SLACK_SECONDS

    def end_delay(self) -> None:
        self._sleep_until = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        loop = self._loop
        if self._direct is None or loop is None:
            return super().select(timeout)
        epoll, reader = self._direct
        if timeout is None:
            timeout = MAX_WAIT_SECONDS
        if timeout <= 0 or loop.get_debug():  # in debug mode, the loop reports slow callbacks
            return self._leave_to_loop(loop, reader, epoll.poll(max(timeout, 0), MAX_EVENTS))
        self.loop_has_work = False
        now = monotonic()
        deadline = now + timeout
        while now < deadline and not self.loop_has_work:
            if now < self._sleep_until < deadline:
                self._pause(self._sleep_until - now)
                now = self._sleep_until
            ready = epoll.poll(deadline - now, MAX_EVENTS)
            if self._own_event in ready or not 0 < len(ready) < MAX_EVENTS:
                return self._leave_to_loop(loop, reader, ready)
            try:
                reader(ready)
            except (Exception, asyncio.CancelledError) as error:
                report = {"message": f"Exception in callback {reader!r}", "exception": error}
                loop.call_exception_handler(report)
            now = monotonic()
        return []

    def _pause(self, seconds: float) -> None:
        sleep_blocking(seconds)

    def _leave_to_loop(
        self, loop: asyncio.AbstractEventLoop, reader: Callable[[Ready], None], ready: list[tuple[int, int]]
    ) -> list[tuple[selectors.SelectorKey, int]]:
        """Schedule *reader* behind the callbacks that already wait, and return the loop's own events."""
        may_have_events = len(ready) == MAX_EVENTS
        if self._own_event in ready:
            ready.remove(self._own_event)
            may_have_events = True
        if ready:
            loop.call_soon(reader, ready)
        return super().select(0) if may_have_events else []

    def close(self) -> None:
        self._direct = None
        self._loop = None  # ends a reference cycle
        super().close()


class EmbeddedSelector(DirectSelector):
    """Ends the pause between two wake-ups when one of the program's sockets, threads or signals has input.

    Otherwise a thread that waits for each `publish` would get one answer in each interval.
    """

    def _pause(self, seconds: float) -> None:
        descriptor = self._own_event[0]
        if descriptor < FD_SETSIZE:
            select.select((descriptor,), (), (), seconds)
        else:
            selectors.DefaultSelector.select(self, seconds)  # rounds up to whole milliseconds


class DaemonLoop(SubprocessLoop):
    """Tells its selector when the direct reader schedules work. Threads and signals wake it by a socket."""

    def __init__(self, wakeup_interval: float, selector_type: type[DirectSelector] = DirectSelector) -> None:
        self.selector = selector_type(self, wakeup_interval)
        super().__init__(self.selector)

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


class EmbeddedLoop(DaemonLoop):
    """The loop that a broker shares with a program. The first broker to start sets the wake-up interval."""

    def __init__(self) -> None:
        super().__init__(0.0, EmbeddedSelector)
