"""An idle task in whose name an I/O callback can start coroutine hooks.

A coroutine hook needs a current task, for example for `asyncio.timeout`. Creating one for each read costs
more than handling the message, and most hooks never suspend. The broker therefore borrows a waiting task. If
a hook does suspend, that task takes over the client's work, and the next read gets a new one.
"""

from __future__ import annotations

import asyncio
from asyncio.tasks import _enter_task, _leave_task  # documented in "Extending asyncio"
from collections.abc import Awaitable
from typing import Any

from broker.runtime.futures import resolve, start_task


class IdleTask:
    """A task that waits for work."""

    __slots__ = ("loop", "reserved_for", "task", "wakeup", "work")

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.wakeup: asyncio.Future[None] | None = None  # set once the task has started
        self.work: Awaitable[bool] | None = None
        self.reserved_for: object = None
        self.task = start_task(self._run())  # anyio requires a native coroutine

    async def _run(self) -> bool:
        self.wakeup = self.loop.create_future()
        try:
            await self.wakeup
        except asyncio.CancelledError:
            if self.work is None:
                raise
            self.task.uncancel()
            self.task.cancel()  # again, so that it interrupts the work
        work, self.work = self.work, None
        return work is None or await work


class SpareTask:
    """Lends an idle task to one caller at a time."""

    __slots__ = ("_idle", "_is_lent")

    def __init__(self) -> None:
        self._idle: IdleTask | None = None
        self._is_lent = False

    def enter(self, borrower: object) -> bool:
        """Make the spare task the current one until `leave`. Return False if that is not possible now."""
        idle = self._idle
        if asyncio.current_task(None if idle is None else idle.loop) is not None:
            return False
        if idle is None or idle.task.done():
            self._idle = IdleTask()
            return False
        if idle.wakeup is None or (idle.wakeup.done() and idle.reserved_for is None):
            return False
        if idle.reserved_for is not None and idle.reserved_for is not borrower:
            return False
        _enter_task(idle.loop, idle.task)
        self._is_lent = True
        return True

    def leave(self, reserve_for: object = None) -> None:
        """End `enter`. If a hook may have suspended, pass its client, which alone can then enter."""
        idle = self._idle
        assert idle is not None
        idle.reserved_for = reserve_for
        self._is_lent = False
        _leave_task(idle.loop, idle.task)

    def take_over(self, work: Awaitable[bool]) -> asyncio.Task[bool]:
        """Have the task that was just left continue with *work*, and return it."""
        idle = self._idle
        assert idle is not None
        self._idle = None
        idle.work = work
        resolve(idle.wakeup)
        return idle.task

    def retire(self) -> set[asyncio.Task[Any]]:
        """End the idle task, so that an idle broker has none. Return it for the caller to await."""
        idle = self._idle
        if idle is None or self._is_lent:
            return set()
        self._idle = None
        idle.task.cancel()
        return {idle.task}
