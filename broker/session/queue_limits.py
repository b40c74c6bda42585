"""How large the backlog of a session may be.

The *cost* of a message is its size plus `context.overhead`. It counts toward the session's limit for as long
as the message is queued, in flight or held. The broker's memory budget counts the same while the message is
in memory, but a payload that several sessions hold only once.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from broker.packet.message import Message
from broker.session.window_growth import count_spare_slots
from broker.store.budget import BACKLOG_ROOM_FACTOR, CLIENT_RESERVE_BYTES

if TYPE_CHECKING:
    from broker.session.session import Session


def maximum_count(session: Session) -> int:
    """Return how many messages may be queued. See window_growth.py for the places beyond the setting."""
    return session.context.maximum_queued_messages + count_spare_slots(session)


def maximum_bytes(session: Session) -> int:
    """Return the configured limit of the backlog."""
    context = session.context
    return context.maximum_stored_bytes if session.uses_disk else context.maximum_queued_bytes


def resident_bytes(session: Session) -> int:
    """Return how much of the backlog may be in memory."""
    if session.uses_disk:
        return session.context.shortage.resident_bytes(session.client is not None)
    return _within_cluster_limit(session, session.context.maximum_queued_bytes)


def congestion_bytes(session: Session) -> int:
    """Return the configured limit of the backlog, or its share of a short disk or memory if that is less."""
    context = session.context
    if session.client is not None and not session.uses_disk:
        return _within_cluster_limit(session, context.flow.limit_bytes)
    if context.cluster_limit is not None and session.uses_disk:
        return _within_cluster_limit(session, maximum_bytes(session))
    allowed_bytes = context.shortage.backlog_limit(session.uses_disk, session.client is not None)
    return _within_cluster_limit(session, min(maximum_bytes(session), allowed_bytes))


def full_at_bytes(session: Session) -> int:
    """Return the size at which the backlog is full, if further messages are as large as the present ones."""
    limit_bytes = congestion_bytes(session)
    if not session.queued_count:
        return limit_bytes
    in_flight = session.inflight.count_messages()
    full_count = maximum_count(session) + in_flight
    return min(limit_bytes, session.backlog_bytes * full_count // (session.queued_count + in_flight))


def final_bytes(session: Session) -> int:
    """Like `full_at_bytes`, for an operator. This allows for the room that the backlog itself takes."""
    context = session.context
    is_connected = session.client is not None
    if is_connected and not session.uses_disk:
        reachable = session.backlog_bytes + context.budget.pressure_from - context.budget.used
    else:
        allowed = context.shortage.backlog_limit(session.uses_disk, is_connected)
        if context.cluster_limit is not None and session.uses_disk:
            allowed = _within_cluster_limit(session, sys.maxsize)
        reachable = (allowed + BACKLOG_ROOM_FACTOR * session.backlog_bytes) // (BACKLOG_ROOM_FACTOR + 1)
    return max(0, min(full_at_bytes(session), max(reachable, CLIENT_RESERVE_BYTES)))


def _within_cluster_limit(session: Session, limit_bytes: int, message: Message | None = None) -> int:
    """Lower a limit to what a cluster's store allows, if the backlog is saved in one."""
    cluster_limit = session.context.cluster_limit
    if cluster_limit is None or session.state_recorder is None:
        return limit_bytes
    return min(limit_bytes, cluster_limit(session.state_recorder, session.client is not None, message))


def is_limited_by_disk(session: Session) -> bool:
    """Return True if a disk, rather than memory, is what would keep the backlog from growing."""
    if session.uses_disk:
        return True
    limit_bytes = session.context.shortage.backlog_limit(False, session.client is not None)
    return _within_cluster_limit(session, limit_bytes) < limit_bytes


def goes_to_disk(session: Session, message: Message) -> bool:
    """Like `uses_disk`, but also True if a cluster's backlog begins to spill with *message*."""
    must_spill = session.context.must_spill
    return session.uses_disk or (must_spill is not None and must_spill(session, message))


