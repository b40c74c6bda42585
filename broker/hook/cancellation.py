"""Timeouts and cancellation for hook coroutines.

A hook runs in the task of its caller, so `Task.cancelling()` also counts cancellations that the hook uses
internally. `asyncio.TaskGroup` before Python 3.13 and some timeout libraries leave that count raised. The
broker therefore records its own cancellations, in `cancel_task`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager
from typing import Any


class HookWait:
    """The wait of a task for one hook."""

    __slots__ = ("has_expired", "is_cancelled", "is_last", "timer")

    def __init__(self, task: asyncio.Task[Any], seconds: float) -> None:
        self.has_expired = False
        self.is_cancelled = False  # the wait ends with CancelledError, whatever the hook does
        self.is_last = False  # the same, unless the hook fails or refuses, which the caller has to report
        self.timer = task.get_loop().call_later(seconds, self._expire, task, seconds)

    def _expire(self, task: asyncio.Task[Any], seconds: float) -> None:
        """Cancel the task after each period, because a failing TaskGroup can swallow a cancellation."""
        self.has_expired = True
        self.timer = task.get_loop().call_later(seconds, self._expire, task, seconds)
        task.cancel()


# The outermost wait comes first. A task has several if its hook calls the broker, which calls another hook.
_waits: dict[asyncio.Task[Any], list[HookWait]] = {}
_finishing: set[asyncio.Task[Any] | None] = set()  # see `finishing_step`


def is_in_hook(task: asyncio.Task[Any] | None) -> bool:
    """Return True if *task* runs a hook that has suspended."""
    return task in _waits


def cancel_task(task: asyncio.Task[Any]) -> None:
    """Cancel a task that may be running a hook. The hook cannot suppress the cancellation."""
    for wait in _waits.get(task, ()):
        wait.is_cancelled = True
    task.cancel()


def cancel_after_hook(task: asyncio.Task[Any]) -> None:
    """Cancel a task when its running hook has returned a result, or now if there is none."""
    if task in _finishing:
        return
    if task in _waits:
        _waits[task][0].is_last = True
    else:
        task.cancel()


@contextmanager
def finishing_step() -> Iterator[None]:
    """Make `cancel_after_hook` spare the current task, because a hook's work needs the rest of the block."""
    tasks = {asyncio.current_task()} - _finishing
    _finishing.update(tasks)
    try:
        yield
    finally:
        _finishing.difference_update(tasks)


async def wait_for_hook(hook: Awaitable[Any], timeout_seconds: float) -> Any:
    """Return the result of *hook*.

    Raise TimeoutError if it ran out of time and CancelledError after `cancel_task`, even if the hook caught
    the cancellation. Raise RuntimeError if it raised CancelledError although this task was not cancelled.
    """
    task = asyncio.current_task()
    assert task is not None
    cancelling_before = task.cancelling()
    wait = HookWait(task, timeout_seconds)
    waits = _waits.setdefault(task, [])
    waits.append(wait)

    def raise_if_interrupted() -> None:
        if wait.is_cancelled:
            raise asyncio.CancelledError
        while task.cancelling() > cancelling_before:
            task.uncancel()
        if wait.has_expired:
            raise TimeoutError(f"the hook took longer than {timeout_seconds:g} s (capacity.hook_timeout)")

    try:
        result = await hook
    except asyncio.CancelledError as error:
        if task.cancelling() > cancelling_before and not wait.has_expired:
            raise
        raise_if_interrupted()
        raise RuntimeError("the hook raised CancelledError, but its task was not cancelled") from error
    except Exception:
        raise_if_interrupted()
        raise
    finally:
        wait.timer.cancel()
        waits.remove(wait)
        if not waits:
            del _waits[task]
    raise_if_interrupted()
    if wait.is_last:
        raise asyncio.CancelledError
    return result
