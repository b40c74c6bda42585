"""Runs hook coroutines eagerly, so that one that never suspends needs no task and no timeout."""

from __future__ import annotations

from collections.abc import Awaitable, Coroutine, Generator
from contextvars import copy_context
from functools import partial
from typing import Any

from broker.hook.context import HookContext


class StartedCoroutine:
    """A coroutine that is suspended, or not started yet. Awaiting it runs the rest in *context*."""

    __slots__ = ("_context", "_coroutine", "_waits_for")

    def __init__(
        self, coroutine: Coroutine[Any, Any, Any], waits_for: Any, context: HookContext | None = None
    ) -> None:
        self._context = copy_context() if context is None else context
        self._coroutine = coroutine
        self._waits_for = waits_for

    def close(self) -> None:
        self._context.run(self._coroutine.close)

    def __await__(self) -> Generator[Any, Any, Any]:
        coroutine, waits_for = self._coroutine, self._waits_for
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

    __slots__ = ("_begun", "_rest")

    def __init__(self, begun: StartedCoroutine, rest: Coroutine[Any, Any, Any]) -> None:
        """*rest* awaits *begun* and then calls the remaining hooks."""
        self._begun = begun
        self._rest = rest

    def close(self) -> None:
        self._rest.close()
        self._begun.close()

    def __await__(self) -> Generator[Any, Any, Any]:
        return self._rest.__await__()


def start_eagerly(coroutine: Coroutine[Any, Any, Any], context: HookContext) -> Any:
    """Return the coroutine's result, or a StartedCoroutine if it suspends. The caller has entered
    *context*.
    """
    try:
        return StartedCoroutine(coroutine, coroutine.send(None), context)
    except StopIteration as done:
        return done.value


async def as_coroutine(result: Awaitable[Any]) -> Any:
    return await result


class ResumedCoroutine(Coroutine[Any, Any, bool]):
    """What is left of *work*, which waits for the first time: a task goes on with it, or cancels it there."""

    def __init__(self, work: Coroutine[Any, Any, bool], waits_for: Any) -> None:
        self._work = work
        self._first = iter((waits_for,))

    def send(self, value: Any) -> Any:
        for waits_for in self._first:
            return waits_for
        return self._work.send(value)

    def throw(self, *error: Any) -> Any:
        self._first = iter(())
        return self._work.throw(*error)

    def close(self) -> None:
        self._work.close()

    def __await__(self) -> Any:
        return self._work.__await__()
