"""Futures that wait for a journal batch. This module is not compiled, so that others can subclass them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from broker.runtime.futures import resolve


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


FUTURE_WAITERS = (FutureWaiter, CommitOrStallWaiter)
