"""Write blocks by compare-and-set on the preceding one, so that offsets have no holes."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from itertools import count

from broker.cluster.connection import Stored
from broker.cluster.errors import WriteConflict
from broker.cluster.node import Node
from broker.cluster.queue_storage.access import store_errors, unavailable
from broker.cluster.queue_storage.blocks import Block
from broker.cluster.queue_storage.deleted_streams import add_deleted_stream, read_lost_ms
from broker.cluster.queue_storage.log import ORIGIN, SharedLog
from broker.cluster.queue_storage.storage import SharedStorage
from broker.queues.names import QUEUE
from broker.runtime.locks import KeyedLocks
from broker.runtime.timing import sleep

STARVING_EVENT = "logs-starving"
CONFLICTS_BEFORE_STARVING = 2
GIVE_WAY_SECONDS = 0.005


class BlockWriter:
    """Has one write in flight for each log."""

    def __init__(
        self,
        node: Node,
        storage: SharedStorage,
        get_log: Callable[[str], SharedLog | None],
        reach: Callable[[int], Awaitable[None]],
    ) -> None:
        self._node = node
        self._storage = storage
        self._get_log = get_log
        self._reach = reach
        self._locks = KeyedLocks()
        self._give_way: set[str] = set()
        self._unseen: dict[str, bytes] = {}  # the blocks under way that the mirror has not had, by subject
        node.on_event(STARVING_EVENT, self._on_starving)

    def _on_starving(self, sender: str, data: bytes) -> None:
        """The last writer learns of its success first, so it would win every race unless it paused."""
        log = self._get_log(data.decode())
        if log is not None and log.writer == self._node.id and log.name not in self._give_way:
            self._give_way.add(log.name)
            asyncio.get_running_loop().call_later(1, self._give_way.discard, log.name)

    def note_stored(self, stored: Stored) -> None:
        """Take each block that the mirror applies."""
        if self._unseen.get(stored.subject) == stored.data:
            del self._unseen[stored.subject]

    async def write(self, name: str, fill: Callable[[Block, SharedLog | None], bool]) -> None:
        """Store the log's next block and wait until the mirror has it. This defines an unknown log.

        *fill* completes the block, or returns False to write nothing. It runs again after each conflict.
        """
        subject = self._storage.subject(name)
        async with self._locks.lock(name):
            if name in self._give_way:
                await sleep(GIVE_WAY_SECONDS)
                self._give_way.discard(name)
            with store_errors():
                for attempt in count(1):
                    previous = lost_ms = 0
                    if self._get_log(name) is None:
                        previous = await self._catch_up(subject)
                        if not name.startswith(QUEUE):
                            lost_ms = await read_lost_ms(self._node.shared, name)
                    log = self._get_log(name)
                    block = self._first_block(name, lost_ms) if log is None else log.next_block()
                    block.previous = previous if log is None else log.sequence
                    block.writer = self._node.id
                    if not fill(block, log):
                        return
                    if log is not None and not block.is_deleted:
                        self._storage.check_intact(log)
                    elif log is not None and log.policy.is_history:
                        await add_deleted_stream(self._node.shared, name, log.last_ms)
                    if await self._try_append(subject, block, log):
                        if log is not None and not block.is_deleted:
                            self._storage.check_intact(log)
                        return
                    if attempt >= CONFLICTS_BEFORE_STARVING:
                        self._node.emit(STARVING_EVENT, name.encode())
                    if log is not None and log.sequence == block.previous and not log.deleted:
                        raise unavailable(f"another program has changed the NATS subject {subject}")

    async def _try_append(self, subject: str, block: Block, log: SharedLog | None) -> bool:
        """Return False if another block has come first. The mirror then has that one.

        NATS also reports a conflict if an unanswered attempt was stored and has been trimmed since. The
        mirror knows better, because no block is purged before all nodes have applied it.
        """
        data = self._unseen[subject] = block.encode()
        try:
            await self._reach(await self._node.streams.logs.append(subject, data, block.previous))
            return True
        except WriteConflict:
            if log is None or log.sequence == block.previous:
                await self._catch_up(subject)
            return subject not in self._unseen
        finally:
            self._unseen.pop(subject, None)

    def _first_block(self, name: str, lost_ms: int) -> Block:
        start = ORIGIN._replace(timestamp_ms=lost_ms)
        return Block(name, secrets.token_hex(8), self._storage.time.now(), start, ORIGIN)

    async def _catch_up(self, subject: str) -> int:
        """Bring the mirror up to the subject's last block, and return its sequence or 0."""
        last = await self._node.streams.logs.last(subject)
        if last is None:
            return 0
        await self._reach(last.sequence)
        return last.sequence
