"""The thread that runs a test broker."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Any

from broker.transport.epoll import EpollConnection
from broker.transport.tcp import TcpConnection


class BrokerLoop(asyncio.SelectorEventLoop):
    """An event loop that can close lingering sockets at once.

    A closed connection may keep its socket for a second, so that the peer can read the last bytes. The
    broker has forgotten it by then, and only its timer would release the socket.
    """

    def __init__(self) -> None:
        super().__init__()
        self._lingering: set[EpollConnection | TcpConnection] = set()

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, **options: Any
    ) -> asyncio.TimerHandle:
        timer = super().call_later(delay, callback, *args, **options)
        owner = getattr(callback, "__self__", None)
        if isinstance(owner, EpollConnection | TcpConnection):
            self._lingering.add(owner)
            self.call_at(timer.when(), self._lingering.discard, owner)
        return timer

    def abort_lingering(self) -> None:
        while self._lingering:
            self._lingering.pop().abort()


class BrokerThread(threading.Thread):
    """Runs an event loop from `start` until `close`."""

    def __init__(self) -> None:
        super().__init__(name="mqtt_broker", daemon=True)
        self.loop = BrokerLoop()
        self._closing = asyncio.Event()

    def run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self.loop) as runner:
            runner.run(self._wait_for_close())

    async def _wait_for_close(self) -> None:
        await self._closing.wait()
        self.loop.abort_lingering()

    def close(self) -> None:
        """Cancel the remaining tasks, and wait for this thread and the loop's worker threads to end."""
        self.loop.call_soon_threadsafe(self._closing.set)
        self.join()
