"""Decides whether there is room for a message. Nothing here changes a session: the callers trim and obey.

1. A reader's room is its limit, or its share of a short disk or memory, whichever is smaller.
2. When a reader has used up its room, publishers wait while it is acknowledging. Otherwise that reader misses
   messages, which are counted. `limits.queue_full` changes only this rule.
3. A retained message that cannot be stored is refused. On a full or failing disk, so is one for an offline
   reader below its limit. `store.on_failure` changes only this rule.
4. What is not refused and does not fit on disk waits in memory, unless both settings are "refuse".

`RoomCheck` asks for all readers before a message is acknowledged, and `place` for each one at its delivery.
tests/system/durability/test_room.py has the answers as a table.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from broker.packet.message import Message
from broker.session import queue_limits
from broker.session.context import SessionContext
from broker.session.delivery import Delivery
from broker.session.flow_control import PacedPublisher, queue_full_error
from broker.session.queue_limits import congestion_bytes, exceeds, fits_disk, fits_memory, maximum_bytes
from broker.store.base import RetainedStore
from broker.store.budget import CLIENT_RESERVE_BYTES, MIN_SHARED_BYTES, SMALL_MESSAGE_BYTES
from broker.store.journal import Journal
from broker.topic.shared import READY, MemberReadiness
from broker.topic.subscription import Subscription
from broker.topic.tree import Route

if TYPE_CHECKING:
    from broker.session.session import Session

MAX_QUEUED_RETAINED: Final = 500  # queue length at which a new subscription stops adding retained messages

# The results of `place`, besides the reasons for a drop.
QUEUE: Final = "queue"
DISK: Final = "disk"
SPILL: Final = "spill"  # in the disk queue, but only in memory


class RoomCheck:
    """Refuses a QoS 1 or 2 message before it is acknowledged. *retained* is None if a hook retains."""

    def __init__(
        self, context: SessionContext, journal: Journal, retained: RetainedStore | None,
        recipients: Callable[[str], Route[Any]],
    ) -> None:  # fmt: skip
        self._context = context
        self._journal = journal
        self._retained = retained
        self._recipients = recipients

    def check(self, publisher: PacedPublisher, message: Message, is_stored: bool) -> None:
        """Raise MqttError if there is no room. A message that *is_stored* needs the disk for itself."""
        if self.lacks_disk(message, is_stored):
            raise self._journal.full_error()
        context = self._context
        is_pressed = bool(context.flow.congested) or context.budget.used > context.budget.pressure_from
        may_be_full = is_pressed or message.size > SMALL_MESSAGE_BYTES
        if context.queue_full == "refuse" or (may_be_full and context.queue_full == "slow_publishers"):
            self._check_queues(publisher, message)

    def lacks_disk(self, message: Message, is_stored: bool, reader: Session | None = None) -> bool:
        """Apply rules 3 and 4. With *reader*, the message is for that session only, and is not retained."""
        journal = self._journal
        # A payload that does not fit would fail the commit for every other message in it too.
        has_no_room = not journal.has_room(message.size) and bool(message.payload)
        cannot_store = has_no_room or journal.failure is not None
        if journal.disk.free_bytes and not cannot_store:  # retained messages run out of room earlier
            return message.retain and reader is None and self._cannot_retain(message)
        if (reader or not journal.is_stalled) and self.needs_disk(message, reader):  # otherwise it waits
            return True
        readers = self.find_readers(message, reader)
        sessions = [session for members in readers for session in members]
        if cannot_store and (is_stored or message.size >= self._context.shortage.live_room(on_disk=False)):
            return is_stored or any(session.state_recorder for session in sessions)
        # Without this, a message that nobody gets would be acknowledged.
        is_lost = all(not (each.connected or has_room(each, message)) for each in sessions)
        is_owed = is_lost and any(self._is_owed_storage(each, message) for each in sessions)
        return is_owed and len(readers) >= self._recipients(message.topic_name).size

    def needs_disk(self, message: Message, reader: Session | None = None) -> bool:
        """Return True if only memory would hold the message now, and rule 3 forbids that."""
        if not self._journal.refuses_unstored:
            return False
        if message.retain and reader is None and self._cannot_retain(message):
            return True
        for members in self.find_readers(message, reader):
            may_spill = self._context.may_spill and any(each.connected for each in members)
            if not may_spill and any(self._is_owed_storage(each, message) for each in members):
                return True
        return False

    def _cannot_retain(self, message: Message) -> bool:
        if self._retained is None or not (message.payload and self._journal.refuses_unstored):
            return False
        if self._retained.can_store(message, may_use_headroom=False):
            return False
        if not self._retained.can_store(message, may_use_headroom=True):
            return True
        # The headroom is of no use if a crash would still take the message from a reader.
        held_bytes = self._context.shortage.held_retained_bytes
        sessions = (session for members in self.find_readers(message) for session in members)
        return any(self._is_owed_storage(session, message, held_bytes) for session in sessions)

    def _is_owed_storage(self, session: Session, message: Message, ahead_bytes: int = 0) -> bool:
        is_postponed = self._journal.failure or session.postponed_bytes
        is_stored = not is_postponed and fits_disk(session, message, ahead_bytes)
        is_full = exceeds(session, maximum_bytes(session), 1, message.size + self._context.overhead)
        return session.state_recorder is not None and not (is_stored or is_full)

    def find_readers(self, message: Message, reader: Session | None = None) -> list[list[Session]]:
        """Return, for each copy of the message, the sessions of which one gets it at QoS 1 or 2."""
        from broker.session.session import Session  # which imports this module

        if reader is not None:
            return [[reader]]
        route = self._recipients(message.topic_name)
        readers = []
        for subscription in route.direct:
            if isinstance(subscription.subscriber, Session) and _is_acknowledged(subscription, message):
                readers.append([subscription.subscriber])
        for group in route.groups:
            members = [member for member, each in group if _is_acknowledged(each, message)]
            if 0 < len(members) == len(group) and all(isinstance(each, Session) for each in members):
                readers.append(members)
        return readers

    def _check_queues(self, publisher: PacedPublisher, message: Message) -> None:
        """Apply rule 2. "refuse" protects every session, and "slow_publishers" those that are consuming."""
        context = self._context
        flow = context.flow
        refuses = context.queue_full == "refuse"
        cost = message.size + context.overhead
        holders = 0
        for members in self.find_readers(message):
            if not (refuses or all(map(flow.is_consuming, members))):
                continue
            session = members[0]
            if len(members) > 1:
                session = min(members, key=lambda each: (not has_room(each, message), each.backlog_bytes))
            if not refuses:
                flow.check_ceiling(publisher, session, message)
            elif not has_room(session, message):
                raise queue_full_error(session.client_id, session.describe_full_limit(cost))
            # A client that keeps up is sent a small message however little memory is left.
            keeps_up = session.connected and not session.message_bytes and cost <= SMALL_MESSAGE_BYTES
            holders += not (keeps_up or session.uses_disk)
        if flow.program_backlogs and flow.congested:
            for subscription in self._recipients(message.topic_name).direct:
                subscriber = subscription.subscriber
                if subscription.qos and subscriber in flow.program_backlogs and flow.is_consuming(subscriber):
                    flow.check_ceiling(publisher, subscriber, message)
        shared_bytes = len(message.payload) if message.size >= MIN_SHARED_BYTES else 0
        needed = shared_bytes + holders * (cost - shared_bytes)
        fits = context.budget.has_room(needed) if refuses else context.budget.has_reserve(needed)
        if holders and not fits:
            raise context.budget.limit_error()


def _is_acknowledged(subscription: Subscription, message: Message) -> bool:
    effective = subscription.own if subscription.subscriber.client_id == message.client_id else subscription
    return effective is not None and effective.qos > 0


# ---- one reader


def current_limit(session: Session, message: Message) -> int:
    """Return the size that the backlog may have with *message* (rule 1). In a shortage it must not grow."""
    context = session.context
    backlog_bytes = session.backlog_bytes
    is_ample = context.shortage.is_ample(backlog_bytes + context.overhead + message.size)
    if is_ample and context.cluster_limit is None:
        return maximum_bytes(session)
    if queue_limits.goes_to_disk(session, message):
        fits = (not session.postponed_bytes and fits_disk(session, message)) or _spills(session, message)
    else:
        fits = fits_memory(session, message, backlog_bytes)
    return maximum_bytes(session) if fits else min(backlog_bytes, maximum_bytes(session))


def has_room(session: Session, message: Message) -> bool:
    """Return True if *message* can be sent or queued within the session's room."""
    if session.backlog_bytes == 0 and session.can_send:
        return True
    return not exceeds(session, current_limit(session, message), 1, message.size + session.context.overhead)


