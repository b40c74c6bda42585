"""Futures that wait for a journal batch. This module is not compiled, so that others can subclass them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from broker.runtime.futures import fail, resolve
from broker.store.postponed import Postponed


class FutureWaiter:
    """Completes a future when one batch commits or fails."""

    def __init__(self, number: int, future: asyncio.Future[None], revoke: Callable[[], None] | None) -> None:
        self._number = number
        self.future = future
        self._revoke = revoke

    def on_commit(self, number: int) -> bool:
        if number < self._number:
            return True
        resolve(self.future)
        return False

    def on_commit_failed(self, number: int, failure: Exception) -> bool:
        if number < self._number:
            return True
        if self._revoke is not None:
            self._revoke()
        if not self.future.done():
            self.future.set_exception(failure)
        return False


class CommitOrStallWaiter(FutureWaiter):
    """Also completes its future when the disk stalls. Implements StallWaiter."""

    def on_stall(self) -> bool:
        resolve(self.future)
        return False


class CatchUpWaiter:
    """Completes its future once the postponed messages are committed, or the disk has no room for more."""

    def __init__(self, postponed: Postponed, pending_batch: Callable[[], int]) -> None:
        self._postponed = postponed
        self._pending_batch = pending_batch
        self._last_batch = 0
        self.future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.is_closed = False  # the future does not cover messages that are postponed from now on

    def on_commit(self, number: int) -> bool:
        if not self.is_closed:
            if self._postponed.count and not self._postponed.is_blocked:
                return True
            self.is_closed = True
            self._last_batch = self._pending_batch()
        if number < self._last_batch:
            return True
        resolve(self.future)
        return False

    def on_commit_failed(self, number: int, failure: Exception) -> bool:
        self.is_closed = True
        fail(self.future, failure)
        return False


FUTURE_WAITERS = (FutureWaiter, CommitOrStallWaiter)
