"""Stop a broker that a script runs when the process is asked to end."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

from broker.runtime import system


@contextmanager
def stop_on_signals(request_stop: Callable[[], None]) -> Iterator[None]:
    """In the main thread's event loop, handle the stop signals that the program does not handle itself."""
    with ExitStack() as handlers:
        if threading.current_thread() is threading.main_thread():
            for number in system.stop_signals():
                if signal.getsignal(number) is signal.SIG_DFL:
                    system.add_signal_handler(number, lambda _: request_stop())
                    handlers.callback(system.remove_signal_handler, number)
        yield
