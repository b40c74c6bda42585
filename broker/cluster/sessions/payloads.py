"""Stores a large payload once, however many sessions have queued it.

The payload is a record named by its digest, and the heads of the sessions refer to it. No count is stored. A
*sweep* deletes the payloads that are no longer needed, and any node may run one at any time:

1. It notes the end of the stream. Payloads that are written later are spared.
2. Each node forgets what it has written, so its later saves write their payloads again. It also names the
   payloads of the saves that are under way.
3. The sweep reads all heads, and deletes the payloads that neither these nor the nodes have named.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from hashlib import blake2b

from broker.cluster.node import Node
from broker.cluster.sessions.format import RECORD_KIND, Head
from broker.cluster.sessions.pages import CONCURRENT_LARGE_READS
from broker.cluster.streams import Stream
from broker.runtime.diagnostics import quote
from broker.runtime.timing import monotonic, sleep

log = logging.getLogger("broker.cluster")

SWEEP_COMMAND = "sweep_payloads"
MIN_PAYLOAD_BYTES = 16 * 1024
MAX_REFERENCES = 256  # in one head, which every save writes whole
REFERENCE_ALLOWANCE_BYTES = 512  # of max_payload, so that the references leave room for the tail
CONCURRENT_WRITES = 4
TICK_SECONDS = 1.0
SWEEP_PAUSE_FACTOR = 20  # a node spends at most about a twentieth of its time on sweeps
FULL_SWEEP_SECONDS = 3600  # finds the payloads that a dead node has left


def payload_subject(stream: Stream, digest: str) -> str:
    return stream.subject(f"payload.{digest}.0")  # with two tokens it would pass for a record


def payload_digest(payload: bytes) -> str:
    return blake2b(payload, digest_size=16).hexdigest()


def may_store_apart(payload: bytes, references: int, max_write_bytes: int) -> bool:
    if not MIN_PAYLOAD_BYTES <= len(payload) <= max_write_bytes:
        return False
    return references < min(MAX_REFERENCES, max_write_bytes // REFERENCE_ALLOWANCE_BYTES)


class Payloads:
    """*being_saved* returns the digests to which the saves under way refer."""

    def __init__(self, node: Node, being_saved: Callable[[], Iterable[str]]) -> None:
        self._node = node
        self._stream = node.streams.state
        self._budget = node.core.budget
        self._being_saved = being_saved
        self._digests: dict[bytes, str] = {}  # of the payloads in memory
        self._payloads: dict[str, bytes] = {}  # the reverse
        self._writes: dict[str, asyncio.Task[None]] = {}  # by digest, since the latest sweep began
        self._reads: dict[str, asyncio.Task[bytes | None]] = {}
        self._write_slots = asyncio.Semaphore(CONCURRENT_WRITES)
        self._read_slots = asyncio.Semaphore(CONCURRENT_LARGE_READS)
        self.needs_sweep = False
        self.latest_counted = b""  # further sessions can queue this payload without needing room for it
        node.on_command(SWEEP_COMMAND, self._answer_sweep)
        node.on_fence.append(self._writes.clear)

    def _subject(self, digest: str) -> str:
        return payload_subject(self._stream, digest)

    def _remember(self, payload: bytes, digest: str) -> None:
        self._digests[payload] = digest
        self._payloads[digest] = payload

    # ---- saving and loading

    def may_refer(self, payload: bytes, references: int) -> bool:
        """Return True if a head that has this number of *references* may add one to the payload."""
        return may_store_apart(payload, references, self._stream.nats.max_bytes)

    def digest_for(self, payload: bytes, head: Head) -> str:
        """Return the digest by which *head* should refer to the payload, or "" if it should keep a copy."""
        if not self.may_refer(payload, len(head.payloads)):
            return ""
        if payload not in self._digests:
            if self._budget.holder_count(payload) < 2:
                return ""
            self._remember(payload, payload_digest(payload))
        return self._digests[payload]

    async def store(self, digest: str, payload: bytes) -> None:
        """Make sure that NATS has the payload. Call this within a save, before writing the head."""
        write = self._writes.get(digest)
        if write is None or (write.done() and (write.cancelled() or write.exception())):
            write = self._writes[digest] = self._node.spawn(self._write(digest, payload))
        await asyncio.shield(write)

    async def _write(self, digest: str, payload: bytes) -> None:
        async with self._write_slots:
            await self._stream.append(self._subject(digest), payload)

    async def load(self, digest: str) -> bytes | None:
        """Return a payload, or None if it is missing."""
        payload = self._payloads.get(digest)
        if payload is None:
            if digest not in self._reads:
                self._reads[digest] = self._node.spawn(self._read(digest))
                self._reads[digest].add_done_callback(lambda _: self._reads.pop(digest))
            payload = await asyncio.shield(self._reads[digest])
        return payload

    async def _read(self, digest: str) -> bytes | None:
        async with self._read_slots:
            stored = await self._stream.last(self._subject(digest))
        if stored is None:
            return None
        self._remember(stored.data, digest)
        return stored.data

    # ---- freeing

    async def release_memory_forever(self) -> None:
        while True:
            await sleep(TICK_SECONDS)
            if not self._budget.is_shared(self.latest_counted):
                self.latest_counted = b""
            for digest, payload in tuple(self._payloads.items()):
                if not self._budget.is_shared(payload):
                    del self._payloads[digest]
                    del self._digests[payload]

    async def sweep_forever(self) -> None:
        full_sweep_at = monotonic() + self._node.settings.lease
        while True:
            await sleep(TICK_SECONDS)
            started_at = monotonic()
            if started_at > full_sweep_at:
                full_sweep_at = started_at + FULL_SWEEP_SECONDS
                self.needs_sweep |= self._node.members.is_first()
            if self.needs_sweep:
                self.needs_sweep = False
                if not await self._sweep():
                    self.needs_sweep = True
                    await sleep(self._node.settings.lease)
                await sleep(SWEEP_PAUSE_FACTOR * (monotonic() - started_at))

    async def _sweep(self) -> bool:
        """Return False if a node did not answer."""
        node = self._node
        end = (await self._stream.bounds()).last
        unused = await self._stream.list_subjects(self._subject("*"))
        if not unused:
            return True
        await node.shared.catch_up()  # a node may have just joined
        others = set(node.members.live()) - {node.id}
        answers = await node.ask_all(SWEEP_COMMAND)
        if not others <= answers.keys():
            return False
        for answer in (*answers.values(), await self._answer_sweep(b"")):
            unused.difference_update(map(self._subject, answer.decode().split()))
        async for record in node.records.scan(RECORD_KIND):
            try:
                unused.difference_update(map(self._subject, Head.decode(record.value).payloads.values()))
            except ValueError as error:
                log.error("cannot free payloads, because of session %s: %s", quote(record.name), error)
                return True
        for subject in unused:
            await self._stream.purge(subject, end + 1)
        return True

    async def _answer_sweep(self, data: bytes) -> bytes:
        self._writes.clear()
        return " ".join(set(self._being_saved())).encode()
