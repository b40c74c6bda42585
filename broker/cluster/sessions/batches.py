"""Presents writes to NATS as journal batches, which the output queues know how to wait for."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Any

from broker.store.journal import Journal


class Batches:
    """Advances a journal that has no store. Each batch stands for one future, and they commit in order."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._futures: deque[asyncio.Future[Any]] = deque()
        self._is_scheduled = False

    def add(self, future: asyncio.Future[Any]) -> int:
        """Return a new batch that commits once *future* is done."""
        journal = self._journal
        journal.pending_batch = journal.open_batch
        journal.open_batch += 1
        journal.change_count += 1
        self._futures.append(future)
        future.add_done_callback(self._schedule)
        return journal.pending_batch

    def _schedule(self, future: asyncio.Future[Any]) -> None:
        if not self._is_scheduled:  # a commit notifies every waiter, so many futures share one
            self._is_scheduled = True
            future.get_loop().call_soon(self._commit)

    def _commit(self) -> None:
        self._is_scheduled = False
        number = self._journal.committed_batch
        while self._futures and self._futures[0].done():
            self._futures.popleft()
            number += 1
        if number > self._journal.committed_batch:
            self._journal.mark_committed(number)
