"""Runs coroutines eagerly, so that one that never suspends needs no task and no timeout.

The caller runs the first step itself with `send(None)`. If the coroutine suspends, it has already yielded
a future that an asyncio task needs to see. The wrappers here yield that future again and then continue.
"""

from __future__ import annotations

from asyncio import isfuture
from collections.abc import Awaitable, Coroutine, Generator
from functools import partial
from inspect import isawaitable
from typing import Any

from broker.hook.context import HookContext


class StartedCoroutine:
    """A coroutine that is suspended, or not started yet. Awaiting it runs the rest in *context*."""

    __slots__ = ("_context", "_coroutine", "_waits_for")

    def __init__(self, coroutine: Coroutine[Any, Any, Any], waits_for: object, context: HookContext) -> None:
        self._context = context
        self._coroutine = coroutine
        self._waits_for = waits_for

    def close(self) -> None:
        self._context.run(self._coroutine.close)

    def __await__(self) -> Generator[Any, Any, Any]:
        coroutine = self._coroutine
        waits_for = self._waits_for
        while True:
            try:
                sent = yield waits_for
            except GeneratorExit:
                self.close()
                raise
            except BaseException as error:
                step = partial(coroutine.throw, error)
            else:
                step = partial(coroutine.send, sent)
            try:
                waits_for = self._context.run(step)
            except StopIteration as done:
                return done.value


class PendingResult:
    """A pending result of the publish hooks. The owner must await it or call `close`."""

    __slots__ = ("_rest", "_started")

    def __init__(self, started: StartedCoroutine, rest: Coroutine[Any, Any, Any]) -> None:
        """*rest* awaits *started* and then calls the remaining hooks."""
        self._started = started
        self._rest = rest

    def close(self) -> None:
        self._rest.close()
        self._started.close()

    def __await__(self) -> Generator[Any, Any, Any]:
        return self._rest.__await__()


async def as_coroutine(result: Awaitable[Any]) -> Any:
    return await result


class ResumedCoroutine(Coroutine[Any, Any, bool]):
    """Lets a new task continue a coroutine that has already suspended once.

    Unlike an `async def` wrapper, it passes on a cancellation that arrives before the task's first step.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, bool], waits_for: object) -> None:
        self._coroutine = coroutine
        self._waits_for = waits_for
        self._is_first_step = True
        _mark_awaited(waits_for, False)

    def send(self, value: Any) -> Any:
        if self._is_first_step:
            self._is_first_step = False
            _mark_awaited(self._waits_for, True)
            return self._waits_for
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        self._is_first_step = False
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Any:
        return self

    def __next__(self) -> Any:
        return self.send(None)


def _mark_awaited(waits_for: object, is_awaited: bool) -> None:
    """Set the flag that a future has between `await` and its task. Meanwhile no other task can await it."""
    if isfuture(waits_for):
        waits_for._asyncio_future_blocking = is_awaited


async def await_fully(value: object) -> object:
    """Await *value*, and any awaitable that it returns, so that a forgotten `await` changes nothing."""
    while isawaitable(value):
        value = await value
    return value
