"""Keeps room in the log. NATS does not discard old records itself, because they may hold retained messages.

    Fill    Action
    any     The first node writes a snapshot whenever the log has grown by several times the size of one.
    3/4     The first node purges up to a third of the records, but none that a node's checkpoint needs.
    7/8     Appends wait, and any node that has one purges. It passes the checkpoints if it has to.

No record is purged before a snapshot covers it.

Nodes may still fill the log between them. A replicated stream remembers the ID of a write that it then
refuses, and ignores its repetition. Only a write that is certain not to be stored may take a new ID; any
other waits until `Stream.write` has had the leader replaced.
"""

from __future__ import annotations

import asyncio

from broker.cluster.connection import STREAM_FULL
from broker.cluster.entries import INDEX_BITS
from broker.cluster.follower import Follower
from broker.cluster.members import Members
from broker.cluster.retained import RetainedMessages
from broker.cluster.snapshot import Snapshots
from broker.cluster.streams import DUPLICATE_IN_PROGRESS, Bounds, Stream
from broker.runtime.timing import sleep

TRIM_FILL = 3 / 4
PAUSE_FILL = 7 / 8
MEASURE_FILL = 1 / 32  # the first node asks NATS for the log's size after this much growth
RECORD_OVERHEAD_BYTES = 160  # in NATS, with the headers
SNAPSHOT_GROWTH_FACTOR = 4
MIN_SNAPSHOT_GROWTH_BYTES = 16 << 20
MIN_RECORD_GROWTH_BYTES = 4096  # a joining node reads a smaller record no faster
MIN_FREED_BYTES = 256 << 10  # a snapshot is also written if that halves the stored one
RETRY_SECONDS = 0.02
STANDBY_SECONDS = 0.5
APPEND_ERRORS = (STREAM_FULL, DUPLICATE_IN_PROGRESS)
FULL = "NATS has refused a write to the full log (cluster.log_bytes)"


