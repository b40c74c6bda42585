"""Combines the writes that result from one round of reads."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from broker.transport.busy_poller import BusyPoller


class LoopIteration:
    """Defers writes until the epoll engine has read all ready connections. Shared by a broker's listeners.

    Each connection then gets one write. `call_soon` would achieve that too, but at the cost of another poll.
    """

    __slots__ = ("_callbacks", "busy_poller", "expects_reply", "is_reading", "poller")

    def __init__(self, busy_poller: BusyPoller | None = None) -> None:
        self.busy_poller = busy_poller or BusyPoller(0)
        self.poller: object = None  # owned by `poller.acquire_poller`
        self._callbacks: list[Callable[[], None]] = []
        self.is_reading = False  # the engine sets this before a round of reads, and then calls `end`
        self.expects_reply = False  # the engine clears this before a round of reads

    def expect_reply(self) -> None:
        """Do not delay the next wake-up, because further messages wait for a client's answer."""
        self.expects_reply = True

    def end(self) -> None:
        """Run the deferred callbacks, which must not raise."""
        self.is_reading = False
        callbacks = self._callbacks
        self._callbacks = []
        for callback in callbacks:
            callback()

    def at_end(self, callback: Callable[[], None]) -> None:
        """Run *callback* after the current reads, or in the loop's next iteration if there are none."""
        if self.is_reading:
            self._callbacks.append(callback)
        else:
            asyncio.get_running_loop().call_soon(callback)
