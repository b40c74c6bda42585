"""Collects entries into batches and sends one batch at a time. The next one fills meanwhile.

NATS recognizes a repeated write by its append ID, so an entry with such an ID needs a record of its own. A
batch sends these *singles* side by side, after its other entries. To keep each publisher's order, whatever
follows a publisher's single goes into a later batch.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable

from broker.cluster.batch_format import Choice, encode_batch
from broker.cluster.connection import NatsConnection
from broker.cluster.entries import Addressee
from broker.cluster.lease import Lease
from broker.cluster.tick import Tick
from broker.hook.base import Hold
from broker.packet.message import Message
from broker.runtime.futures import resolve
from broker.runtime.timing import monotonic
from broker.store.budget import ByteBudget

MAX_WAITING_BYTES = 8 << 20  # above this, publishers are not read
MAX_BATCH_BYTES = 256 << 10  # a larger message has a batch to itself
MAX_BATCH_ENTRIES = 4096
MAX_PACED_ENTRIES = 128  # a batch with this many does not wait for the tick
MAX_BATCH_SINGLES = 128  # the renewal of the lease queues behind their requests
ENTRY_OVERHEAD_BYTES = 300


class Batch:
    def __init__(self, lease: Lease) -> None:
        self.entries: list[bytes] = []
        self.topics: list[str] = []  # of `entries`
        self.choices: list[Choice] = []
        self.singles: dict[str, tuple[bytes, str]] = {}  # an entry and its append ID, by publisher
        self.size = 0
        self.is_urgent = False  # it does not wait for the tick
        self.retained: list[tuple[str, bytes]] = []  # the topics and entries that are stored here already
        self.prerequisite: asyncio.Future[None] | None = None  # the batch is not sent before this is done
        self.sent: asyncio.Future[None] = lease.future()
        self.hold: Hold | None = None  # what its publishers wait for

    @property
    def count(self) -> int:
        return len(self.entries) + len(self.singles)

    def encode(self, max_bytes: int) -> bytes:
        return encode_batch(self.entries, self.topics, self.choices, max_bytes)


class Outbox:
    def __init__(
        self, nats: NatsConnection, budget: ByteBudget, send: Callable[[Batch], Awaitable[None]], tick: Tick
    ) -> None:
        self._nats = nats
        self._lease = nats.lease
        self._budget = budget
        self._send = send
        self._tick = tick
        self._maximum_bytes = min(MAX_WAITING_BYTES, budget.maximum // 16)
        self._waiting_bytes = 0
        self.reset()

    def reset(self) -> None:
        """Forget the batches of an ended lease."""
        self._budget.release(self._waiting_bytes)
        self._waiting_bytes = 0
        self._batches: deque[Batch] = deque()  # the first is being sent
        self._open: Batch | None = None
        self._latest_singles: dict[str, Batch] = {}  # by publisher
        self._batch_bytes = 0  # the limit of the open batch
        self.room: asyncio.Future[None] | None = None  # set while the outbox is full

    def add(
        self, entry: bytes, message: Message, members: tuple[Addressee, ...] = (), append_id: str = ""
    ) -> Batch:
        """Queue the entry of a message and its chosen members, and return its batch."""
        publisher = message.client_id
        batch = self._open
        size = len(entry)
        if (
            batch is None
            or publisher in batch.singles
            or len(batch.singles) >= MAX_BATCH_SINGLES
            or batch.size + size >= self._batch_bytes
            or len(batch.entries) >= MAX_BATCH_ENTRIES
        ):
            batch = self._begin_batch()
        if append_id:
            batch.singles[publisher] = (entry, append_id)
            self._latest_singles[publisher] = batch
        else:
            for addressee in members:
                batch.choices.append((len(batch.entries), addressee))
            batch.entries.append(entry)
            batch.topics.append(message.topic_name)
        batch.size += size
        self._tick.added_at = monotonic()
        if append_id or len(batch.entries) >= MAX_PACED_ENTRIES:
            self._hurry()
        self._budget.used += size + ENTRY_OVERHEAD_BYTES
        self._waiting_bytes += size + ENTRY_OVERHEAD_BYTES
        if self._waiting_bytes > self._maximum_bytes and self.room is None:
            self.room = self._lease.future()
            self._hurry()
        return batch

    def _hurry(self) -> None:
        """Send the newest batch, which must exist, without waiting for the tick."""
        self._batches[-1].is_urgent = True
        self._tick.interrupt()

    def _begin_batch(self) -> Batch:
        if not self._batches:
            self._lease.spawn(self._send_all(), is_vital=True)
        elif self._open is not None:  # it is full
            self._hurry()
        batch = Batch(self._lease)
        self._batches.append(batch)
        self._open = batch
        self._batch_bytes = min(MAX_BATCH_BYTES, self._nats.max_bytes)
        return batch

    def pending(self) -> asyncio.Future[None] | None:
        """Return the future of the newest unsent batch."""
        return self._batches[-1].sent if self._batches else None

    async def flush(self) -> None:
        """Wait until the entries that were added before this call have been sent."""
        self._lease.check(self._lease.node_id)
        if self._batches:
            self._hurry()
            await asyncio.shield(self._batches[-1].sent)

    async def flush_singles(self, publisher: str) -> None:
        """Wait until the publisher's entries with an append ID have been sent."""
        if batch := self._latest_singles.get(publisher):
            await asyncio.shield(batch.sent)

    async def _send_all(self) -> None:
        node_id = self._lease.node_id
        while self._batches:
            batch = self._batches[0]
            if not batch.is_urgent:
                await self._tick.wait()
            if batch is self._open:
                self._open = None
            if batch.prerequisite is not None:
                await asyncio.shield(batch.prerequisite)
            await self._send(batch)
            self._lease.check(node_id)
            self._batches.popleft()
            self._tick.note_sent(has_more=bool(self._batches))
            resolve(batch.sent)
            size = batch.size + batch.count * ENTRY_OVERHEAD_BYTES
            for publisher in batch.singles:
                if self._latest_singles[publisher] is batch:
                    del self._latest_singles[publisher]
            batch.entries.clear()
            batch.singles.clear()
            batch.topics.clear()
            batch.choices.clear()
            self._budget.release(size)
            self._waiting_bytes -= size
            if self._waiting_bytes <= self._maximum_bytes:
                resolve(self.room)
                self.room = None
