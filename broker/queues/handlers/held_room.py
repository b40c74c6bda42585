"""Measure the room that one unfinished message holds. A log has no holes, so it keeps all later ones."""

from __future__ import annotations

from broker.config.queues import Queues
from broker.queues.storage import Cursor

LARGE_SHARE = 0.01  # of `queues.maximum_total_bytes`, in finished messages behind one that is not
SHORTAGE_SHARE = 0.5  # of the same limit, in all queues
FULL_SHARE = 0.9  # of the limits of one queue


def count_held_bytes(cursor: Cursor, offset: int) -> int:
    """Estimate the size of the finished messages behind *offset*."""
    log = cursor.log
    end = log.newest + 1
    finished = max(0, end - offset - cursor.count_unread(end))
    return log.size * finished // max(1, end - log.oldest)


def holds_much(cursor: Cursor, offset: int) -> bool:
    """Without a total limit, the default one is the measure."""
    limit = cursor.log.policy.maximum_total_bytes or Queues().maximum_total_bytes
    return cursor.log.size >= LARGE_SHARE * limit and count_held_bytes(cursor, offset) >= LARGE_SHARE * limit


def is_nearly_full(cursor: Cursor) -> bool:
    """Return True if the unfinished messages are near the limits of their own queue."""
    log = cursor.log
    count = cursor.count_unread(log.newest + 1)
    size = log.size * count // max(1, log.count)
    return bool(log.retention.exceeded_limit(int(count / FULL_SHARE), int(size / FULL_SHARE)))


def endangers_queues(cursor: Cursor, offset: int) -> bool:
    """Return True if the room that this message holds is needed before all queues refuse publishers."""
    policy = cursor.log.policy
    return 0 < SHORTAGE_SHARE * policy.maximum_total_bytes <= policy.size and holds_much(cursor, offset)