def may_overflow(session: Session, message: Message) -> bool:
    """Return True if a QoS 1 or 2 delivery of *message* is kept although the room is used up (rule 2)."""
    context = session.context
    if context.queue_full == "refuse":
        return message.qos == 2  # it was accepted at PUBLISH, and PUBCOMP cannot refuse it
    if context.queue_full != "slow_publishers" or message.is_expendable:
        return False
    if context.drops_beyond_count and session.queued_count >= queue_limits.maximum_count(session):
        return False
    if message.is_unawaited and session.backlog_bytes > context.flow.ceiling_bytes(session):
        return False  # nothing stops the handler
    return context.flow.is_consuming(session)


def _spills(session: Session, message: Message) -> bool:
    """Return True if *message* cannot go to the disk queue now, but can wait for it in memory (rule 4)."""
    postponed_bytes = session.postponed_bytes
    if not session.context.may_spill or (not postponed_bytes and fits_disk(session, message)):
        return False
    return fits_memory(session, message, session.message_bytes + postponed_bytes)


def place(session: Session, delivery: Delivery, cost: int, full_reason: str) -> str:
    """Return where a delivery waits, or why it is dropped. A *full_reason* says that the room is used up."""
    context = session.context
    message = delivery.message
    if full_reason:
        # The room may have shrunk since the message was checked, or since it got its PUBREC.
        is_released = message.qos == 2 and message.record is not None and context.cluster_limit is None
        was_admitted = full_reason != "queue_full" and (
            (context.queue_full == "refuse" and not message.is_unawaited)
            or (is_released and session.backlog_bytes <= CLIENT_RESERVE_BYTES)
        )
        if not (delivery.qos and (was_admitted or may_overflow(session, message))):
            return full_reason
    pager = context.pager
    if pager is not None and queue_limits.goes_to_disk(session, message):
        if _spills(session, message):
            return SPILL
        if context.must_spill is not None or must_page(session, cost):
            return DISK
    if fits_budget(session, message, cost, is_next=False):
        return QUEUE
    return DISK if pager is not None and session.uses_disk and not pager.must_postpone(message) else "memory"


