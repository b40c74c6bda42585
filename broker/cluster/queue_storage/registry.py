"""All logs of the cluster, as this node mirrors them.

A node checks that new blocks continue their log as they arrive. It checks older ones only when a reader
fetches them together.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import count
from typing import cast

from broker.cluster.connection import Stored
from broker.cluster.node import Node
from broker.cluster.queue_storage.access import store_errors, unavailable
from broker.cluster.queue_storage.appends import Mirror, SharedAppend, SharedAppender
from broker.cluster.queue_storage.blocks import Block, decode_block
from broker.cluster.queue_storage.claims import release_claim, take_claim
from broker.cluster.queue_storage.clients import SharedClients
from broker.cluster.queue_storage.follower import BlockFollower
from broker.cluster.queue_storage.log import SharedLog
from broker.cluster.queue_storage.storage import SharedStorage
from broker.cluster.queue_storage.writer import BlockWriter
from broker.cluster.records import Record
from broker.errors import StoreUnavailable
from broker.packet.message import Message
from broker.queues.handlers.names import handler_filter
from broker.queues.names import QUEUE
from broker.queues.storage import Append, Log, LogPolicy, Logs
from broker.queues.storage.registry import LOGS_PER_STEP
from broker.queues.storage.removed import NOTHING_REMOVED, Removed, decode_removed
from broker.queues.storage.storage import LOG_OVERHEAD_BYTES, RECORD_OVERHEAD_BYTES
from broker.runtime.locks import KeyedLocks
from broker.runtime.timing import sleep
from broker.store.base import LogPoint
from broker.store.chunks import encode_record

logger = logging.getLogger("broker.cluster")

EXPIRED_COMMAND = "logs-expired"
IDLE_COMMAND = "logs-idle"
FILLING_UP = "the store of NATS is filling up"
PURGE_BYTES = 256 << 10  # less than this waits for the periodic retention
TOMBSTONE_SECONDS = 600.0
STOP_SECONDS = 2.0
REMOVED_KIND = "removed"


def removed_name(stored_epoch: str, log_name: str) -> str:
    """Return the name of the shared record that lists a log's removed records."""
    return f"{stored_epoch} {log_name}"


