"""This node's mirror of one log."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from broker.cluster.queue_storage.blocks import Block
from broker.queues.storage import Log, LogPolicy, Record
from broker.queues.storage.storage import LogStorage, memory_cost
from broker.store.base import LogPoint

ORIGIN = LogPoint(1, 0, 0)


class SharedLog(Log):
    """Grows only by the blocks that NATS has stored. Each node applies retention to its own mirror."""

    def __init__(
        self,
        storage: LogStorage,
        row_id: int,
        block: Block,
        epoch: str,
        policy: LogPolicy,
        compact: Callable[[SharedLog], Awaitable[None]],
    ) -> None:
        super().__init__(storage, row_id, block.name, policy)
        self.epoch = epoch
        self.stored_epoch = block.epoch
        self.defined_at = block.defined_at
        self._restore_lost(block.start)
        self.sequence = 0  # of the last block
        self.writer = ""  # the node that wrote it
        self.has_diverged = False  # its blocks contradict each other, so it can only be deleted
        self.hole_ends: set[int] = set()  # the offsets that follow the holes which have been reported
        self.stored_start = ORIGIN  # as in that block
        self.purged_start = ORIGIN  # NATS is known to hold no block that ends before this
        self._compact = compact

    @property
    def records_count_as_use(self) -> bool:
        """Always True, because a block does not say who has asked for its stream."""
        return True

    def next_block(self) -> Block:
        """Return a block without records that continues this log."""
        start = max(LogPoint(self.oldest, self._start_position, self._start_ms), self.stored_start)
        return Block(self.name, self.stored_epoch, self.defined_at, start, self._end())

    def apply(self, block: Block, records: list[Record], sequence: int) -> None:
        self.sequence = sequence
        self.writer = block.writer
        self.stored_start = block.start
        self.last_ms = block.end.timestamp_ms
        self.policy.size += block.end.position - self._end_position
        self._staged_position = block.end.position
        if block.start.offset == self.oldest:
            self._oldest_ms = max(self._oldest_ms, block.start.timestamp_ms)
        first = records[0] if records else block.end
        if first.offset != self.newest + 1:  # readers fetch the blocks in between from NATS
            self._drop_from_tail(len(self._tail))
            self.newest = first.offset - 1
            self._end_position = first.position
            self._drop_before(block.start)
            if self._watchers:
                self._schedule_wake(self._end())
        if records:
            if first.offset == self.oldest:
                self._oldest_ms = first.timestamp_ms
            self._staged += records
            self.storage.reserve(memory_cost(records))
            self.commit(records[-1].offset)
            if self._tail:
                self.storage.evict_tails(self)
        self._follow_start()
        self._report_change(True)

    def trim_seen(self) -> None:
        super().trim_seen()
        self._follow_start()

    def _follow_start(self) -> None:
        """Drop what another node has deleted. That node has reported any loss."""
        self._drop_before(min([self.stored_start, *self._unseen]))

    async def trim(self, before_offset: int, *, is_moved: bool = False) -> None:
        await super().trim(before_offset, is_moved=is_moved)
        await self._compact(self)
