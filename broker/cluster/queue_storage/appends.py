"""Collect the appends to each log into blocks, while its previous block is being written."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial

from broker.cluster.node import Node
from broker.cluster.queue_storage.access import store_errors, unavailable
from broker.cluster.queue_storage.blocks import BLOCK_OVERHEAD_BYTES, RELEASE, Block
from broker.cluster.queue_storage.log import SharedLog
from broker.cluster.queue_storage.storage import SharedStorage
from broker.cluster.queue_storage.writer import BlockWriter
from broker.errors import Conflict, MqttError, QuotaExceeded
from broker.packet.message import Message
from broker.queues.names import refusal
from broker.queues.storage import Append, Retention
from broker.queues.storage.policy import check_fits
from broker.queues.storage.storage import RECORD_OVERHEAD_BYTES
from broker.runtime.futures import fail
from broker.store.chunks import FULL_CHUNK_BYTES, MAX_CHUNK_RECORDS

MAX_WAITING_BYTES = 8 << 20  # above this, publishers are not read
APPEND_OVERHEAD_BYTES = 3 * RECORD_OVERHEAD_BYTES


class SharedAppend(Append):
    """An append whose `logs` and `offsets` are known only once it is stored."""

    def __init__(
        self, names: Sequence[str], message: Message, encoded: bytes, expect: int | None, owned: bool
    ) -> None:
        super().__init__([], message, owned, None)
        self.names = names
        self.encoded = encoded
        self.expect = expect
        self.release_key = b""  # identifies a QoS 2 message of a kept session
        self.may_be_stored = False  # by the node that had that session before
        self.found_at: dict[str, int] = {}  # the offsets at which another node has stored it, by log name
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.deleted_logs: tuple[str, ...] = ()  # of handlers; they were deleted while it waited
        self._results: dict[str, tuple[SharedLog, int]] = {}

    @property
    def future(self) -> asyncio.Future[None]:
        return self.done

    @property
    def memory_cost(self) -> int:
        """The bytes that it counts for in each log while it waits."""
        return len(self.encoded) + APPEND_OVERHEAD_BYTES

    async def wait(self) -> None:
        await asyncio.shield(self.done)

    def stored(self, log: SharedLog, offset: int) -> None:
        self._results[log.name] = (log, offset)
        self._finish_if_complete()

    def skip(self, name: str) -> None:
        self.names = [each for each in self.names if each != name]
        self._finish_if_complete()

    def _finish_if_complete(self) -> None:
        if len(self._results) == len(self.names):
            self.logs = [self._results[name][0] for name in self.names]
            self.offsets = [self._results[name][1] for name in self.names]
            if self.on_commit is not None and self.logs:
                self.on_commit(self)
            self.done.set_result(None)

    def fail(self, error: MqttError) -> None:
        fail(self.done, error)


Outcomes = dict[SharedAppend, int | MqttError]


@dataclass(frozen=True, slots=True)
class Mirror:
    """What the appender needs from the registry of logs."""

    get: Callable[[str], SharedLog | None]
    retention_for: Callable[[str], Retention]
    catch_up: Callable[[], Awaitable[None]]
    after_append: Callable[[SharedLog], None]


class SharedAppender:
    def __init__(self, node: Node, storage: SharedStorage, writer: BlockWriter, mirror: Mirror) -> None:
        self._node = node
        self._storage = storage
        self._writer = writer
        self._mirror = mirror
        self._waiting: dict[str, deque[SharedAppend]] = {}  # by log name; each has a task
        self._waiting_bytes = 0
        node.on_fence.append(self.fail_all)

    @property
    def is_congested(self) -> bool:
        return self._waiting_bytes > min(MAX_WAITING_BYTES, self._storage.budget.maximum // 8)

    def _room(self, name: str) -> int:
        return self._node.nats.max_bytes - BLOCK_OVERHEAD_BYTES - len(name.encode())

    def check(self, names: Sequence[str], size: int) -> None:
        """Raise MqttError if NATS cannot take a record of this size."""
        if self._node.state not in ("ready", "unavailable"):
            raise unavailable("this node is not part of the cluster at the moment")
        if any(size + RELEASE.size > self._room(name) for name in names):
            raise refusal(QuotaExceeded, "the message is larger than max_payload of the NATS server")

    def add(self, append: SharedAppend) -> None:
        for name in append.names:
            if name not in self._waiting:
                self._waiting[name] = deque()
                self._node.spawn(self._drain(name, self._waiting[name]))
            self._waiting[name].append(append)
            self._waiting_bytes += append.memory_cost
            self._storage.reserve(append.memory_cost)

    def note_releases(self, name: str, releases: dict[bytes, int]) -> None:
        """Skip the waiting QoS 2 messages that another node has stored, because their session has moved."""
        for append in self._waiting.get(name, ()):
            if append.release_key in releases:
                append.found_at[name] = releases[append.release_key]

    def measure_waiting(self, name: str) -> tuple[int, int]:
        waiting = self._waiting.get(name, ())
        return len(waiting), sum(len(append.encoded) for append in waiting)

    def skip_waiting(self, name: str) -> None:
        """Treat the messages that wait for a deleted log as if they had been deleted with it."""
        for append in self._waiting.get(name, ()):
            append.deleted_logs += (name,)

    async def flush(self) -> None:
        """Wait until the appends made so far are stored or refused."""
        if last := [waiting[-1].done for waiting in self._waiting.values() if waiting]:
            await asyncio.wait(last)

    def fail_all(self) -> None:
        for waiting in self._waiting.values():
            while waiting:
                self._pop(waiting).fail(unavailable())
        self._waiting.clear()

    def _pop(self, waiting: deque[SharedAppend]) -> SharedAppend:
        append = waiting.popleft()
        self._waiting_bytes -= append.memory_cost
        self._storage.release(append.memory_cost)
        return append

    async def _drain(self, name: str, waiting: deque[SharedAppend]) -> None:
        while waiting:
            batch = self._next_batch(name, waiting)
            try:
                with store_errors():
                    outcomes = await self._write(name, batch)
            except MqttError as error:
                outcomes = dict.fromkeys(batch, error)
            if not waiting:  # `fail_all` has run
                return
            log = self._mirror.get(name)
            for append in batch:
                self._pop(waiting)
                if name in append.deleted_logs:
                    append.skip(name)
                elif isinstance(outcome := outcomes[append], MqttError):
                    append.fail(outcome)
                elif log is None:
                    append.fail(unavailable(f"{name!r:.100} was deleted during the append"))
                else:
                    append.stored(log, outcome)
            if log is not None:
                self._mirror.after_append(log)
        self._waiting.pop(name, None)

    def _next_batch(self, name: str, waiting: deque[SharedAppend]) -> list[SharedAppend]:
        room = min(FULL_CHUNK_BYTES, self._room(name))
        batch: list[SharedAppend] = []
        for append in waiting:
            room -= len(append.encoded) + RELEASE.size
            if batch and (room < 0 or len(batch) == MAX_CHUNK_RECORDS):
                break
            batch.append(append)
        return batch

    async def _write(self, name: str, batch: list[SharedAppend]) -> Outcomes:
        outcomes: Outcomes = {}
        repeated = {append.release_key for append in batch if append.may_be_stored}
        if repeated or any(append.expect is not None for append in batch):
            await self._mirror.catch_up()  # these may end without a write, which would detect a stale mirror
        if repeated and (log := self._mirror.get(name)):
            self.note_releases(name, await self._storage.find_releases(log, repeated))
        await self._writer.write(name, partial(self._fill, batch, outcomes))
        return outcomes

    def _fill(
        self, batch: list[SharedAppend], outcomes: Outcomes, block: Block, log: SharedLog | None
    ) -> bool:
        retention = self._mirror.retention_for(block.name) if log is None else log.retention
        size = 0
        accepted: list[bytes] = []
        for append in batch:
            if block.name in append.deleted_logs:
                continue
            if block.name in append.found_at:
                outcomes[append] = append.found_at[block.name]
                continue
            offset = block.end.offset + len(accepted)
            try:
                if append.expect not in (None, offset - 1):
                    raise refusal(Conflict, f"expected newest index {append.expect}, but it is {offset - 1}")
                if append.owned:
                    pass
                elif log is not None:
                    log.check_room(len(accepted) + 1, size + len(append.encoded))
                elif retention.reject:
                    check_fits(block.name, retention, len(accepted) + 1, size + len(append.encoded))
            except MqttError as error:
                outcomes[append] = error
                continue
            outcomes[append] = offset
            accepted.append(append.encoded)
            size += len(append.encoded)
            if append.release_key:
                block.releases[append.release_key] = offset
        block.set_records(accepted)
        return bool(accepted)
