"""The period in which a node may act under one ID, and the tasks and futures that end with it.

A lease that is not renewed in time *lapses*. The node then writes nothing but renewals, because it may have
been declared dead. If the rest of the cluster still hears it, NATS is only slow or electing a leader, and the
node keeps its clients. Otherwise it is cut off, and fences itself.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Callable, Coroutine
from math import inf
from typing import Any, TypeVar

from broker.cluster.errors import Fenced
from broker.runtime.futures import fail, start_task
from broker.runtime.timing import elapsed

log = logging.getLogger("broker.cluster")

USABLE_FRACTION = 0.8  # a node stops acting well before the others declare it dead
PATIENCE_LEASES = 4  # a node that the others hear waits this much longer for a renewal

T = TypeVar("T")


class Lease:
    """Calls *fence* with a reason when the node must stop acting. That callback must call `end`."""

    def __init__(self, seconds: float, fence: Callable[[str], None]) -> None:
        self.seconds = seconds
        self.fence = fence
        self.node_id = ""
        self.renewed_at = inf  # when the latest successful renewal was sent
        self.heard_at = -inf  # the latest time at which the rest of the cluster is known to have heard it
        self._usable_seconds = USABLE_FRACTION * seconds
        self._is_open = False
        self._tasks: set[asyncio.Task[Any]] = set()
        self._futures: set[asyncio.Future[Any]] = set()

    def begin(self) -> None:
        """Take a new ID. The lease cannot expire before its first renewal."""
        self.node_id = secrets.token_hex(8)
        self.renewed_at = inf
        self.heard_at = -inf
        self._is_open = True

    def end(self) -> None:
        """Cancel the tasks and fail the futures."""
        self._is_open = False
        for task in self._tasks:
            task.cancel()
        for future in self._futures:
            fail(future, Fenced())

    async def wait_ended(self) -> None:
        """Wait for the tasks that `end` has cancelled."""
        while self._tasks:
            self.end()  # nats-py can swallow a cancellation
            await asyncio.wait(self._tasks, timeout=0.1)

    @property
    def has_lapsed(self) -> bool:
        return elapsed() - self.renewed_at > self._usable_seconds

    def is_held(self) -> bool:
        """Return True if the node may act. This fences a process that was paused, before any timer runs."""
        if self._is_open and elapsed() - self.renewed_at > self._usable_seconds:
            seconds = elapsed() - self.renewed_at
            is_cut_off = elapsed() - self.heard_at > self._usable_seconds
            if is_cut_off or seconds > PATIENCE_LEASES * self._usable_seconds:
                self.fence(f"it could not renew its lease in NATS for {seconds:.1f} s (cluster.lease)")
        return self._is_open

    def check(self, node_id: str) -> None:
        """Raise Fenced unless the node may still act as *node_id*."""
        if not self.is_held() or node_id != self.node_id:
            raise Fenced()

    def future(self) -> asyncio.Future[Any]:
        """Return a future that fails with Fenced when the lease ends."""
        future = asyncio.get_running_loop().create_future()
        if self._is_open:
            self._futures.add(future)
            future.add_done_callback(self._futures.discard)
        else:
            fail(future, Fenced())
        return future

    def spawn(self, work: Coroutine[Any, Any, T], is_vital: bool = False) -> asyncio.Task[T]:
        """Run *work* until the lease ends. If a vital task fails, the node fences itself and starts again."""
        task = start_task(work)
        self._tasks.add(task)
        task.add_done_callback(lambda _: self._on_task_done(task, is_vital))
        if not self._is_open:
            task.cancel()
        return task

    def _on_task_done(self, task: asyncio.Task[Any], is_vital: bool) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, Fenced):
            log.error("a cluster task failed: %s", error, exc_info=error)
            if is_vital and self._is_open:
                self.fence(f"a task failed: {error}")