def fits_disk(session: Session, message: Message, ahead_bytes: int = 0) -> bool:
    """Return True if the session's part of the disk may grow by *ahead_bytes*, and then by *message*."""
    context = session.context
    if context.cluster_limit is not None:
        return session.backlog_bytes <= _within_cluster_limit(session, session.backlog_bytes, message)
    if context.pager is not None and context.pager.must_postpone(message):
        return False
    stored_bytes = session.backlog_bytes - session.postponed_bytes + ahead_bytes
    added = context.overhead
    if message.record is None or not message.record.references:
        added += message.size
    shortage = context.shortage
    return shortage.is_ample(stored_bytes + added) or stored_bytes <= shortage.backlog_limit(
        True, session.client is not None, added
    )


def memory_limit(session: Session, message: Message) -> int:
    """Return the largest backlog in memory to which *message* may be added. It is negative if none is."""
    context = session.context
    added = context.overhead + message.size
    if context.budget.is_shared(message.payload):
        added -= len(message.payload)
    return context.shortage.backlog_limit(False, session.client is not None, added)


def fits_memory(session: Session, message: Message, used_bytes: int) -> bool:
    return used_bytes <= _within_cluster_limit(session, memory_limit(session, message), message)


def exceeds(session: Session, limit_bytes: int, count: int = 0, cost: int = 0) -> bool:
    """Return True if the backlog is over a limit, or would be with *count* more messages of *cost*."""
    count += session.queued_count
    if count > session.context.maximum_queued_messages and count > maximum_count(session):
        return True
    return session.backlog_bytes + cost > limit_bytes


def excess_bytes(session: Session, limit_bytes: int) -> int:
    """Return about how much must be dropped to bring the backlog within its limits."""
    excess_count = session.queued_count - maximum_count(session)
    average_cost = session.backlog_bytes // max(1, session.queued_count)
    return max(session.backlog_bytes - limit_bytes, excess_count * average_cost)


def free_queue_slots(session: Session, size: int) -> int:
    """Return how many QoS 1 messages are sure to fit if their packets total *size* bytes."""
    if session.postponed_bytes:
        return 0
    context = session.context
    backlog_bytes = session.backlog_bytes
    worst_case_bytes = 4 * size  # non-ASCII topic names count fourfold; see `text_size`
    allowed = context.shortage.backlog_limit(session.uses_disk, session.client is not None, worst_case_bytes)
    # Each message also takes room from all backlogs, which lowers their limit four times as much.
    free_bytes = min(maximum_bytes(session) - backlog_bytes, (allowed - backlog_bytes) // 5)
    free_slots = (free_bytes - worst_case_bytes) // (context.overhead or 1)
    return min(maximum_count(session) - session.queued_count, free_slots)


def drop_reason(session: Session, limit_bytes: int) -> str:
    """Return the reason of a drop at a result of `room.current_limit`."""
    has_too_many = session.queued_count >= maximum_count(session)
    if has_too_many or limit_bytes >= maximum_bytes(session):
        return "queue_full"
    return "disk_full" if is_limited_by_disk(session) else "memory"


def describe_full_limit(session: Session, cost: int) -> str:
    """Return the setting that keeps the queue from taking *cost* more bytes, for an error message."""
    context = session.context
    if session.queued_count >= maximum_count(session):
        return f"limits.maximum_queued_messages = {context.maximum_queued_messages}"
    if session.backlog_bytes + cost > maximum_bytes(session):
        return f"limits.maximum_queued_bytes = {maximum_bytes(session)}"
    if session.uses_disk and context.cluster_limit is None:
        return "the disk of store.path is nearly full"
    if is_limited_by_disk(session):
        return "the store of NATS is nearly full"
    return f"capacity.maximum_bytes = {context.budget.maximum}"
