"""Holds the reads and commits of a broker's store until the test releases them.

They are held on their way to the writer thread, so a read can overtake a commit. That also happens in a
real broker: when a batch is kept open, waits for a hook or has to be written again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from broker import Broker
from broker.store.base import Batch, DurableStore
from tests.support.durable import committed, journal_of
from tests.support.waiting import until


class HeldStore:
    """An asynchronous context manager. Leaving it releases everything."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._journal = journal_of(broker)
        self._writer: Any = self._journal._writer
        self._submit = self._writer.submit
        self._query = self._writer.query
        self._reads: list[tuple[asyncio.Event, asyncio.Task[Any]]] = []
        self._batch: Batch | None = None  # the journal submits one at a time

    async def __aenter__(self) -> HeldStore:
        await committed(self._broker)
        self._writer.submit = self._hold_commit
        self._writer.query = self._hold_read
        return self

    async def __aexit__(self, *_: object) -> None:
        del self._writer.submit
        del self._writer.query
        if self._batch is not None:
            self._submit(self._batch)
        for released, _answer in self._reads:
            released.set()

    def _hold_commit(self, batch: Batch) -> None:
        self._batch = batch

    def _hold_read(self, read: Callable[[DurableStore], Any]) -> asyncio.Task[Any]:
        released = asyncio.Event()

        async def read_when_released() -> Any:
            await released.wait()
            return await self._query(read)

        answer = asyncio.create_task(read_when_released())
        self._reads.append((released, answer))
        return answer

    async def next_batch(self) -> Batch | None:
        """Return the batch that waits for its commit, or None if all changes are committed."""
        await until(lambda: self._batch is not None or not self._journal.pending_batch)
        return self._batch

    async def release_commit(self) -> None:
        """Commit one batch, if there is one, and wait until the broker knows."""
        batch = await self.next_batch()
        if batch is not None:
            self._batch = None
            self._submit(batch)
            await until(lambda: self._journal.committed_batch >= batch.number)

    async def release_read(self) -> None:
        """Run the oldest read, if there is one, and wait for its answer."""
        if self._reads:
            released, answer = self._reads.pop(0)
            released.set()
            await asyncio.wait([answer])