def must_page(session: Session, cost: int) -> bool:
    """Return True if *cost* more bytes belong in the disk queue."""
    if session.backlog is not None and session.backlog.disk is not None:
        return True
    return session.uses_disk and session.message_bytes + cost > queue_limits.resident_bytes(session)


def fits_budget(session: Session, message: Message, cost: int, is_next: bool) -> bool:
    """Return True if the message fits in memory, at worst by using the reserve."""
    budget = session.context.budget
    if not budget.has_room(cost) and budget.is_shared(message.payload):
        cost -= len(message.payload)
    if budget.has_room(cost) or (is_next and budget.may_overdraw(cost, session.message_bytes)):
        return True
    return budget.has_reserve(cost) and may_overflow(session, message)


def is_next(session: Session, message: Message, cost: int) -> bool:
    """Return True if a new message can be sent now, without waiting in the backlog."""
    if not session.can_send or session.has_unsent():
        return False
    total = session.message_bytes + cost
    may_exceed = total > CLIENT_RESERVE_BYTES or total > session.context.maximum_queued_bytes
    if may_exceed and session.message_bytes and total > _inflight_limit(session):  # one message may exceed it
        return False
    return cost <= SMALL_MESSAGE_BYTES or session.context.budget.has_room_for_copy(message.payload)


