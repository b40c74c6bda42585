"""Helpers for futures that may have been cancelled, and for background tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterable, Iterator
from contextlib import contextmanager
from contextvars import Context
from typing import Any, TypeVar

T = TypeVar("T")


def start_task(work: Coroutine[Any, Any, T], *, context: Context | None = None) -> asyncio.Task[T]:
    """Run *work* in a new task, from the next turn of the event loop.

    The program's task factory is not used. `asyncio.eager_task_factory` would run *work* before the caller
    has recorded the task.
    """
    return asyncio.Task(work, loop=asyncio.get_running_loop(), context=context)


def resolve(future: asyncio.Future[Any] | None, result: object = None) -> None:
    """Set the result of *future*, unless there is no future or it is done."""
    if future is not None and not future.done():
        future.set_result(result)


def fail(future: asyncio.Future[Any], error: Exception) -> None:
    """Set the exception of *future*, unless it is done."""
    if not future.done():
        future.set_exception(error)
        future.exception()  # the waiter may be gone, so mark the error as retrieved


async def cancel_and_wait(tasks: Iterable[asyncio.Task[Any]]) -> None:
    """Cancel *tasks* and wait until they have ended."""
    if running := [task for task in tasks if task.cancel()]:
        await asyncio.wait(running)


@contextmanager
def keep_cancellation() -> Iterator[None]:
    """Raise CancelledError at the end of the block if a library has swallowed it there.

    Before Python 3.12, `asyncio.wait_for` does so when the result arrives together with the cancellation.
    """
    task = asyncio.current_task()
    assert task is not None
    before = task.cancelling()
    try:
        yield
    finally:
        if task.cancelling() > before:
            raise asyncio.CancelledError
