"""Stop the brokers that the main thread serves when the process is asked to end."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from broker.runtime import forks, system
from broker.runtime.timing import monotonic

BLOCKED_SECONDS = 0.25  # a signal that comes twice within this time was probably forwarded by a parent

# A signal has one handler, so all brokers of the process share this state.
_serving: list[tuple[asyncio.AbstractEventLoop, Callable[[], None]]] = []
_received: list[int] = []
_unnoticed: list[float] = []  # the times of the signals since an event loop last ran

if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_serving.clear)
    os.register_at_fork(after_in_child=_received.clear)


@contextmanager
def stop_on_signals(request_stop: Callable[[], None], *, raise_again: bool) -> Iterator[None]:
    """In the main thread's event loop, handle the stop signals that the program does not handle itself.

    With *raise_again*, a signal still ends the process, once the last of these blocks has been left.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    entry = (asyncio.get_running_loop(), request_stop)
    _serving.append(entry)
    _unnoticed.clear()
    for number in system.stop_signals():
        if signal.getsignal(number) is signal.SIG_DFL:
            forks.handled_signals.add(number)
            signal.signal(number, _handle_signal)
    try:
        yield
    finally:
        if entry in _serving:
            _serving.remove(entry)
        if not raise_again:
            _received.clear()
        if not _serving:
            _restore_signals()


def _handle_signal(number: int, frame: object) -> None:
    """Request a stop. A repeated signal ends the process if the program is blocking its event loop."""
    _received.append(number)
    _unnoticed.append(monotonic())
    running = [(loop, request_stop) for loop, request_stop in _serving if loop.is_running()]
    for loop, request_stop in running:
        loop.call_soon_threadsafe(request_stop)
        loop.call_soon_threadsafe(_unnoticed.clear)
    if not running or _unnoticed[-1] - _unnoticed[0] > BLOCKED_SECONDS:
        _restore_signals()


def _restore_signals() -> None:
    """Remove the handler, unless the program has replaced it, and raise any signal that it has received."""
    for number in system.stop_signals():
        if signal.getsignal(number) is _handle_signal:
            signal.signal(number, signal.SIG_DFL)
            forks.handled_signals.discard(number)
    while _received:
        with suppress(Exception):  # the stream may be missing or closed
            sys.stdout.flush()
        signal.raise_signal(_received.pop())