def _inflight_limit(session: Session) -> int:
    return min(queue_limits.resident_bytes(session), queue_limits.maximum_bytes(session))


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
        return MemberReadiness.CONGESTED if may_overflow(session, message) else MemberReadiness.REFUSES
    if session.queued_count >= session.context.maximum_queued_messages:  # its window would have to grow
        return MemberReadiness.CONGESTED
    return MemberReadiness.OFFLINE if session.client is None else MemberReadiness.FULL


# ---- messages that leave half of the room to others


def has_spare_room(session: Session, cost: int = 0) -> bool:
    """Return True if the queue is at most half full with *cost* more bytes."""
    is_half_full = 2 * session.queued_count >= session.context.maximum_queued_messages
    return not is_half_full and cost <= _spare_bytes(session)


def _spare_bytes(session: Session) -> int:
    return congestion_bytes(session) // 2 - session.backlog_bytes


def may_queue_qos_0(session: Session) -> bool:
    """Return True if a QoS 0 message for a connected client would not wait long in its backlog."""
    return session.backlog_bytes <= session.context.maximum_outbound_bytes and has_spare_room(session)


def keeps_place(session: Session, message: Message) -> bool:
    """Return True if a QoS 0 message must not overtake the queue, which may hold its sender's will."""
    if session.backlog is not None and session.backlog.qos_0_count:
        return True
    if not (message.retain and session.queued_count and may_queue_qos_0(session)):
        return False
    return session.context.may_follow_will(message)


def can_overtake(session: Session, message: Message) -> bool:
    """Return True if *message* can be sent ahead of the backlog now, at QoS 1 or 2.

    Such messages take about half of the spare room, and leave the rest to those that wait for them.
    """
    budget = session.context.budget
    if not session.can_send or not budget.has_room_for_copy(message.payload):
        return False
    cost = message.size + session.context.overhead
    slots = min(_spare_bytes(session), _inflight_limit(session)) // cost if budget.has_room(cost) else 0
    return session.inflight.used_slots < max(1, slots)


def should_defer(session: Session, message: Message, qos: int) -> bool:
    """Return True if a retained message should wait, to leave half of the queue for live messages."""
    if qos == 0 or (session.can_send and session.backlog_bytes == 0):
        return False
    if not (has_room(session, message) and has_spare_room(session, message.size // 2)):
        return True
    if not session.context.budget.has_room(message.size + session.context.overhead):
        return True
    backlog = session.backlog
    is_long = backlog is not None and backlog.count >= MAX_QUEUED_RETAINED
    return is_long and (must_page(session, 0) or not session.can_send)


def find_crowding(session: Session) -> str:
    """Return the reason not to queue an expendable message, or "". Nothing slows its publisher."""
    context = session.context
    backlog_bytes = session.backlog_bytes
    is_half_full = 2 * session.queued_count >= queue_limits.maximum_count(session)
    if is_half_full or 2 * backlog_bytes > maximum_bytes(session):
        return "queue_full"
    if backlog_bytes <= CLIENT_RESERVE_BYTES:  # a small backlog has not caused a shortage
        return ""
    if _spare_bytes(session) >= 0:
        if session.client is not None and backlog_bytes <= context.maximum_outbound_bytes:
            return ""  # as much could wait for its socket at QoS 0
        if context.shortage.excess_bytes(session.uses_disk) <= 0:
            return "disk_full" if session.state_recorder is not None and context.is_cluster_short() else ""
    return "disk_full" if queue_limits.is_limited_by_disk(session) else "memory"
