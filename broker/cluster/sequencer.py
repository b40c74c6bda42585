"""The log of QoS 1 and 2 messages. Every node appends to it, and routes all of it in the same order."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Callable
from itertools import takewhile

from broker.cluster.batch_format import EMPTY_BATCH, PLAIN, kept_entries, read_index
from broker.cluster.congestion import Congestion
from broker.cluster.connection import Stored
from broker.cluster.early_subscriptions import EarlySubscriptions
from broker.cluster.entries import FLAGS_OFFSET, INDEX_BITS, Addressee, Codec, Entry, end_of
from broker.cluster.errors import ClusterError, Fenced
from broker.cluster.follower import RECORD_OVERHEAD_BYTES, Follower
from broker.cluster.late_wills import LateWills
from broker.cluster.members import Members
from broker.cluster.outbox import Batch, Outbox
from broker.cluster.retained import RetainedMessages
from broker.cluster.sieve import Sieve
from broker.cluster.snapshot import Changes, Snapshots
from broker.cluster.streams import Stream
from broker.cluster.tick import Tick
from broker.cluster.trimming import Trimmer
from broker.core.state import Core
from broker.hook.base import Hold
from broker.packet.message import Message
from broker.runtime.diagnostics import LogLimiter
from broker.runtime.timing import monotonic, sleep

log = logging.getLogger("broker.cluster")

TIME_SLICE_SECONDS = 0.01
POLL_SECONDS = 1.0
MAX_LAG_SECONDS = 0.5  # a node that takes longer to catch up asks the others to wait
MAX_UNPAUSED_REPLAY_ROUNDS = 3
MAX_RECENT_BYTES = 16 << 20


class Sequencer:
    def __init__(
        self,
        core: Core,
        stream: Stream,
        codec: Codec,
        congestion: Congestion,
        members: Members,
        snapshots: Snapshots,
    ) -> None:
        self._core = core
        self._stream = stream
        self._lease = stream.nats.lease
        self._codec = codec
        self._congestion = congestion
        self._snapshots = snapshots
        self._error_log = LogLimiter(log, monotonic)
        self._slice_seconds = TIME_SLICE_SECONDS  # what earlier batches have left of the time slice
        self._routing = asyncio.Lock()
        self._recent: deque[Stored] = deque()  # lets a session that moves here be replayed without NATS
        self._recent_bytes = 0
        self._max_recent_bytes = min(MAX_RECENT_BYTES, core.budget.maximum // 16)
        tick = Tick(core.config.cluster.batch_interval, core.store_time.now)
        self.outbox = Outbox(stream.nats, core.budget, self._append, tick)
        self.follower = Follower(stream, self._apply)
        self.retained = RetainedMessages(core)
        self.late_wills = LateWills(self._lease, self._flush_and_catch_up)
        self.early_subscriptions = EarlySubscriptions(core, self._lease, self.follower)
        log_bytes = core.config.cluster.log_bytes
        self.trimmer = Trimmer(stream, log_bytes, self.follower, members, self.retained, snapshots)
        self.sieve = Sieve(lambda key: False)
        core.tree.on_filter_change = self.sieve.count
        self.deliver_to_member: Callable[[Addressee, Message, int, bool], None] = lambda *_: None
        self.must_wait: Callable[[], bool] = lambda: False  # for writes that the routed messages have caused
        self.applied = 0  # the entries up to this position have been routed, and no others
        self.appends = 0
        self.append_seconds = 0.0  # a moving average

    def reset(self) -> None:
        self._recent.clear()
        self._recent_bytes = 0
        self.outbox.reset()
        self.follower.reset()
        self.retained.reset()
        self.late_wills.reset()
        self.early_subscriptions.reset()
        self.trimmer.reset()
        self._routing = asyncio.Lock()

    async def start(self) -> None:
        """Load the retained messages, and follow the log from its present end."""
        last = await self._snapshots.load(self.retained.reset, self._apply_retained)
        self.applied = end_of(last)
        self.follower.start(last)
        self._lease.spawn(self._poll_forever(), is_vital=True)

    def offer(self, stored: Stored) -> None:
        """Take a republished record."""
        self.trimmer.count(stored.sequence, len(stored.data))
        self.follower.offer(stored)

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

    async def catch_up(self, *, is_reply: bool = False) -> None:
        """Wait until everything that was stored before this call has been routed.

        Set *is_reply* if a client waits for this. The wait then also ends when routing waits for memory.
        """
        await self.follower.catch_up(is_reply=is_reply)

    async def _flush_and_catch_up(self) -> None:
        await self.flush()
        await self.catch_up()

    async def reach(self, position: int) -> None:
        """Wait until a saved position is routed here, or a write proves that NATS has lost it."""
        if position > self.applied:
            await self.catch_up()
        if position <= self.applied:
            return
        end = await self.trimmer.append(EMPTY_BATCH)
        await self.follower.reach(end)
        if end <= position >> INDEX_BITS:
            text = "NATS has lost the end of stream %s, so saved sessions may miss messages"
            self._error_log.log(logging.ERROR, "end", "", text, self._stream.name)

    # ---- writing

    def add(
        self, entry: bytes, message: Message, members: tuple[Addressee, ...] = (), append_id: str = ""
    ) -> Batch:
        """Queue an entry. Its batch's hold ends once that is stored, and routed here if there is memory."""
        batch = self.outbox.add(entry, message, members, append_id)
        if batch.hold is None:
            batch.hold = Hold(self._lease.future())
        return batch

    def retain(self, batch: Batch, topic_name: str, entry: bytes) -> None:
        """Store the message of an entry with the flag KEEP on this node, ahead of its *batch*."""
        batch.retained.append((topic_name, entry))
        self.retained.put_own(topic_name, entry, (self.applied >> INDEX_BITS) + 1)

    async def flush(self) -> None:
        """Wait until the entries that were added before this call are stored."""
        await self.outbox.flush()

    async def _append(self, batch: Batch) -> None:
        await self._congestion.wait_for_lagging_nodes(batch.count, batch.size)
        stream = self._stream
        data = batch.encode(stream.nats.max_bytes) if batch.entries else b""
        await self.trimmer.wait_for_room(max(len(data), batch.size))
        started_at = monotonic()
        routed = self.follower.sequence
        sequence = 0
        if data:
            sequence = await self.trimmer.append(data)
            if sequence <= routed:
                raise ClusterError(f"NATS has lost the end of stream {stream.name}")
        if batch.singles:
            writes = [
                self.trimmer.append(PLAIN + entry, append_id) for entry, append_id in batch.singles.values()
            ]
            sequence = max(sequence, *await asyncio.gather(*writes))
        self.appends += 1
        self.append_seconds += (monotonic() - started_at - self.append_seconds) / min(self.appends, 16)
        if batch.retained:
            applied = self._lease.future()
            applied.add_done_callback(lambda _: self.retained.settle(batch.retained))
            self.follower.notify_at(sequence, applied)
        if batch.hold is not None and batch.hold.acknowledgement is not None:
            self.follower.notify_at(sequence, batch.hold.acknowledgement, is_reply=True)

    # ---- routing

    async def _apply(self, stored: Stored) -> None:
        if stored.sequence > (self.applied >> INDEX_BITS) + 1:
            self._lease.fence("batches left the log before this node had routed them (cluster.log_bytes)")
            raise Fenced()
        self.trimmer.count(stored.sequence, len(stored.data))
        self._remember(stored)
        async with self._routing:
            await self.route_batch(stored.data, stored.sequence)
            self.applied = end_of(stored.sequence)
        if self._slice_seconds < 0:  # no entry was for this node
            self._slice_seconds = TIME_SLICE_SECONDS
            await self._yield(self._lease.node_id)

    def _apply_retained(self, changes: Changes, sequence: int, size: int) -> None:
        if changes:
            self.retained.apply(changes, sequence)
        if sequence:
            self.trimmer.count_applied(size)

    async def route_batch(self, data: bytes, sequence: int = 0) -> None:
        """Deliver a batch to this node's subscribers. A batch of QoS 0 messages has no *sequence*."""
        node_id = self._lease.node_id
        self._lease.check(node_id)
        budget = self._core.budget
        router = self._core.router
        tree = self._core.tree
        overflowed = self._core.flow.overflowed
        decode = self._codec.decode
        late_wills = self.late_wills
        yield_at = monotonic() + self._slice_seconds
        index = read_index(data)
        if sequence:
            self._apply_retained(kept_entries(data, index), sequence, len(data))
        start, offsets = index[:2]
        generation: int | None = tree.generation
        numbers = iter(self.sieve.select(index))
        while (number := next(numbers, None)) is not None:
            position = sequence << INDEX_BITS | number
            message, is_direct, members = decode(data, start + offsets[number])
            if not sequence:
                if is_direct and message.retain:
                    late_wills.note_live(message.topic_name)
            elif late_wills.ahead:
                flags = data[start + offsets[number] + FLAGS_OFFSET]
                is_direct |= late_wills.must_repeat(message.topic_name, flags)
            if is_direct:
                router.route(message, to_groups=False)
                if overflowed:
                    self._congestion.note_overflow(message)
            elif self.early_subscriptions.sessions:
                self.early_subscriptions.offer(message, data[start + offsets[number] + FLAGS_OFFSET])
            for addressee in members:
                self.deliver_to_member(addressee, message, position, is_direct)
            if sequence:
                self.applied = position
                if budget.used >= budget.pressure_from and self._congestion.must_wait_for_memory():
                    await self._wait_for_memory()
                while self.must_wait():
                    await sleep(TIME_SLICE_SECONDS)
            if monotonic() > yield_at:
                yield_at = await self._yield(node_id)
            if generation is not None and generation != tree.generation:
                # A session that has just arrived was replayed up to here, and the sieve did not know it.
                generation = None
                numbers = iter(range(number + 1, len(index.topics)))
        self._slice_seconds = yield_at - monotonic()

    async def _wait_for_memory(self) -> None:
        """Leave messages in the log until the subscribers have acknowledged earlier ones."""
        with self.follower.waiting_for_clients():
            while self._congestion.must_wait_for_memory():
                await sleep(TIME_SLICE_SECONDS)

    async def _yield(self, node_id: str) -> float:
        """Let other tasks run, and return the end of the next time slice."""
        await sleep(0)
        self._lease.check(node_id)
        return monotonic() + TIME_SLICE_SECONDS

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
        async for stored in self._stream.read_known(self._stream.subjects, first, last_uncached):
            yield stored
        while recent:
            yield recent.pop()

    async def replay(self, after: int, sieve: Sieve, visit: Callable[[Entry], None]) -> bool:
        """Visit the routed entries after a position that pass *sieve*. Return False if some are gone.

        Routing continues with the next entry, but not before the caller awaits something.
        """
        await self.reach(after)
        is_complete = True
        for _ in range(MAX_UNPAUSED_REPLAY_ROUNDS):
            end = self.applied
            if after >= end:
                return is_complete
            is_complete &= await self._visit_range(after, end, sieve, visit)
            after = end
        async with self._routing:
            return await self._visit_range(after, self.applied, sieve, visit) and is_complete

    async def _visit_range(self, after: int, end: int, sieve: Sieve, visit: Callable[[Entry], None]) -> bool:
        first = max(1, after + 1 >> INDEX_BITS)
        last = end >> INDEX_BITS
        missing = last - first + 1
        yield_at = monotonic() + TIME_SLICE_SECONDS
        node_id = self._lease.node_id
        async for stored in self._read(first, last):
            missing -= 1
            index = read_index(stored.data)
            for number in sieve.select(index):
                position = stored.sequence << INDEX_BITS | number
                if after < position <= end:
                    visit(
                        Entry(position, *self._codec.decode(stored.data, index.start + index.offsets[number]))
                    )
                if monotonic() > yield_at:
                    yield_at = await self._yield(node_id)
            if monotonic() > yield_at:
                yield_at = await self._yield(node_id)
        return missing <= 0
