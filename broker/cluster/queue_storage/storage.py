"""Read the records that are older than a log's tail from NATS."""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Set
from contextlib import aclosing, suppress

from broker.cluster.node import Node
from broker.cluster.queue_storage.access import store_errors, unavailable
from broker.cluster.queue_storage.blocks import Block, decode_block
from broker.cluster.queue_storage.claims import claimed_logs
from broker.cluster.queue_storage.log import SharedLog
from broker.cluster.streams import name_hash
from broker.queues.names import QUEUE, dead_log_name
from broker.queues.storage import Record
from broker.queues.storage.storage import LOW_MEMORY_READ_RECORDS, MAX_READ_BYTES, LogStorage, is_at_or_after
from broker.runtime.bounded import BoundedCache
from broker.store.base import LogPoint

logger = logging.getLogger("broker.cluster")

MAX_BOOKMARKS = 4096
MAX_BLOCKS_PER_READ = 64
RELEASE_WINDOW_MS = 120_000


def _divergence(log: SharedLog) -> str:
    return (
        f"the records of {log.name!r:.100} in NATS contradict each other, as after servers of different "
        "versions have run together; restore a backup, or delete it"
    )


class SharedStorage(LogStorage):
    """Finds a block by bisection over the stream's sequences, so a log needs no index."""

    def __init__(self, node: Node) -> None:
        super().__init__(node.core.journal, node.core.budget, node.core.store_time)
        self._node = node
        self.logs: dict[int, SharedLog] = {}  # by row ID
        # The sequence at which a sequential reader continues, by row ID and offset.
        self._bookmarks = BoundedCache[tuple[int, int], int](MAX_BOOKMARKS)

    @property
    def is_readable(self) -> bool:
        return self._node.is_available

    @property
    def is_short(self) -> bool:
        return self._node.quota.is_short

    def is_being_retried(self, log_name: str) -> bool:
        return any(log_name == dead_log_name(name.removeprefix(QUEUE)) for name in claimed_logs(self._node))

    @property
    def clock_offset(self) -> float:
        """Stored expiry times are on the wall clock, which the nodes have in common."""
        return self.time.now() - self._node.core.clock()

    def subject(self, log_name: str) -> str:
        return self._node.streams.logs.subject(name_hash(log_name))

    def note_divergence(self, log: SharedLog, sequence: int) -> None:
        """Stop serving a log, because the block at *sequence* does not continue the one before it."""
        if not log.has_diverged:
            log.has_diverged = True
            self._node.counters["diverged_logs"] += 1
            stream_name = self._node.streams.logs.name
            logger.error("%s (record %d of stream %s)", _divergence(log), sequence, stream_name)

    def check_intact(self, log: SharedLog) -> None:
        """Raise StoreUnavailable if the log has diverged."""
        if log.has_diverged:
            raise unavailable(_divergence(log))

    async def read(self, log_id: int, start: int, limit: int) -> list[Record]:
        log = self.logs.get(log_id)
        end = 0 if log is None else log.newest + 1
        found = await self._read(log_id, start, limit)
        if log is None or (found[0].offset if found else end) <= start:
            return found
        with store_errors():
            stream = self._node.streams.logs
            await stream.wait_for_bounds(log.sequence)  # a leader that was just elected may lag
            found = await self._read(log_id, start, limit)
            last = await stream.last(self.subject(log.name))
        with suppress(ValueError):  # the mirror has reported that block
            block = None if last is None else decode_block(last.data)
            if block is not None and block.epoch == log.stored_epoch and not block.is_deleted:
                self._note_hole(log, max(start, block.start.offset), found[0].offset if found else end)
        return found

    def _note_hole(self, log: SharedLog, start: int, end: int) -> None:
        """Report the offsets from *start* to before *end*, which retention has not deleted."""
        if start < end and end not in log.hole_ends:
            log.hole_ends.add(end)
            self._node.counters["lost_queue_messages"] += end - start
            logger.error(
                "messages %d to %d of %.100r are missing from NATS stream %s, and readers skip them; "
                "check the disk of its leader",
                start,
                end - 1,
                log.name,
                self._node.streams.logs.name,
            )

    async def _read(self, log_id: int, start: int, limit: int) -> list[Record]:
        if self.budget.used > self.budget.maximum // 2:
            limit = min(limit, LOW_MEMORY_READ_RECORDS)
        found: list[Record] = []
        blocks_left = MAX_BLOCKS_PER_READ
        bookmark = self._bookmarks.get((log_id, start), 0)
        async with self._read_slots, aclosing(self._scan(log_id, LogPoint(start, 0, 0), bookmark)) as blocks:
            async for sequence, records in blocks:
                if found and records[0].offset != found[-1].offset + 1:
                    break  # overtaken by retention
                found += records
                bookmark = sequence if len(found) > limit else sequence + 1
                blocks_left -= 1
                size = found[-1].position + found[-1].size - found[0].position
                if len(found) >= limit or size >= MAX_READ_BYTES or not blocks_left:
                    break
        del found[limit:]
        if found:
            self._bookmarks.store((log_id, found[-1].offset + 1), bookmark)
        return found

    async def find(self, log_id: int, point: LogPoint, newest: int) -> Record | None:
        async with self._read_slots, aclosing(self._scan(log_id, point)) as blocks:
            async for _, records in blocks:
                return records[0] if records[0].offset <= newest else None
        return None

    async def _scan(
        self, log_id: int, point: LogPoint, sequence: int = 0
    ) -> AsyncGenerator[tuple[int, list[Record]], None]:
        """Yield the records from *point*, block by block, with the sequence of each block."""
        log = self.logs.get(log_id)
        if log is None:
            return
        self.check_intact(log)
        sequence = sequence or await self.locate(log, point)
        block_sequence = 0  # of the block before
        while following := await self._next_block(log, sequence, log.sequence):
            if block_sequence > following[1].previous and following[1].epoch == log.stored_epoch:
                self.note_divergence(log, following[0])
            self.check_intact(log)
            sequence, block = following
            block_sequence = sequence
            try:
                records = [each for each in block.records(self.clock_offset) if is_at_or_after(each, point)]
            except ValueError as error:
                raise unavailable(f"block {sequence} in NATS is damaged: {error}") from None
            if records:
                yield sequence, records
            sequence += 1

    async def locate(self, log: SharedLog, point: LogPoint) -> int:
        """Return the sequence of the first block that reaches *point*, or else of the last block."""
        low = 1
        found = log.sequence
        high = found - 1
        while low <= high:
            middle = (low + high) // 2
            following = await self._next_block(log, middle, high)
            if following is None:
                high = middle - 1
                continue
            sequence, block = following
            if block.epoch == log.stored_epoch and block.reaches(point):
                found = sequence
                high = min(middle - 1, block.previous)
            else:
                low = sequence + 1
        return found

    async def _next_block(self, log: SharedLog, first: int, last: int) -> tuple[int, Block] | None:
        if first > last:
            return None
        with store_errors():
            stored = await self._node.streams.logs.next(self.subject(log.name), first)
        if stored is None or stored.sequence > last:
            return None
        try:
            return stored.sequence, decode_block(stored.data)
        except ValueError as error:
            raise unavailable(f"block {stored.sequence} in NATS is damaged: {error}") from None

    async def find_releases(self, log: SharedLog, wanted: Set[bytes]) -> dict[bytes, int]:
        """Return the offsets of those QoS 2 messages that are in the last two minutes of the log."""
        start = await self.locate(log, LogPoint(1, 0, log.last_ms - RELEASE_WINDOW_MS))
        found = {}
        async for stored in self._node.streams.logs.read(self.subject(log.name), start, log.sequence):
            releases = decode_block(stored.data).releases
            found.update({key: offset for key, offset in releases.items() if key in wanted})
        return found