class SharedLogs(Logs):
    """The mirror changes only in `_apply`, for this node's own writes too."""

    _storage: SharedStorage
    clients: SharedClients

    def __init__(self, node: Node) -> None:
        super().__init__(SharedStorage(node))
        self._node = node
        self.clients = SharedClients(node, self._storage, self._logs)
        self.leases = self.clients.leases
        self._follower = BlockFollower(node, self._apply)
        self._writer = BlockWriter(node, self._storage, self.get, self._follower.reach)
        mirror = Mirror(
            self.get,
            lambda name: self._policy_for(name).retention_for(name),
            self._follower.catch_up,
            self._compact_if_due,
        )
        self.appender = SharedAppender(node, self._storage, self._writer, mirror)
        self._row_ids = count(1)
        self._defining = KeyedLocks()
        self._pending_names: defaultdict[LogPolicy, set[str]] = defaultdict(set)  # appends will define these
        self._compacting: set[SharedLog] = set()
        self._deleting_idle: asyncio.Task[None] | None = None
        self._tombstones: dict[str, tuple[int, float]] = {}  # by subject: its sequence, and when to purge it
        self._giving_way: asyncio.Task[None] | None = None
        node.quota.on_excess = self._start_giving_way
        node.shared.watch(REMOVED_KIND, self._apply_removed)
        node.on_rejoin.append(self.start)
        node.on_sync.append(self._catch_up_if_serving)
        node.on_flush.append(self.appender.flush)
        node.on_command(EXPIRED_COMMAND, self._answer_expired)
        node.on_command(IDLE_COMMAND, self._answer_idle)

    async def start(self) -> None:
        self._tombstones.clear()
        await self._follower.load(self._forget_unlisted, self._apply_head)

    async def _apply_head(self, stored: Stored) -> None:
        """Apply a log's last block. The mirror is ahead of it if NATS was emptied or restored."""
        with suppress(ValueError):  # `_apply` reports it
            block = decode_block(stored.data)
            log = self.get(block.name)
            epoch = self._node.rewind.epoch_of(block.epoch)
            if log is not None and (stored.sequence < log.sequence or epoch != log.epoch):
                self._forget(log)
        await self._apply(stored)

    def _forget_unlisted(self, subjects: set[str]) -> None:
        """Forget the logs whose tombstones were purged while this node was away."""
        for log in tuple(self._storage.logs.values()):
            if self._storage.subject(log.name) not in subjects:
                self._forget(log)

    async def stop(self) -> None:
        if self._node.is_available:
            with suppress(StoreUnavailable, TimeoutError):
                async with asyncio.timeout(STOP_SECONDS):
                    await self.sync()
        self.appender.fail_all()
        self.clients.abandon()
        await self._storage.cancel_tasks()

    async def sync(self) -> None:
        await self.appender.flush()
        await self.clients.sync()

    async def refresh(self) -> None:
        if not self._node.is_available:
            raise unavailable()
        await self.clients.sync()
        await self.catch_up()

    async def catch_up(self) -> None:
        """Read the clients first, so that no cursor is ahead of its log."""
        with store_errors():
            await self._node.shared.catch_up()
            await self._follower.catch_up()

    async def sync_nodes(self) -> None:
        with store_errors():
            await self._node.sync()
        await self.catch_up()

    @asynccontextmanager
    async def claim(self, name: str) -> AsyncIterator[None]:
        node = self._node
        async with super().claim(name):
            try:
                with store_errors():
                    await take_claim(node, name)
                await self.catch_up()
                yield
            finally:  # a cancelled `take_claim` may have stored the record too
                await asyncio.wait([node.spawn(release_claim(node, name))], timeout=STOP_SECONDS)

    async def _catch_up_if_serving(self) -> None:
        if self._node.state != "joining":  # `start` catches up, and other parts may sync before it runs
            await self._follower.catch_up()

    # ---- the mirror

    def get(self, name: str) -> SharedLog | None:
        return cast("SharedLog | None", self._logs.get(name))

    async def _apply(self, stored: Stored) -> None:
        self._writer.note_stored(stored)
        try:
            block = decode_block(stored.data)
            records = block.records(self._storage.clock_offset)
        except ValueError as error:
            logger.error("ignoring record %d on %s: %s", stored.sequence, stored.subject, error)
            return
        log = self.get(block.name)
        if log is not None and stored.sequence <= log.sequence:
            return
        if log is not None and (block.is_deleted or block.epoch != log.stored_epoch):
            self._forget(log)
            log = None
        if block.is_deleted:
            self._tombstones[stored.subject] = (stored.sequence, self._node.core.clock() + TOMBSTONE_SECONDS)
        elif log is not None and (log.has_diverged or block.previous < log.sequence):
            self._storage.note_divergence(log, stored.sequence)
            log.sequence = stored.sequence  # a deletion must follow this block
        else:
            (log or self._add_mirror(block)).apply(block, records, stored.sequence)
            if block.releases and block.writer != self._node.id:
                self.appender.note_releases(block.name, block.releases)

    def _add_mirror(self, block: Block) -> SharedLog:
        epoch = self._node.rewind.epoch_of(block.epoch)
        log = SharedLog(
            self._storage, next(self._row_ids), block, epoch, self._policy_for(block.name), self._compact
        )
        if record := self._node.shared.copy(REMOVED_KIND).get(removed_name(block.epoch, block.name)):
            log.removed = decode_removed(record.value)
        self._storage.logs[log.row_id] = log
        self._add(log)
        self._pending_names[log.policy].discard(log.name)
        is_deleting = self._deleting_idle is not None and not self._deleting_idle.done()
        if block.writer == self._node.id and not is_deleting and self.history.exceeded_limit(0):
            self._deleting_idle = self._node.spawn(self._delete_idle_streams())
        self._report_change(log.name)
        return log

    def _apply_removed(self, record: Record) -> None:
        stored_epoch, _, log_name = record.name.partition(" ")
        if (log := self.get(log_name)) is not None and log.stored_epoch == stored_epoch:
            log.removed = decode_removed(record.value)

    async def save_removed(self, log: Log, removed: Removed) -> None:
        shared = self._node.shared
        name = removed_name(log.stored_epoch, log.name)
        with store_errors():
            await shared.reach(await shared.put(REMOVED_KIND, name, removed.encode()))

    def _forget(self, log: SharedLog) -> None:
        del self._storage.logs[log.row_id]
        if handler_filter(log.name):  # a waiting append would define it again, and all nodes would fill it
            self.appender.skip_waiting(log.name)
        self.delete(log.name)

    # ---- defining and deleting

    def open(self, name: str) -> Log:
        if name not in self._logs:
            raise unavailable(f"{name!r:.100} is not defined")
        return self._logs[name]

    def check_define(self, names: Sequence[str]) -> None:
        """Raise QuotaExceeded unless there is room for all these logs."""
        if new := [name for name in names if name not in self._logs]:
            uncounted = (name for name in new if name not in self._pending_names[self._policy_for(name)])
            for policy, number in Counter(map(self._policy_for, uncounted)).items():
                if not policy.is_history:
                    policy.check_room(number + len(self._pending_names[policy]), 0)
            self._storage.check_memory(sum(LOG_OVERHEAD_BYTES + len(name) for name in new))

    async def define(self, name: str, client_id: str | None = None) -> Log:
        """For the MQTT client *client_id*, only the SUBACK waits for the other nodes."""
        async with self._defining.lock(name):
            if name not in self._logs:
                self.check_define([name])
                await self._writer.write(name, lambda block, log: log is None)
                if not name.startswith(QUEUE) or handler_filter(name):  # every node must now record the topic
                    if client_id is None:
                        with store_errors():
                            await self._node.sync()
                    else:
                        self._node.sync_in_background(client_id)
        return self.open(name)

    async def remove(self, name: str) -> None:
        log = cast(SharedLog, self._logs[name])
        restart = log.policy.is_history and log.readers > 0
        await self._delete_if(log, lambda: True)
        await self.clients.delete_cursors(log)
        if restart:
            await self.define(name)

    async def _delete_idle_streams(self) -> None:
        """Return to the limit on streams, by deleting those that no node is reading."""
        history = self.history
        spared = 0
        with suppress(StoreUnavailable), store_errors():
            while (limit := history.exceeded_limit(0)) and history.oldest_idle and spared < LOGS_PER_STEP:
                log = cast(SharedLog, history.oldest_idle)
                records = log.newest + 1 - log.oldest
                if await self._all_agree(IDLE_COMMAND, log):
                    await self._delete_if(log, partial(_is_idle, log))
                if log.deleted:
                    history.report_deletion(log, records, limit)
                else:
                    history.update(log, is_used=True)
                    spared += 1

    async def _answer_idle(self, name: bytes) -> bytes:
        log = self.get(name.decode())
        return b"yes" if log is None or _is_idle(log) else b""

    async def _all_agree(self, command: str, log: SharedLog) -> bool:
        others = len(self._node.members.live()) - 1
        answers = await self._node.ask_all(command, log.name.encode())
        return len(answers) == others and all(answers.values())

    async def _delete_if(self, log: SharedLog, condition: Callable[[], bool]) -> None:
        def fill(block: Block, current: SharedLog | None) -> bool:
            block.is_deleted = True
            return current is log and condition()

        await self._writer.write(log.name, fill)
        if log.deleted:
            await self._purge(self._storage.subject(log.name), log.sequence + 1)
            if removed_name(log.stored_epoch, log.name) in self._node.shared.copy(REMOVED_KIND):
                await self.save_removed(log, NOTHING_REMOVED)

    # ---- appending

    def append(
        self,
        names: Sequence[str],
        message: Message,
        *,
        expect: int | None = None,
        owned: bool = False,
        on_commit: Callable[[Append], object] | None = None,
    ) -> SharedAppend:
        """Append to each log separately. The result can still be a refusal, even if it is *owned*."""
        names = list(dict.fromkeys(names))
        append = SharedAppend(names, message, self._encode(names, message, expect, owned), expect, owned)
        append.on_commit = on_commit
        self._node.quota.count(len(append.encoded) * len(names))
        self.appender.add(append)
        for name in names:
            if name not in self._logs:
                self._count_pending(name, append)
        return append

    def measure_waiting(self, name: str) -> tuple[int, int]:
        return self.appender.measure_waiting(name)

    def _count_pending(self, name: str, append: SharedAppend) -> None:
        pending = self._pending_names[self._policy_for(name)]
        pending.add(name)
        append.done.add_done_callback(lambda _: pending.discard(name))

    def check_append(self, names: Sequence[str], message: Message, expect: int | None = None) -> None:
        self._encode(list(dict.fromkeys(names)), message, expect, False)

    def _encode(self, names: Sequence[str], message: Message, expect: int | None, owned: bool) -> bytes:
        encoded = encode_record(message, self._storage.time.now_ms(), self._storage.clock_offset)
        self.appender.check(names, len(encoded))
        if expect is not None:
            # A higher index may be right by the time of the write, but a PUBREC cannot wait for that.
            log = self.get(names[0])
            if len(names) > 1 or (message.qos == 2 and not owned) or (log and expect < log.newest):
                self._check_head(names, expect)
        if not owned:
            self._check_room(self._without_streams(names), len(encoded))
            self._storage.check_memory((len(encoded) + RECORD_OVERHEAD_BYTES) * len(names))
            self.check_define(names)
            self._node.quota.check(len(encoded) * len(names))
        return encoded

    # ---- retention

    async def enforce_retention(self) -> None:
        with suppress(StoreUnavailable), store_errors():  # the node reports outages
            for number, log in enumerate(tuple(self._storage.logs.values()), 1):
                try:
                    await self._maintain(log)
                except StoreUnavailable as error:
                    if not self._node.is_available:
                        return
                    logger.error("cannot apply retention to %.100r: %s", log.name, error)
                if number % LOGS_PER_STEP == 0:
                    await sleep(0)
            for subject, (sequence, due) in tuple(self._tombstones.items()):
                if due <= self._node.core.clock():
                    del self._tombstones[subject]
                    await self._purge(subject, sequence + 1)

    async def _maintain(self, log: SharedLog) -> None:
        """Trim the mirror. The log's last writer, or else the first live node, also trims NATS."""
        if log.has_diverged:
            return
        await log.enforce_retention()
        has_expired = self._has_expired(log)
        live = self._node.members.live()
        if self._node.id != (log.writer if log.writer in live else min(live, default="")):
            return
        if has_expired and await self._all_agree(EXPIRED_COMMAND, log):
            await self._delete_if(log, lambda: self._has_expired(log))
        await self._compact(log)

    def _start_giving_way(self, size: int) -> None:
        is_busy = self._giving_way is not None and not self._giving_way.done()
        if self._node.is_available and self._node.members.is_first() and not is_busy:
            self._giving_way = self._node.spawn(self._give_way(size))

    async def _give_way(self, size: int) -> None:
        """Free about *size* bytes in NATS, by deleting finished jobs and then the history of streams."""
        with suppress(StoreUnavailable), store_errors():
            for number, log in enumerate(tuple(self.under(QUEUE).values()), 1):
                if size > 0 and not cast(SharedLog, log).has_diverged:
                    before = log.size
                    if (unfinished := self.clients.first_unfinished(log)) > log.oldest:
                        await log.trim(unfinished)
                    size -= max(0, before - log.size)
                if number % LOGS_PER_STEP == 0:
                    await sleep(0)
            while size > 0 and (cut := await self.history.cut_largest(size, FILLING_UP)) and cut[1]:
                await self._compact(cast(SharedLog, cut[0]))
                size -= cut[1]

    async def _answer_expired(self, name: bytes) -> bytes:
        log = self.get(name.decode())
        return b"yes" if log is None or self._has_expired(log) else b""

    def _compact_if_due(self, log: SharedLog) -> None:
        async def compact() -> None:
            with suppress(StoreUnavailable):
                await self._compact(log)

        if (
            log.stored_start.position - log.purged_start.position > PURGE_BYTES
            and log not in self._compacting
        ):
            self._compacting.add(log)
            self._node.spawn(compact()).add_done_callback(lambda _: self._compacting.discard(log))

    async def _compact(self, log: SharedLog) -> None:
        """Store where the log now starts, and then purge the blocks before that, but never the last one.

        The purge is left to a later call while a node is silent. It may yet have to find its own block.
        """
        if log.oldest > log.stored_start.offset and not log.deleted:
            await self._writer.write(log.name, lambda block, current: current is log)
        start = log.stored_start
        if start.offset > log.purged_start.offset and not log.deleted and await self._is_seen_by_all():
            sequence = await self._storage.locate(log, LogPoint(start.offset, 0, 0))
            await self._purge(self._storage.subject(log.name), sequence)
            log.purged_start = start

    async def _is_seen_by_all(self) -> bool:
        with store_errors():
            return await self._node.try_sync()

    async def _purge(self, subject: str, before: int) -> None:
        with store_errors():
            await self._node.streams.logs.purge(subject, before)


def _is_idle(log: Log) -> bool:
    return log.is_on_demand and not log.readers
