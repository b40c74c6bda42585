"""Collects entries into batches and sends one batch at a time. The next one fills meanwhile."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable

from broker.cluster.connection import Connection
from broker.cluster.entries import BATCH_VERSION
from broker.cluster.lease import Lease
from broker.futures import resolve
from broker.hook.base import Hold
from broker.store.budget import ByteBudget

MAX_WAITING_BYTES = 8 << 20  # above this, publishers are not read
MAX_BATCH_BYTES = 256 << 10  # a larger message has a batch to itself
MAX_BATCH_ENTRIES = 4096
ENTRY_OVERHEAD_BYTES = 300


class Batch:
    def __init__(self, lease: Lease, append_id: str) -> None:
        self.entries: list[bytes] = []
        self.size = 0
        self.append_id = append_id
        self.retained: asyncio.Future[None] | None = None  # the batch waits for its retained messages
        self.sent: asyncio.Future[None] = lease.future()
        self.hold: Hold | None = None  # what its publishers wait for

    def encode(self) -> bytes:
        return b"".join((BATCH_VERSION, *self.entries))


class Outbox:
    def __init__(
        self, nats: Connection, budget: ByteBudget, send: Callable[[Batch], Awaitable[None]]
    ) -> None:
        self._nats = nats
        self._lease = nats.lease
        self._budget = budget
        self._send = send
        self._maximum_bytes = min(MAX_WAITING_BYTES, budget.maximum // 16)
        self._waiting_bytes = 0
        self.reset()

    def reset(self) -> None:
        """Forget the batches of an ended lease."""
        self._budget.release(self._waiting_bytes)
        self._waiting_bytes = 0
        self._batches: deque[Batch] = deque()  # the first is being sent
        self._open: Batch | None = None
        self._batch_bytes = 0  # the limit of the open batch
        self.room: asyncio.Future[None] | None = None  # set while the outbox is full

    def add(self, entry: bytes, append_id: str = "") -> Batch:
        """Queue an entry and return its batch. An entry with an *append_id* has a batch to itself."""
        batch = self._open
        size = len(entry)
        if (
            batch is None
            or append_id
            or batch.size + size >= self._batch_bytes
            or len(batch.entries) >= MAX_BATCH_ENTRIES
        ):
            batch = self._begin_batch(append_id)
        batch.entries.append(entry)
        batch.size += size
        self._budget.used += size + ENTRY_OVERHEAD_BYTES
        self._waiting_bytes += size + ENTRY_OVERHEAD_BYTES
        if self._waiting_bytes > self._maximum_bytes and self.room is None:
            self.room = self._lease.future()
        return batch

    def _begin_batch(self, append_id: str) -> Batch:
        if not self._batches:
            self._lease.spawn(self._send_all(), is_vital=True)
        batch = Batch(self._lease, append_id)
        self._batches.append(batch)
        self._open = None if append_id else batch
        self._batch_bytes = min(MAX_BATCH_BYTES, self._nats.max_bytes)
        return batch

    def pending(self) -> asyncio.Future[None] | None:
        """Return the future of the newest unsent batch."""
        return self._batches[-1].sent if self._batches else None

    async def flush(self) -> None:
        """Wait until the entries that were added before this call have been sent."""
        self._lease.check(self._lease.node_id)
        if self._batches:
            await asyncio.shield(self._batches[-1].sent)

    async def _send_all(self) -> None:
        node_id = self._lease.node_id
        while self._batches:
            batch = self._batches[0]
            if batch is self._open:
                self._open = None
            if batch.retained is not None:
                await asyncio.shield(batch.retained)
            await self._send(batch)
            self._lease.check(node_id)
            self._batches.popleft()
            resolve(batch.sent)
            size = batch.size + len(batch.entries) * ENTRY_OVERHEAD_BYTES
            batch.entries.clear()
            self._budget.release(size)
            self._waiting_bytes -= size
            if self._waiting_bytes <= self._maximum_bytes:
                resolve(self.room)
                self.room = None
