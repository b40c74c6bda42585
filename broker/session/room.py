"""Decides whether a session has room for a message."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from broker.packet.message import Message
from broker.session import queue_limits
from broker.session.delivery import Delivery
from broker.store.budget import CLIENT_RESERVE_BYTES, SMALL_MESSAGE_BYTES
from broker.topic.shared import READY, MemberReadiness
from broker.topic.subscription import Subscription

if TYPE_CHECKING:
    from broker.session.session import Session

MAX_QUEUED_RETAINED: Final = 500  # queue length at which a new subscription stops adding retained messages


def keeps_place(session: Session, message: Message) -> bool:
    """Return True if a QoS 0 message must not overtake the queue, which may hold its sender's will."""
    if session.backlog is not None and session.backlog.qos_0_count:
        return True
    if not (message.retain and session.queued_count) or is_far_behind(session):
        return False
    return session.context.may_follow_will(message)


def is_far_behind(session: Session) -> bool:
    """Return True if QoS 0 messages in the queue would take the room of others."""
    context = session.context
    is_half_full = 2 * session.queued_count > context.maximum_queued_messages
    return is_half_full or session.backlog_bytes > context.maximum_outbound_bytes


def can_overtake(session: Session, message: Message) -> bool:
    """Return True if *message* can be sent ahead of the backlog now, at QoS 1 or 2.

    Such messages take about half of the ample room, and leave the rest to those that wait for them.
    """
    budget = session.context.budget
    if not session.can_send or not budget.has_room_for_copy(message.payload):
        return False
    cost = message.size + session.context.overhead
    slots = min(_ample_bytes(session), _inflight_limit(session)) // cost if budget.has_room(cost) else 0
    return session.inflight.used_slots < max(1, slots)


def has_ample_room(session: Session, cost: int = 0) -> bool:
    """Return True if the queue is at most half full with *cost* more bytes."""
    return 2 * session.queued_count <= session.context.maximum_queued_messages and cost <= _ample_bytes(
        session
    )


def _ample_bytes(session: Session) -> int:
    return session.limit_bytes // 2 - session.backlog_bytes


def is_next(session: Session, message: Message, cost: int) -> bool:
    """Return True if a new message can be sent now, without waiting in the backlog."""
    if not session.can_send or (
        (session.backlog is not None or session.inflight.resend) and session.has_unsent()
    ):
        return False
    total = session.message_bytes + cost
    may_exceed = total > CLIENT_RESERVE_BYTES or total > session.context.maximum_queued_bytes
    if may_exceed and session.message_bytes and total > _inflight_limit(session):  # one message may exceed it
        return False
    return cost <= SMALL_MESSAGE_BYTES or session.context.budget.has_room_for_copy(message.payload)


def _inflight_limit(session: Session) -> int:
    return min(queue_limits.resident_bytes(session), queue_limits.maximum_bytes(session))


def fits_budget(session: Session, delivery: Delivery, cost: int, is_next: bool) -> bool:
    """Return True if the delivery fits in memory, at worst by dropping QoS 0 or using the reserve."""
    budget = session.context.budget
    if budget.has_room(cost):
        return True
    if budget.is_shared(delivery.message.payload):
        cost -= len(delivery.message.payload)
    if session.backlog is not None:
        session.backlog.drop_qos_0()
    if budget.has_room(cost) or (is_next and budget.may_overdraw(cost, session.message_bytes)):
        return True
    return budget.has_reserve(cost) and queue_limits.may_overflow(session, delivery.message)


def has_room(session: Session, message: Message) -> bool:
    """Return True if *message* can be sent or queued within this session's limits.

    A full backlog first loses its expired messages.
    """
    if session.backlog_bytes == 0 and session.can_send:
        return True
    cost = message.size + session.context.overhead
    if not queue_limits.exceeds(session, queue_limits.current_limit(session, message), 1, cost):
        return True
    if session.backlog is None or not session.backlog.drop_expired_if_due():
        return False
    return not queue_limits.exceeds(session, queue_limits.current_limit(session, message), 1, cost)


def capacity(session: Session, size: int) -> int:
    """Return how many QoS 1 messages a run of *size* bytes may have, so that no limit has to act.

    The run must be queued if the session is offline or `has_unsent`, and sent otherwise.
    """
    recorder = session.state_recorder
    if recorder is not None and not recorder.supports_runs:
        return 0
    inflight = session.inflight
    if session.client is None or ((session.backlog is not None or inflight.resend) and session.has_unsent()):
        if session.client is not None and session.optional.owed_feeds is not None:
            return 0  # each message may end the wait for them
        return 0 if recorder is None and session.uses_disk else queue_limits.free_queue_slots(session, size)
    if inflight.is_shared_empty:
        inflight = session.ensure_inflight()
    if inflight.qos2_count and session.free_qos2_slots <= 0:
        return 0
    context = session.context
    limit_bytes = context.maximum_queued_bytes
    if recorder is not None:
        limit_bytes = min(limit_bytes, queue_limits.resident_bytes(session))
    slots = (limit_bytes - session.message_bytes - size) // (context.overhead or 1)
    return min(slots, inflight.window - inflight.used_slots, inflight.count_free_ids())


def should_defer(session: Session, message: Message, qos: int) -> bool:
    """Return True if a retained message should wait, to leave half of the queue for live messages."""
    if qos == 0 or (session.can_send and session.backlog_bytes == 0):
        return False
    context = session.context
    if 2 * session.backlog_bytes + message.size > queue_limits.maximum_bytes(session) or not has_room(
        session, message
    ):
        return True
    if not context.budget.has_room(message.size + context.overhead):
        return True
    count_limit = min(MAX_QUEUED_RETAINED, max(1, context.maximum_queued_messages // 2))
    backlog = session.backlog
    if backlog is None or backlog.count < count_limit:
        return False
    return backlog.disk is not None or not session.can_send


def readiness(session: Session, message: Message, subscription: Subscription) -> MemberReadiness:
    """Return how ready this member of a shared group is to take the message [MQTT5 4.8.2]."""
    options = subscription.options
    qos = min(message.qos, options.qos)
    if session.client is not None:
        if not session.client.fits_packet_size(message, qos, options.identifiers):
            return MemberReadiness.REFUSES
        if qos == 0:
            is_behind = session.client.full or (session.backlog is not None and session.backlog.has_live)
            return MemberReadiness.FULL if is_behind else READY
        if is_next(session, message, message.size + session.context.overhead):
            return READY
        if session.can_send and not session.queued_count and has_room(session, message):
            return READY
    if qos == 0:
        return MemberReadiness.REFUSES
    if not has_room(session, message):
        return (
            MemberReadiness.CONGESTED
            if queue_limits.may_overflow(session, message)
            else MemberReadiness.REFUSES
        )
    if session.queued_count >= session.context.maximum_queued_messages:  # its window would have to grow
        return MemberReadiness.CONGESTED
    return MemberReadiness.OFFLINE if session.client is None else MemberReadiness.FULL
