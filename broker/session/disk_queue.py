"""The state of the part of a session's queue that waits on disk. `Pager` fills and drains it."""

from __future__ import annotations

from collections import deque
from enum import Enum
from typing import Any

from broker.session.inflight import NO_DELIVERIES

NO_LIMIT = 1 << 62


class Handover(Enum):
    """What became of a shared message that was offered to the other members of its group."""

    GONE = 1  # another member took it, or it was dropped
    KEPT = 2  # the session is still a member, and no other can take it
    LATER = 3  # another member will have room later


class DiskQueue:
    """Follows the entries that a session has in memory. It exists only while it has messages.

    Its older messages are the session's `backlog` rows with an ID above `read_to_id` and up to `last_id`.
    The newer ones are in `recent` until their rows are committed.
    """

    __slots__ = (
        "compaction_batch", "cost", "count", "expires_at", "filters_to_move", "last_id", "moved_to_id",
        "postponed", "postponed_cost",
        "qos_0_cost", "qos_0_count", "qos_0_searched_to_id", "read_to_id", "recent", "recheck", "removed_ids",
        "session_row_id", "trim_to_bytes",
    )  # fmt: skip

    def __init__(self, session_row_id: int, read_to_id: int) -> None:
        self.session_row_id = session_row_id
        self.read_to_id = read_to_id
        self.last_id = read_to_id
        self.recent: deque[Any] = NO_DELIVERIES  # of RecentEntry, oldest first
        self.postponed: Any = None  # the PostponedEntries, if any recent entries have no rows yet
        self.postponed_cost = 0
        self.compaction_batch = 0  # the rows must not be read before this journal batch is committed
        self.removed_ids: set[int] | None = None  # rows whose deletion may not be committed yet

        # The totals of both parts.
        self.count = 0
        self.cost = 0
        self.qos_0_count = 0
        self.qos_0_cost = 0

        # Work that needs the rows, and that the pager therefore does later.
        self.expires_at = float("inf")  # the earliest deadline among the older messages
        self.trim_to_bytes = NO_LIMIT  # drop QoS 0 or the oldest messages until the backlog has this size
        self.qos_0_searched_to_id = 0
        self.filters_to_move: frozenset[str] = frozenset()  # shared subscriptions for other members to take
        self.moved_to_id = 0
        self.recheck = 0  # the `Recheck` flags for messages that are read back

    @property
    def has_older_messages(self) -> bool:
        """True if the next message must be read from the store."""
        return self.read_to_id < self.last_id
