"""Holds a failure back until the npm client has given up waiting for it.

That client takes the documented failures for successes, and a client that follows the documentation does the
same with the type `error`. But the npm client throws after three seconds without a reply, so a documented
failure that comes later is right for both. The shape of a request decides only when its answer is sent.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from broker.channels.hub import Fields, Reply
from broker.core.state import Core
from broker.store.order import Action

DELAY_SECONDS = 4.2  # a browser runs the timers of a hidden page up to a second late
FAILURE_BYTES = 300  # estimated memory of a waiting failure, without its text


def may_be_from_npm_client(fields: Fields) -> bool:
    """Return True if a request ends with its `type` and a whole number as its `id`."""
    return list(fields)[-2:] == ["type", "id"] and fields["id"].isdigit()


class LateFailures:
    """The waiting failures of one connection. They count in the memory budget."""

    def __init__(self, core: Core, send: Callable[[Reply], None]) -> None:
        self._core = core
        self._send = send
        self._waiting: deque[tuple[float, Reply]] = deque()  # with the loop's time when each is due
        self._size = 0
        self._timer: asyncio.TimerHandle | None = None
        self._room: asyncio.Future[None] | None = None

    def add(self, reply: Reply) -> asyncio.Future[None] | None:
        """Send *reply* later. If too many wait, return a future for which the next request must wait."""
        core = self._core
        loop = asyncio.get_running_loop()
        self._waiting.append((loop.time() + DELAY_SECONDS, reply))
        self._count(FAILURE_BYTES + len(reply.content))
        if self._timer is None:
            self._timer = loop.call_at(self._waiting[0][0], self._send_due)
        if self._size >= core.config.limits.maximum_outbound_bytes or not core.budget.allows(
            Action.SLOW_TRANSFER
        ):
            self._room = loop.create_future()
        return self._room

    def _send_due(self) -> None:
        loop = asyncio.get_running_loop()
        waiting = self._waiting
        while waiting and waiting[0][0] <= loop.time():
            _, reply = waiting.popleft()
            self._count(-FAILURE_BYTES - len(reply.content))
            self._send(reply)
            self._resume()
        self._timer = loop.call_at(waiting[0][0], self._send_due) if waiting else None

    def discard(self) -> None:
        """Forget the failures of a connection that has ended."""
        if self._timer is not None:
            self._timer.cancel()
        self._waiting.clear()
        self._count(-self._size)
        self._resume()

    def _count(self, size: int) -> None:
        self._size += size
        self._core.budget.reserve(size)

    def _resume(self) -> None:
        if self._room is not None and not self._room.done():
            self._room.set_result(None)
        self._room = None
