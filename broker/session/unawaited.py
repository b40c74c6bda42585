"""How a session takes an unawaited message, which comes from `Broker.publish` without `qos`.

Nothing slows its publisher, so an *expendable* one leaves half of the room to those that are acknowledged.
A session without room to spare drops them. The exception is a connected client whose backlog has only other
messages: it gets them at once, at QoS 0. Unawaited messages never overtake each other.
The result of a handler is not expendable, and may use all of the room, like the message that it came from.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from broker.session.backlog import Backlog
from broker.session.queue_limits import congestion_bytes, is_limited_by_disk, maximum_bytes, maximum_count
from broker.store.budget import CLIENT_RESERVE_BYTES

if TYPE_CHECKING:
    from broker.session.session import Session

BURST_BYTES: Final = 256 * 1024


def is_burst(session: Session, backlog: Backlog | None) -> bool:
    """Return True if the message should be queued at QoS 0, so that it needs no acknowledgement."""
    return backlog is not None and backlog.has_unawaited and session.backlog_bytes > BURST_BYTES


def passes_backlog(session: Session, backlog: Backlog | None) -> bool:
    """Return True if the message should be sent now at QoS 0, ahead of a crowded backlog."""
    return (backlog is None or not backlog.has_unawaited) and bool(find_crowding(session, backlog))


def find_crowding(session: Session, backlog: Backlog | None) -> str:
    """Return the reason not to queue the message, or "". A crowded backlog first loses what has expired."""
    reason = _find_shortage(session)
    if reason and backlog is not None and backlog.drop_expired_if_due():
        return _find_shortage(session)
    return reason


def _find_shortage(session: Session) -> str:
    context = session.context
    backlog_bytes = session.backlog_bytes
    if 2 * backlog_bytes > maximum_bytes(session):
        return "queue_full"
    if session.queued_count and 2 * session.queued_count >= maximum_count(session):
        return "queue_full"
    if backlog_bytes <= CLIENT_RESERVE_BYTES:  # a small backlog has not caused a shortage
        return ""
    if 2 * backlog_bytes > congestion_bytes(session):
        return "disk_full" if is_limited_by_disk(session) else "memory"
    if session.client is not None and backlog_bytes <= context.maximum_outbound_bytes:
        return ""  # as much could wait for its socket at QoS 0
    if context.shortage.excess_bytes(session.uses_disk) > 0:
        return "disk_full" if is_limited_by_disk(session) else "memory"
    return "disk_full" if session.state_recorder is not None and context.is_cluster_short() else ""
