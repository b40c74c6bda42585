"""Keeps stored data from filling NATS.

At its limit NATS refuses every write, including those that renew a lease or delete a session. The log has
room of its own, so live traffic needs none. The rest is treated like the disk of a single broker:
`Shortage` decides what gives way, and keeps a reserve.

A node sees the writes of other nodes late. It therefore assumes that each has accepted as much as it has
itself.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from math import inf

from broker.cluster.capacity import Capacity
from broker.cluster.errors import NoAnswer
from broker.cluster.retained import ENTRY_OVERHEAD_BYTES
from broker.cluster.snapshot import Snapshots
from broker.cluster.streams import NatsStreams
from broker.core.source import Source
from broker.core.state import Core
from broker.errors import QuotaExceeded
from broker.packet.message import Message
from broker.runtime.timing import monotonic, sleep
from broker.store.budget import CLIENT_RESERVE_BYTES, SMALL_MESSAGE_BYTES, DiskSpace, Shortage

log = logging.getLogger("broker.cluster")

UNLIMITED_BYTES = 1 << 60
AMPLE_BYTES = 4 << 30  # with more room than this, the usage is read less often
POLL_SECONDS = 0.5
AMPLE_POLL_SECONDS = 5.0
MEASURE_SECONDS = 30.0
SHORT_MEASURE_SECONDS = 3.0  # in a shortage, when the operator may be raising the limit
RETAINED_COPIES = 2  # a snapshot is deleted only when the next is complete
MAX_SNAPSHOT_WAIT_SECONDS = 10.0
FULL = "the store of NATS is nearly full"


class Quota:
    def __init__(
        self, core: Core, streams: NatsStreams, snapshots: Snapshots, count_nodes: Callable[[], int]
    ) -> None:
        self._core = core
        self._lease = streams.log.nats.lease
        self._capacity = Capacity(streams)
        self._snapshots = snapshots
        self._count_nodes = count_nodes
        self._space = DiskSpace()
        self._shortage = Shortage(core.budget, self._space)
        self.on_excess: Callable[[int], None] = lambda size: None  # asks for expendable data to be deleted
        self.is_full = False  # for the log and the metrics
        self.unsaved_bytes = 0  # that this node's sessions have yet to write
        self.writing_bytes = 0  # in the saves that are under way
        self._refused = False  # since the latest poll
        self._node_count = 1
        self._new_bytes = 0  # accepted since the latest poll
        self._overlap_bytes = 0  # the part of those, and of `writing_bytes`, that the poll may have included
        self._measured_at = -inf
        self._polled_at = -inf
        self._snapshot_version = 0

    @property
    def is_limited(self) -> bool:
        return self._capacity.total_bytes < inf

    @property
    def shortage(self) -> Shortage | None:
        """The present figures, or None if the limit is unknown."""
        return self._current() if self.is_limited else None

    @property
    def is_short(self) -> bool:
        """True if stored data takes more than three quarters of its room."""
        return self.is_limited and self._current().excess_bytes(on_disk=True) > 0

    def _current(self, ignored_bytes: int = 0) -> Shortage:
        unseen = self.unsaved_bytes + self.writing_bytes + self._new_bytes - ignored_bytes
        self._space.unwritten_bytes = self._node_count * unseen
        return self._shortage

    def check(self, size: int) -> None:
        """Raise QuotaExceeded unless there is room for *size* bytes of stored data."""
        self._check(size, self._current().room(on_disk=True))

    def check_live(self, size: int) -> None:
        """Like `check`, for the state of a connected client. That may use part of the reserve."""
        self._check(size, self._current().live_room(on_disk=True))

    def _check(self, size: int, room: int) -> None:
        if size > room:
            self._refused = True
            raise QuotaExceeded(f"{FULL} (max_file_store, max_file)", reason_string=FULL)

    def check_message(self, source: Source, message: Message) -> None:
        """Raise QuotaExceeded if a message needs room outside the log, and there is none."""
        if message.retain and (growth := self._retained_growth(message)):
            self.check(growth)
        is_held_in_record = message.qos == 2 and source.session is not None and source.session.expiry_interval
        if is_held_in_record and message.size > SMALL_MESSAGE_BYTES:
            self.check_live(message.size)

    def count(self, size: int) -> None:
        """Note that new data was accepted."""
        self._new_bytes += size

    def count_retained(self, message: Message) -> None:
        self._new_bytes += self._retained_growth(message)

    def _retained_growth(self, message: Message) -> int:
        if not message.payload or message.topic_name.startswith("$SYS/"):
            return 0
        growth = message.size + ENTRY_OVERHEAD_BYTES
        if self._space.free_bytes < AMPLE_BYTES:  # otherwise the look-up is not worth its time
            replaced = self._core.retained.get(message.topic_name, self._core.clock())
            if replaced is not None:
                growth = max(0, message.size - replaced.size)
        return RETAINED_COPIES * growth

    def backlog_limit(self, is_connected: bool, size: int) -> int:
        """Return the largest backlog to which *size* bytes may be added now."""
        limit = self._current().backlog_limit(True, is_connected, size)
        if limit >= CLIENT_RESERVE_BYTES:
            return limit
        # A small backlog must not lose messages because the save of a large one counts twice.
        limit = self._current(self._overlap_bytes).backlog_limit(True, is_connected, size)
        return min(limit, CLIENT_RESERVE_BYTES)

    @property
    def writable_bytes(self) -> int:
        """How much this node may write of what its sessions have already accepted.

        This leaves a quarter of the reserve for leases, claims and deletions.
        """
        space = self._space
        total = space.used_bytes + space.free_bytes
        reserve = total - self._shortage.usage(on_disk=True)[1]
        share = (space.free_bytes - reserve // 4) // self._node_count
        return max(0, share - self.writing_bytes - self._new_bytes)

    async def start(self) -> None:
        self._measured_at = -inf
        self._polled_at = -inf
        await self._poll()
        if self._measured_at > -inf and not self.is_limited:
            log.warning(
                "cannot find the storage limit of NATS, so nodes will close their clients if its store "
                "fills up; give the account a limit (max_file)"
            )
        self._lease.spawn(self._poll_forever(), is_vital=True)

    async def _poll_forever(self) -> None:
        while True:
            is_ample = self._measured_at > -inf and self._current().room(on_disk=True) > AMPLE_BYTES
            await sleep(AMPLE_POLL_SECONDS if is_ample else POLL_SECONDS)
            await self._poll()

    async def _poll(self) -> None:
        capacity = self._capacity
        is_short = self._current().excess_bytes(on_disk=True) > 0
        if monotonic() - self._measured_at > (SHORT_MEASURE_SECONDS if is_short else MEASURE_SECONDS):
            with suppress(NoAnswer):  # the servers may be electing a leader
                await capacity.measure()
                self._measured_at = monotonic()
        earlier_bytes = self._new_bytes
        retained_bytes = self._core.retained.size + ENTRY_OVERHEAD_BYTES * len(self._core.retained)
        # Data that is accepted before the answers may count twice, so the streams are asked together.
        answers = await asyncio.gather(*(stream.bounds() for stream in capacity.streams))
        used = capacity.foreign_bytes + sum(bounds.size for bounds in answers)
        total = int(min(capacity.total_bytes, UNLIMITED_BYTES))
        snapshot, version = await self._snapshots.read_head()
        is_being_replaced = snapshot.next_series or version != self._snapshot_version
        self._snapshot_version = version
        is_recent = monotonic() - self._polled_at < MAX_SNAPSHOT_WAIT_SECONDS
        if is_being_replaced and is_recent and retained_bytes > total // 64:
            return  # the room that is kept for the next snapshot would count twice
        used += max(retained_bytes, RETAINED_COPIES * retained_bytes - snapshot.size)
        self._polled_at = monotonic()
        self._new_bytes -= earlier_bytes
        unexplained_bytes = self._overlap_bytes + used - self._space.used_bytes - earlier_bytes
        self._overlap_bytes = max(0, min(unexplained_bytes, self.writing_bytes + self._new_bytes))
        self._space.used_bytes = used
        self._space.free_bytes = total - used
        self._node_count = max(1, self._count_nodes())
        for stream in capacity.streams:
            stream.must_free_room = used > total // 4
        self._report()
        if (excess := self._current().excess_bytes(on_disk=True)) > 0:
            self.on_excess(excess)

    def _report(self) -> None:
        was_full = self.is_full
        used = self._space.used_bytes
        _, ceiling = self._shortage.usage(on_disk=True)
        self.is_full = self._refused or used >= (ceiling * 15 // 16 if was_full else ceiling)
        self._refused = False
        if self.is_full and not was_full:
            log.error(
                "%s (%d of %d bytes, apart from the log), so new stored data is refused; delete sessions "
                "or retained messages, trim queues, or raise max_file_store or the account's max_file",
                FULL,
                used,
                used + self._space.free_bytes,
            )
        elif was_full and not self.is_full:
            log.info("the store of NATS has room again")
