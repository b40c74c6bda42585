"""Timeouts and cancellation for hook coroutines.

A hook runs in the task of its caller, so `Task.cancelling()` also counts cancellations that the hook uses
internally. `asyncio.TaskGroup` before Python 3.13 and some timeout libraries leave that count raised. The
broker therefore records its own cancellations, in `cancel_task`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any
from weakref import WeakKeyDictionary

# How often the broker has cancelled each task.
_cancel_counts: WeakKeyDictionary[asyncio.Task[Any], int] = WeakKeyDictionary()


def cancel_task(task: asyncio.Task[Any]) -> None:
    """Cancel a task that may be running a hook. The hook cannot suppress the cancellation."""
    _cancel_counts[task] = _cancel_counts.get(task, 0) + 1
    task.cancel()


class Deadline:
    """Cancels a task after each period, because a failing TaskGroup can swallow a cancellation."""

    __slots__ = ("has_expired", "timer")

    def __init__(self, task: asyncio.Task[Any], seconds: float) -> None:
        self.has_expired = False
        self.timer = task.get_loop().call_later(seconds, self._expire, task, seconds)

    def _expire(self, task: asyncio.Task[Any], seconds: float) -> None:
        self.has_expired = True
        self.timer = task.get_loop().call_later(seconds, self._expire, task, seconds)
        task.cancel()


async def wait_for_hook(hook: Awaitable[Any], timeout_seconds: float) -> Any:
    """Return the result of *hook*.

    Raise TimeoutError if it ran out of time and CancelledError after `cancel_task`, even if the hook caught
    the cancellation. Raise RuntimeError if it raised CancelledError although this task was not cancelled.
    """
    task = asyncio.current_task()
    assert task is not None
    cancelling_before = task.cancelling()
    count_before = _cancel_counts.get(task, 0)
    deadline = Deadline(task, timeout_seconds)

    def raise_if_interrupted() -> None:
        if _cancel_counts.get(task, 0) > count_before:
            raise asyncio.CancelledError
        while task.cancelling() > cancelling_before:
            task.uncancel()
        if deadline.has_expired:
            raise TimeoutError(f"the hook took longer than {timeout_seconds:g} s (capacity.hook_timeout)")

    try:
        result = await hook
    except asyncio.CancelledError as error:
        if task.cancelling() > cancelling_before and not deadline.has_expired:
            raise
        raise_if_interrupted()
        raise RuntimeError("the hook raised CancelledError, but its task was not cancelled") from error
    except Exception:
        raise_if_interrupted()
        raise
    finally:
        deadline.timer.cancel()
    raise_if_interrupted()
    return result
