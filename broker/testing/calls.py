"""Calls from a test to the broker's thread: blocking in a synchronous test, awaitable in an asyncio test."""

from __future__ import annotations

import asyncio
import inspect
import traceback
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from broker.embedding.thread import BrokerThread
from broker.errors import BrokerError
from broker.runtime.threads import running_loop, wait_for_result
from broker.testing.threads import run_other_tasks_until

__tracebackhide__ = True  # makes pytest report a failure at the line of the test

T = TypeVar("T")
Work = Callable[[], Coroutine[Any, Any, T]]


class Unmet(Exception):
    """A failed expectation. It becomes an AssertionError in the test's thread, without internal frames."""


def in_task() -> bool:
    """Return True if the caller runs in an asyncio task, where it must not block."""
    return running_loop() is not None and asyncio.current_task() is not None


class Calls:
    """Runs work in the broker's thread, and remembers the calls that a test has yet to await."""

    def __init__(self) -> None:
        self.thread: BrokerThread | None = None
        self.on_awaited: Callable[[], None] = lambda: None
        self.hook_loop: Callable[[], asyncio.AbstractEventLoop | None] = lambda: None
        self._coroutines: list[tuple[Coroutine[Any, Any, Any], str]] = []

    def run(self, name: str, work: Work[Any]) -> Any:
        """Return the result of *work*, or a coroutine for it if the caller is an asyncio task."""
        return self.require_await(name, self._wait(work)) if in_task() else self.block(work)

    def block(self, work: Work[T]) -> T:
        thread = self._running_thread()
        thread.check_caller()
        future = thread.submit(work)
        if in_task() and running_loop() is self.hook_loop():
            run_other_tasks_until(future)
        try:
            return wait_for_result(thread.loop, future)
        except Unmet as failure:
            raise AssertionError(str(failure)) from None

    async def _wait(self, work: Work[T]) -> T:
        self.on_awaited()
        try:
            return await asyncio.wrap_future(self._running_thread().submit(work))
        except Unmet as failure:
            raise AssertionError(str(failure)) from None

    def _running_thread(self) -> BrokerThread:
        if self.thread is None:
            raise BrokerError("the test broker is not running; use `with MqttBroker() as mqtt_broker:`")
        return self.thread

    def require_await(self, name: str, coroutine: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
        """Return *coroutine*, and have `check_awaited` fail if it never starts."""
        place = next(
            f"{frame.f_code.co_filename}:{line}"
            for frame, line in traceback.walk_stack(inspect.currentframe())
            if frame.f_globals.get("__package__") not in (__package__, "broker.runtime")
        )
        self._coroutines.append((coroutine, f"{name}() at {place}"))
        return coroutine

    def check_awaited(self) -> None:
        """Raise AssertionError if a call since the previous check was never awaited."""
        coroutines, self._coroutines = self._coroutines, []
        forgotten = []
        for coroutine, call in coroutines:
            if inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
                coroutine.close()
                forgotten.append(f"{call} was never awaited, so it did nothing.")
        if forgotten:
            raise AssertionError("\n".join([*forgotten, "In an async test, write `await` before the call."]))
