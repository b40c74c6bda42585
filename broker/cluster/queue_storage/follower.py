"""Follow the blocks of all logs, beginning with the last one of each."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from broker.cluster.connection import Stored
from broker.cluster.follower import Follower
from broker.cluster.node import Node

CONCURRENT_READS = 16


class BlockFollower(Follower):
    def __init__(self, node: Node, apply: Callable[[Stored], Awaitable[None]]) -> None:
        super().__init__(node.streams.logs, apply)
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
                if stored := await self._stream.last(subjects.pop()):
                    await apply_head(stored)

        await asyncio.gather(*(read_heads() for _ in range(CONCURRENT_READS)))
        self.start(last)
        self._release_waiters()
        await self.catch_up()
