"""A reader that takes bytes as soon as they arrive."""

from __future__ import annotations

from collections.abc import Callable

from broker.transport.base import Connection


class Eager:
    """A Reader that takes everything, by a function that gets its connection too."""

    read_state = False

    def __init__(self, connection: Connection, work: Callable[[Connection, bytes], None]) -> None:
        self.connection, self.work = connection, work

    def take(self, data: bytes) -> bytes:
        self.work(self.connection, data)
        return b""

    def on_readable(self) -> None:
        pass
