"""The log of QoS 1 and 2 messages. Every node appends to it, and routes all of it in the same order."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Callable
from itertools import takewhile

from broker.cluster.congestion import Congestion
from broker.cluster.connection import Stored
from broker.cluster.entries import BATCH_VERSION, INDEX_BITS, Addressee, Codec, Entry, end_of
from broker.cluster.errors import ClusterError
from broker.cluster.follower import RECORD_OVERHEAD_BYTES, Follower
from broker.cluster.outbox import Batch, Outbox
from broker.cluster.streams import Stream
from broker.core.state import Core
from broker.hook.base import Hold
from broker.packet.message import Message
from broker.timing import monotonic, sleep

log = logging.getLogger("broker.cluster")

TIME_SLICE_SECONDS = 0.01
POLL_SECONDS = 1.0
MAX_LAG_SECONDS = 0.5  # a node that takes longer to catch up asks the others to wait
MAX_UNPAUSED_REPLAY_ROUNDS = 3
MAX_RECENT_BYTES = 16 << 20


class Sequencer:
    def __init__(self, core: Core, stream: Stream, codec: Codec, congestion: Congestion) -> None:
        self._core = core
        self._stream = stream
        self._lease = stream.nats.lease
        self._codec = codec
        self._congestion = congestion
        self._slice_seconds = TIME_SLICE_SECONDS  # what earlier batches have left of the time slice
        self._routing = asyncio.Lock()
        self._recent: deque[Stored] = deque()  # lets a session that moves here be replayed without NATS
        self._recent_bytes = 0
        self._max_recent_bytes = min(MAX_RECENT_BYTES, core.budget.maximum // 16)
        self.outbox = Outbox(stream.nats, core.budget, self._append)
        self.follower = Follower(stream, self._apply)
        self.deliver_to_member: Callable[[Addressee, Message, int], None] = lambda *_: None
        self.applied = 0  # the entries up to this position have been routed, and no others
        self.appends = 0
        self.append_seconds = 0.0  # a moving average

    def reset(self) -> None:
        self._recent.clear()
        self._recent_bytes = 0
        self.outbox.reset()
        self.follower.reset()
        self._routing = asyncio.Lock()

    async def start(self) -> None:
        """Follow the log from its present end."""
        last = (await self._stream.bounds()).last
        self.applied = end_of(last)
        self.follower.start(last)
        self._lease.spawn(self._poll_forever(), is_vital=True)

    async def _poll_forever(self) -> None:
        """Find records whose republished copy was lost, and slow the cluster while this node lags."""
        while True:
            caught_up = self._lease.spawn(self.catch_up())
            await asyncio.wait([caught_up], timeout=MAX_LAG_SECONDS)
            if caught_up.done():
                await sleep(POLL_SECONDS)
            while not caught_up.done():
                if self.follower.sequence < self.follower.bounds.last:
                    self._congestion.report_lag()
                await asyncio.wait([caught_up], timeout=0.1)

    async def catch_up(self) -> None:
        """Wait until everything that was stored before this call has been routed."""
        await self.follower.catch_up()

    async def reach(self, position: int) -> None:
        if position > self.applied:
            await self.catch_up()  # NATS may have lost the position in a power failure, so do not wait for it

    # ---- writing

    def add(self, entry: bytes, publisher: str, append_id: str = "") -> Batch:
        """Queue an entry. The hold of its batch ends when that is stored and has been routed on this node."""
        batch = self.outbox.add(entry, publisher, append_id)
        if batch.hold is None:
            batch.hold = Hold(self._lease.future())
        return batch

    async def flush(self) -> None:
        """Wait until the entries that were added before this call are stored."""
        await self.outbox.flush()

    async def _append(self, batch: Batch) -> None:
        await self._congestion.wait_for_lagging_nodes(batch.count, batch.size)
        started_at = monotonic()
        routed = self.follower.sequence
        stream = self._stream
        sequence = 0
        if batch.entries:
            sequence = await stream.append(stream.subjects, batch.encode())
            if sequence <= routed:
                raise ClusterError(f"NATS has lost the end of stream {stream.name}")
        if batch.singles:
            writes = [
                stream.append(stream.subjects, BATCH_VERSION + entry, append_id=append_id)
                for entry, append_id in batch.singles.values()
            ]
            sequence = max(sequence, *await asyncio.gather(*writes))
        self.appends += 1
        self.append_seconds += (monotonic() - started_at - self.append_seconds) / min(self.appends, 16)
        if batch.hold is not None and batch.hold.acknowledgement is not None:
            self.follower.notify_at(sequence, batch.hold.acknowledgement)

    # ---- routing

    async def _apply(self, stored: Stored) -> None:
        missed = stored.sequence - (self.applied >> INDEX_BITS) - 1
        if missed > 0:
            log.error("%d batches left the log before this node had routed them (cluster.log_bytes)", missed)
            self._core.dropped("", None, "log_trimmed")
        self._remember(stored)
        async with self._routing:
            await self.route_batch(stored.data, stored.sequence)
            self.applied = end_of(stored.sequence)

    async def route_batch(self, data: bytes, sequence: int = 0) -> None:
        """Deliver a batch to this node's subscribers. A batch of QoS 0 messages has no *sequence*."""
        node_id = self._lease.node_id
        self._lease.check(node_id)
        budget = self._core.budget
        router = self._core.router
        overflowed = self._core.flow.overflowed
        entries = self._codec.decode_batch(data, sequence, router.tree)
        yield_at = monotonic() + self._slice_seconds
        for position, message, is_direct, members in entries:
            if is_direct:
                router.route(message, to_groups=False)
                if overflowed:
                    self._congestion.note_overflow(message)
            for addressee in members:
                self.deliver_to_member(addressee, message, position)
            if sequence:
                self.applied = position
                if budget.used >= budget.maximum:
                    await self._congestion.wait_for_memory()
            if monotonic() > yield_at:
                await sleep(0)
                self._lease.check(node_id)
                yield_at = monotonic() + TIME_SLICE_SECONDS
        self._slice_seconds = yield_at - monotonic()

    # ---- reading again

    def _remember(self, stored: Stored) -> None:
        self._recent.append(stored)
        self._recent_bytes += len(stored.data) + RECORD_OVERHEAD_BYTES
        while self._recent_bytes > self._max_recent_bytes:
            self._recent_bytes -= len(self._recent.popleft().data) + RECORD_OVERHEAD_BYTES

    async def _read(self, first: int, last: int) -> AsyncIterator[Stored]:
        newest_first = takewhile(lambda stored: stored.sequence >= first, reversed(self._recent))
        recent = [stored for stored in newest_first if stored.sequence <= last]
        last_uncached = recent[-1].sequence - 1 if recent else last
        async for stored in self._stream.read(self._stream.subjects, first, last_uncached):
            yield stored
        while recent:
            yield recent.pop()

    async def replay(self, after: int, visit: Callable[[Entry], None]) -> bool:
        """Visit the routed entries after a position. Return False if some have left the log.

        Routing continues with the next entry, but not before the caller awaits something.
        """
        await self.reach(after)
        is_complete = True
        for _ in range(MAX_UNPAUSED_REPLAY_ROUNDS):
            end = self.applied
            if after >= end:
                return is_complete
            is_complete &= await self._visit_range(after, end, visit)
            after = end
        async with self._routing:
            return await self._visit_range(after, self.applied, visit) and is_complete

    async def _visit_range(self, after: int, end: int, visit: Callable[[Entry], None]) -> bool:
        first = max(1, after + 1 >> INDEX_BITS)
        last = end >> INDEX_BITS
        missing = last - first + 1
        yield_at = monotonic() + TIME_SLICE_SECONDS
        node_id = self._lease.node_id
        async for stored in self._read(first, last):
            missing -= 1
            for entry in map(Entry._make, self._codec.decode_batch(stored.data, stored.sequence)):
                if after < entry.position <= end:
                    visit(entry)
                if monotonic() > yield_at:
                    await sleep(0)
                    self._lease.check(node_id)
                    yield_at = monotonic() + TIME_SLICE_SECONDS
        return missing <= 0
