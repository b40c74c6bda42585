"""End a blocking wait for a server that keeps the connection open, but never answers."""

from __future__ import annotations

import socket
import threading
from contextlib import suppress


class Watchdog:
    """Shuts a socket down, unless `stop` is called in time."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._watched: tuple[threading.Timer, socket.socket] | None = None
        self.has_fired = False

    def start(self, descriptor: int) -> None:
        self.stop()
        copy = socket.socket(fileno=socket.dup(descriptor))  # the driver may close its own at any time
        timer = threading.Timer(self._seconds, self._fire, [copy])
        timer.daemon = True
        timer.start()
        self._watched = (timer, copy)

    def stop(self) -> None:
        if self._watched is not None:
            timer, copy = self._watched
            self._watched = None
            timer.cancel()
            timer.join()
            copy.close()
        self.has_fired = False

    def _fire(self, connection: socket.socket) -> None:
        self.has_fired = True
        with suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)
