"""Start the JVM out of the reach of Ctrl-C.

When interrupted, PySpark's launcher removes the folder in which the JVM is about to write its port, and that
JVM never ends. With the folder in place, the JVM finishes its start, and ends once this process has gone.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait

_starts: list[Future[object]] = []


def start_jvm(launch: Callable[[], object]) -> None:
    """Call *launch* in a thread, and wait for it. KeyboardInterrupt ends only the wait."""
    start: Future[object] = Future()

    def run() -> None:
        try:
            start.set_result(launch())
        except BaseException as error:
            start.set_exception(error)

    # Python would wait for an executor's thread at exit, even after a second Ctrl-C.
    threading.Thread(target=run, name="java-start", daemon=True).start()
    _starts.append(start)
    start.result()


def wait_for_jvm(command: str) -> None:
    """After Ctrl-C, wait for a JVM that is still starting, so that it ends together with the command."""
    if not all(start.done() for start in _starts):
        print(
            f"{command}: waiting for Java to start, so that it can stop; press Ctrl-C again to exit at once",
            file=sys.stderr,
            flush=True,
        )
        wait(_starts)
