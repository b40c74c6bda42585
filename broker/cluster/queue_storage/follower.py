"""Follow the blocks of all logs, beginning with the last one of each."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress

from broker.cluster.connection import Stored
from broker.cluster.follower import Follower
from broker.cluster.node import Node
from broker.cluster.queue_storage.blocks import decode_block

logger = logging.getLogger("broker.cluster")

CONCURRENT_READS = 16


class BlockFollower(Follower):
    def __init__(self, node: Node, apply: Callable[[Stored], Awaitable[None]]) -> None:
        super().__init__(node.streams.logs, apply)
        self._counters = node.counters
        node.on_log_record.append(self._on_republished)
        node.on_fence.append(self.reset)

    def _on_republished(self, stored: Stored | None) -> None:
        if stored is None:
            self._lease.spawn(self.catch_up())
        else:
            self.offer(stored)

    async def load(
        self, on_listed: Callable[[set[str]], None], apply_head: Callable[[Stored], Awaitable[None]]
    ) -> None:
        """Apply the last block of every log, and follow the stream until the lease ends."""
        last = (await self._stream.bounds()).last
        subjects = await self._stream.list_subjects(self._stream.subjects)
        on_listed(subjects)

        async def read_heads() -> None:
            while subjects:
                subject = subjects.pop()
                if stored := await self._stream.last(subject) or await self._last_readable(subject, last):
                    await apply_head(stored)

        await asyncio.gather(*(read_heads() for _ in range(CONCURRENT_READS)))
        self.start(last)
        self._release_waiters()
        await self.catch_up()

    async def _last_readable(self, subject: str, end: int) -> Stored | None:
        """Search a subject whose last block NATS does not find. That is damaged, unless all were purged."""
        await self._stream.wait_for_bounds(end)
        if stored := await self._stream.last(subject):
            return stored
        async for each in self._stream.read(subject, 1, end):
            stored = each
        if stored is not None:
            self._counters["lost_queue_messages"] += 1
            with suppress(ValueError):  # the mirror reports that
                block = decode_block(stored.data)
                logger.error(
                    "the messages of %.100r from %d on are missing from NATS stream %s; check the disk of "
                    "its leader",
                    block.name,
                    block.end.offset,
                    self._stream.name,
                )
        return stored
