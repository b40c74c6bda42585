"""The order in which the broker gives way as its memory budget fills up.

Callers ask `ByteBudget.allows` about an action, and do not compare levels themselves. Stored data stops
growing before these levels; see `Shortage`. docs/overload_table.py copies this table to the manual.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final


class Level(IntEnum):
    """How much of the budget is used, in sixteenths."""

    PRESSED = 12
    LOW = 14
    CRITICAL = 15
    FULL = 16

    def threshold(self, maximum: int) -> int:
        """Return the number of bytes at which a budget of *maximum* bytes reaches this level."""
        return maximum - maximum * (16 - self) // 16


class Action(IntEnum):
    """Something that the broker does only while it has enough memory."""

    OUTRUN_SUBSCRIBERS = 0
    NEW_PERSISTENT_SESSION = 1
    KEEP_QOS_0 = 2
    SLOW_TRANSFER = 3
    SEND_AHEAD = 4
    HOLD_QOS_2_IN_CLUSTER = 5
    NEW_SESSION = 6
    LARGE_PACKET = 7
    ROUTE_CLUSTER_LOG = 8


# The level at which each action stops, and what happens instead.
ORDER: Final = {
    Action.OUTRUN_SUBSCRIBERS: (Level.PRESSED, "Publishers wait for subscribers that are behind."),
    Action.NEW_PERSISTENT_SESSION: (Level.LOW, "New persistent sessions get 0x97."),
    Action.KEEP_QOS_0: (Level.LOW, "QoS 0 that would wait is dropped."),
    Action.SLOW_TRANSFER: (Level.LOW, "Unfinished packets and unread QoS 0 get 2 s."),
    Action.SEND_AHEAD: (Level.LOW, "A queue's consumer gets one message at a time."),
    Action.HOLD_QOS_2_IN_CLUSTER: (Level.LOW, "In a cluster, QoS 2 gets 0x97."),
    Action.NEW_SESSION: (
        Level.CRITICAL,
        "All new sessions get 0x97 (MQTT 3: code 3), and `/ready` answers 503. Existing ones can reconnect.",
    ),
    Action.LARGE_PACKET: (Level.FULL, "Packets above 64 KiB get 0x97."),
    Action.ROUTE_CLUSTER_LOG: (
        Level.CRITICAL,  # leaves room for the subscriptions and answers of those subscribers
        "A cluster's node leaves messages in the log for its subscribers.",
    ),
}
