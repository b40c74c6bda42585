"""Keeps the retained messages of all nodes the same.

A message goes into this node's store at once, and into NATS shortly after. Changes from NATS to a topic are
put aside until this node's own write has come back, so all nodes end with the one that NATS stored last.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator

from broker.cluster.entries import Codec
from broker.cluster.errors import WriteConflict
from broker.cluster.lease import Lease
from broker.cluster.records import Record, SharedRecords
from broker.core.state import Core
from broker.futures import resolve
from broker.packet.message import Message
from broker.timing import sleep

KIND = "retained"
PARALLEL_WRITES = 64
EXPIRY_SWEEP_SECONDS = 60


class RetainedMessages:
    def __init__(self, core: Core, lease: Lease, shared: SharedRecords, codec: Codec) -> None:
        self._core = core
        self._lease = lease
        self._shared = shared
        self._codec = codec
        self._topics: set[str] = set()  # the store also has messages that belong to this node alone
        self.reset()
        shared.watch(KIND, self._on_record, keep_copy=False)

    def reset(self) -> None:
        """Forget the cluster's messages. They are loaded again when the node joins."""
        while self._topics:
            self._core.retained.delete(self._topics.pop())
        self._unwritten: dict[str, tuple[Message, str]] = {}  # with their append IDs
        self._writing: dict[str, tuple[Message, str]] = {}
        self._written: asyncio.Future[None] | None = None  # for the messages in `_unwritten`
        self._put_aside: dict[str, Record] = {}
        self._expiring: dict[str, tuple[float, int]] = {}  # deadline and sequence by topic

    def write(self, message: Message, append_id: str = "") -> asyncio.Future[None]:
        """Retain a message. The future is done when NATS has it or a later one, and all earlier ones.

        NATS ignores the write if another node has already made one with the same *append_id*.
        """
        if message.topic_name in self._unwritten:  # this write replaces that one, so it must not be ignored
            append_id = ""
        self._topics.add(message.topic_name)
        self._core.router.retain_builtin(message)
        self._unwritten[message.topic_name] = (message, append_id)
        if self._written is None:
            self._written = self._lease.future()
            if not self._writing:
                self._lease.spawn(self._write_all(), is_vital=True)
        return self._written

    async def _write_all(self) -> None:
        while self._unwritten:
            self._writing, self._unwritten = self._unwritten, {}
            written, self._written = self._written, None
            messages = iter(self._writing.values())
            writers = [self._write_each(messages) for _ in range(min(PARALLEL_WRITES, len(self._writing)))]
            sequences = await asyncio.gather(*writers)
            resolve(written)
            await self._shared.reach(max(sequences))
            self._writing = {}
            records, self._put_aside = self._put_aside, {}
            for record in records.values():
                self._on_record(record)

    async def _write_each(self, messages: Iterator[tuple[Message, str]]) -> int:
        newest = 0
        for message, append_id in messages:
            topic_name = message.topic_name
            value = self._codec.encode(message.with_(topic_name="")) if message.payload else b""
            applied = self._shared.follower.sequence
            sequence = await self._shared.put(KIND, topic_name, value, append_id=append_id)
            if sequence <= applied:  # the write was ignored, so this node's store must be corrected
                record = await self._shared.get(KIND, topic_name)
                self._put_aside.setdefault(topic_name, record)
            newest = max(newest, sequence)
        return newest

    def _on_record(self, record: Record) -> None:
        topic_name = record.name
        if topic_name in self._writing or topic_name in self._unwritten:
            self._put_aside[topic_name] = record
            return
        self._expiring.pop(topic_name, None)
        if not record.value:
            self._topics.discard(topic_name)
            self._core.retained.delete(topic_name)
            return
        (message,) = self._codec.decode_all(record.value)
        message.topic_name = topic_name
        self._topics.add(topic_name)
        if message.expires_at is not None:
            self._expiring[topic_name] = (message.expires_at, record.sequence)
        current = self._core.retained.get(topic_name, self._core.clock())
        # A subscription that is being sent retained messages skips the replaced ones.
        if current is None or not _is_same(current, message):
            self._core.router.retain_builtin(message)

    async def delete_expired_forever(self, is_responsible: Callable[[], bool]) -> None:
        """Delete expired messages from NATS. Each node removes them from its own store."""
        while True:
            await sleep(EXPIRY_SWEEP_SECONDS)
            if not is_responsible():
                continue
            for topic_name, (deadline, sequence) in tuple(self._expiring.items()):
                if deadline <= self._core.clock():
                    with contextlib.suppress(WriteConflict):
                        await self._shared.delete(KIND, topic_name, sequence)


def _is_same(first: Message, second: Message) -> bool:
    """Compare two messages, allowing for the conversion of their expiry between clocks."""
    expire_together = abs((first.expires_at or 0) - (second.expires_at or 0)) < 0.1
    return expire_together and first.with_(expires_at=second.expires_at) == second
