"""The queue in which calls to a remote application wait for one of `cable.rpc_concurrency` slots.

Connects, commands and disconnects each have a line, and the lines take turns. A burst of one kind therefore
neither refuses nor starves the others. A connection has at most one call in the queue.

Connects give up their turn while a `subscribe` is late. A client repeats a connect, but `@anycable/core`
closes a channel for good if its subscription takes ten seconds.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from math import inf

from broker.cable.controller import CallDiscarded, CallNotSent, Connection
from broker.config import Cable
from broker.runtime.timing import monotonic
from broker.store.budget import ByteBudget

CALL_OVERHEAD_BYTES = 4000  # estimated memory of a waiting task and its Connection
BUDGET_DIVISOR = 8  # each line may take an eighth of the memory budget
LATE_SUBSCRIBE_SECONDS = 0.25


class Line:
    """The waiting calls of one kind, oldest first. A future gets True with a slot, or False if discarded."""

    def __init__(self) -> None:
        self.waiters: OrderedDict[Connection, asyncio.Future[bool]] = OrderedDict()
        self.size = 0  # in bytes


class CallQueue:
    def __init__(self, settings: Cable, budget: ByteBudget) -> None:
        self._maximum_calls = settings.rpc_queue_size
        self._budget = budget
        self._free_slots = settings.rpc_concurrency
        # The first line has the next turn.
        self._lines = OrderedDict((name, Line()) for name in ("connect", "command", "disconnect"))
        self._subscribes: OrderedDict[Connection, float] = OrderedDict()  # when the waiting ones arrived

    def __len__(self) -> int:
        return sum(len(line.waiters) for line in self._lines.values())

    @asynccontextmanager
    async def slot(
        self, name: str, connection: Connection, size: int, seconds: float, is_subscribe: bool
    ) -> AsyncIterator[None]:
        """Hold a slot for a request of *size* bytes. Wait for up to *seconds*, or raise CallNotSent."""
        check_wanted(name, connection)
        if self._free_slots:
            self._free_slots -= 1
        else:
            if is_subscribe:
                self._subscribes[connection] = monotonic()
            try:
                await self._wait(name, connection, 2 * size + CALL_OVERHEAD_BYTES, seconds)
            finally:
                self._subscribes.pop(connection, None)
        try:
            yield
        finally:
            self._pass_slot()

    def discard(self, connection: Connection) -> None:
        """Discard the waiting call of a connection that has ended."""
        for name in ("connect", "command"):
            waiter = self._lines[name].waiters.get(connection)
            if waiter is not None and not waiter.done():
                waiter.set_result(False)

    async def _wait(self, name: str, connection: Connection, size: int, seconds: float) -> None:
        line = self._lines[name]
        # No client is left to repeat a refused disconnect, so only memory limits their number.
        if name != "disconnect" and len(line.waiters) >= self._maximum_calls:
            raise CallNotSent(f"{self._maximum_calls} calls are already waiting (cable.rpc_queue_size)")
        if line.size + size > self._budget.maximum // BUDGET_DIVISOR:
            raise CallNotSent("the waiting calls have reached an eighth of capacity.maximum_bytes")
        waiter = line.waiters[connection] = asyncio.get_running_loop().create_future()
        line.size += size
        self._budget.reserve(size)
        try:
            async with asyncio.timeout(None if name == "disconnect" else seconds):
                has_slot = await waiter
        except BaseException as error:
            if waiter.done() and not waiter.cancelled() and waiter.result():
                self._pass_slot()
            if isinstance(error, TimeoutError):
                cause = "the application is too slow for this load (cable.rpc_concurrency)"
                raise CallNotSent(f"waited {seconds:g} s for its turn: {cause}") from None
            raise
        finally:
            line.waiters.pop(connection, None)
            line.size -= size
            self._budget.release(size)
        if not has_slot:
            raise CallDiscarded

    def _pass_slot(self) -> None:
        if monotonic() - next(iter(self._subscribes.values()), inf) > LATE_SUBSCRIBE_SECONDS:
            self._lines.move_to_end("connect")
        for name, line in tuple(self._lines.items()):
            self._lines.move_to_end(name)
            while line.waiters:
                _, waiter = line.waiters.popitem(last=False)
                if not waiter.done():
                    waiter.set_result(True)
                    return
        self._free_slots += 1


def check_wanted(name: str, connection: Connection) -> None:
    """Raise CallDiscarded if the end of the connection has made the call pointless."""
    if connection.closed and name != "disconnect":
        raise CallDiscarded