class Trimmer:
    def __init__(
        self,
        stream: Stream,
        max_bytes: int,
        follower: Follower,
        members: Members,
        retained: RetainedMessages,
        snapshots: Snapshots,
    ) -> None:
        self._stream = stream
        self._max_bytes = max_bytes
        self._follower = follower
        self._members = members
        self._retained = retained
        self._snapshots = snapshots
        self.snapshots_written = 0
        self.reset()

    def reset(self) -> None:
        self._counted = 0  # the sequence of the latest record in `_total_bytes`
        self._total_bytes = 0  # of all records that this node has heard of
        self._measured_at = 0  # the total when the log had the following size
        self._measured_bytes = 0
        self._growth = 0  # since this node's latest snapshot
        self._snapshot_bytes = 0
        self._is_due = asyncio.Event()
        self._trimming = asyncio.Lock()

    def count(self, sequence: int, size: int) -> None:
        """Note a record of the log, as early as possible. It may be noted again."""
        if sequence > self._counted:
            self._counted = sequence
            self._total_bytes += size + RECORD_OVERHEAD_BYTES
            if self._total_bytes - self._measured_at > MEASURE_FILL * self._max_bytes:
                self._is_due.set()

    def count_applied(self, size: int) -> None:
        """Note a record whose retained messages have been stored."""
        self._growth += max(size, MIN_RECORD_GROWTH_BYTES)
        if self._is_snapshot_due():
            self._is_due.set()

    def _is_snapshot_due(self) -> bool:
        allowed = max(MIN_SNAPSHOT_GROWTH_BYTES, SNAPSHOT_GROWTH_FACTOR * self._retained.size)
        return self._growth > allowed or self._has_shrunk()

    def _has_shrunk(self) -> bool:
        return self._snapshot_bytes > 2 * self._retained.size + MIN_FREED_BYTES

    async def start(self) -> None:
        self._snapshot_bytes = self._snapshots.latest.size
        await self._measure()
        self._is_due.set()
        self._stream.nats.lease.spawn(self._trim_forever(), is_vital=True)

    async def _measure(self) -> Bounds:
        total_bytes = self._total_bytes
        bounds = await self._stream.bounds()
        self._counted = max(self._counted, bounds.last)
        self._measured_at = total_bytes
        self._measured_bytes = bounds.size
        return bounds

    async def _trim_forever(self) -> None:
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            if not self._members.is_first():
                self._growth = 0
                self._snapshot_bytes = min(self._snapshot_bytes, self._retained.size)
                await sleep(STANDBY_SECONDS)
                continue
            async with self._trimming:
                if self._is_snapshot_due():
                    await self._write_snapshot()
                bounds = await self._measure()
                if bounds.size > TRIM_FILL * self._max_bytes:
                    await self._purge(bounds, is_urgent=False)
            await sleep(RETRY_SECONDS)

    async def wait_for_room(self, size: int) -> None:
        """Return when an append of *size* bytes is unlikely to be refused."""
        estimate = self._measured_bytes + self._total_bytes - self._measured_at
        if estimate + size > PAUSE_FILL * self._max_bytes:
            await self._make_room(size)

    async def append(self, data: bytes, append_id: str = "") -> int:
        """Store a record once, and return its sequence. Make room if NATS refuses it."""
        nats = self._stream.nats
        write_id = append_id
        may_change_id = not append_id
        with nats.watch_retries() as note_failure:
            while True:
                write_id = write_id or self._stream.new_append_id()
                answer = await self._stream.write(
                    self._stream.subjects, data, APPEND_ERRORS, {"Nats-Msg-Id": write_id}
                )
                if "error" not in answer:
                    return int(answer["seq"])
                is_refused = answer["error"]["err_code"] == STREAM_FULL
                may_change_id = may_change_id and is_refused and not answer["was_repeated"]
                if may_change_id:
                    write_id = ""
                if is_refused:
                    await self._make_room(len(data))
                note_failure(FULL if is_refused else "NATS has not finished an earlier attempt")
                await sleep(RETRY_SECONDS)

    async def _make_room(self, size: int) -> None:
        """Like `wait_for_room`, but do not rely on this node's estimate."""
        while not self._has_room(await self._measure(), size):
            async with self._trimming:
                bounds = await self._measure()
                if self._has_room(bounds, size):
                    return
                if await self._purge(bounds, is_urgent=True):
                    continue
            await sleep(RETRY_SECONDS)

    def _has_room(self, bounds: Bounds, size: int) -> bool:
        return not bounds.size or bounds.size + size <= PAUSE_FILL * self._max_bytes

    async def _purge(self, bounds: Bounds, is_urgent: bool) -> bool:
        """Purge the oldest records, and return True if there were any to purge."""
        last = bounds.first + (bounds.last - bounds.first) // 3
        checkpoint = min((node["checkpoint"] + 1 for node in self._members.describe()), default=0)
        unneeded = (checkpoint >> INDEX_BITS) - 1
        if unneeded >= bounds.first or not is_urgent:
            last = min(last, unneeded)
        last = min(last, self._follower.sequence)
        if last < bounds.first:
            return False
        head, _ = await self._snapshots.read_head()
        if head.sequence < (bounds.first if is_urgent else last):
            await self._write_snapshot()
            head, _ = await self._snapshots.read_head()
        last = min(last, head.sequence)
        if last < bounds.first:
            return False
        await self._stream.trim(last + 1)
        return True

    async def _write_snapshot(self) -> None:
        sequence = self._follower.sequence
        if sequence > (await self._measure()).last:  # NATS has lost the log's end
            return
        changed_at = None if self._has_shrunk() else self._retained.changed_at
        self._growth = 0
        self._snapshot_bytes = self._retained.size + self._retained.bytes_aside()
        self.snapshots_written += await self._snapshots.write(sequence, self._retained.entries(), changed_at)
