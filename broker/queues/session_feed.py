"""Deliver queues and streams through an MQTT session.

Consumers and leases exist only while the client is connected. In between, the session keeps its
unacknowledged deliveries, and on reconnect each is either assigned again or withdrawn.
"""

from __future__ import annotations

import json
import logging
import os
from dataclasses import dataclass
from functools import partial
from typing import cast

from broker.errors import MqttError, ReasonCode
from broker.hook.answers import ALLOWED, REFUSED, Answer
from broker.packet.enums import Version
from broker.packet.packets import NO_PROPERTIES, Properties
from broker.packet.raw import MAX_PACKET_ID
from broker.queues.consumer import Assignment, Consumer, ConsumerContext, Member, Progress
from broker.queues.feed import Feed, Registration
from broker.queues.handlers.reports import printable
from broker.queues.membership import Membership
from broker.queues.names import QUEUE, ReadOptions, Target, bad_option, parse_delay
from broker.queues.scheduler import Scheduler
from broker.queues.storage import Log, Reader, Record
from broker.runtime.diagnostics import quote
from broker.session.context import SessionClient
from broker.session.delivery import DONE, WAIT_PUBCOMP, Delivery
from broker.session.session import NEVER_EXPIRES_INTERVAL, Session
from broker.store.order import Action
from broker.topic.subscription import Subscription

REQUEUE_CODES = (ReasonCode.QUOTA_EXCEEDED, ReasonCode.IMPLEMENTATION_SPECIFIC_ERROR)
MEMBER_OVERHEAD_BYTES = 3000  # the Python objects of a member with its own consumer
LOW_MEMORY_RETRY_SECONDS = 0.1
MAX_RUN_MESSAGES = 256
MAX_RUN_BYTES = 64 << 10
MQTT_5 = Version.MQTT_5


@dataclass(eq=False, slots=True, kw_only=True)
class SessionMember(Member):
    subscription: Subscription
    pin: Reader | None = None  # keeps a stream from expiring while the client is offline


@dataclass(slots=True)
class Unacknowledged:
    """The record behind a delivery that waits for PUBACK or PUBREC."""

    member: SessionMember
    log: Log
    record: Record
    assignment: Assignment | None = None  # None while the client is offline


class SessionFeed(Feed):
    """The `$queue/` and `$stream/` subscriptions of one session. Implements its DeliverySource."""

    def __init__(
        self, session: Session, context: ConsumerContext, membership: Membership, scheduler: Scheduler
    ) -> None:
        super().__init__(session.client_id)
        self.session = session
        self._context = context
        self._membership = membership
        self._scheduler = scheduler
        self.members: dict[str, SessionMember] = {}  # by Topic Filter
        # The members that their subscriptions alone cannot restore: streams, and those with options.
        self._stateful: dict[SessionMember, None] = {}
        self.in_flight: dict[Delivery, Unacknowledged | None] = {}  # None: only PUBCOMP is missing
        self.persistent_option: str | None = None  # `queue-persistent` of the current connection
        hooks = context.core.hooks
        self._may_send_runs = not (hooks.inspects_delivery or hooks.observes_each_message)
        self._is_blocked = False  # sending stopped because the session had no room
        # A worker may acknowledge a job of an earlier connection on this one. That must not settle another
        # job, so the Packet Identifiers of queues neither restart nor begin where a previous session's did.
        self.last_packet_id = int.from_bytes(os.urandom(2)) % MAX_PACKET_ID
        session.cancel_numbering()
        session.ensure_optional().source = self

    def registration(self) -> Registration:
        session = self.session
        if self.persistent_option is not None:
            persistent = {"true": True, "false": False}.get(self.persistent_option.lower())
            if persistent is None:
                raise bad_option("queue-persistent", self.persistent_option, "true or false")
        elif session.version is Version.MQTT_5:
            persistent = session.expiry_interval == NEVER_EXPIRES_INTERVAL or None
        else:
            persistent = session.expiry_interval > 0 or None
        return Registration(persistent, session.user_name, self._context.core.access.protects_client_ids)

    def may_join(self, target: Target) -> Answer:
        event = self._context.core.hooks.may_join_group
        if not (target.group and event.is_handled):
            return ALLOWED
        client = self._context.core.access.find(self.client_id)
        return REFUSED if client is None else event(client.info, target.group, target.queue)

    # ---- subscriptions

    def subscribe(self, subscription: Subscription, target: Target, options: ReadOptions) -> None:
        """Add or update a subscription, or raise MqttError and change nothing."""
        is_new = subscription.topic_filter not in self.members
        member = self.member_for(subscription, target)
        try:
            self._membership.join(self, [(member, options)])
        except Exception:
            if is_new:
                self._remove(member)
            raise
        member.subscription = subscription
        member.qos = subscription.qos
        member.is_draining = False
        self.save_member(member)
        self.save()
        if not is_new:
            self._context.logs.clients.flush()  # the SUBACK then confirms that earlier answers are stored

    def member_for(self, subscription: Subscription, target: Target) -> SessionMember:
        """Return the member for a filter, creating it without a consumer if necessary."""
        member = self.members.get(subscription.topic_filter)
        if member is None:
            member = SessionMember(
                target, self.client_id, self.wake, subscription.qos, subscription=subscription
            )
            member.measure_use = self._measure_use
            if target.group:
                member.progress = Progress()
            permissions = self._context.core.router.read_permissions
            if permissions is not None:
                member.may_receive = partial(permissions.ask, self.session)
            self.members[subscription.topic_filter] = member
            self.session.reserve_fixed_bytes(MEMBER_OVERHEAD_BYTES)
        return member

    def unsubscribe(self, topic_filter: str) -> None:
        """Stop sending. Acknowledgements of messages already sent still count [MQTT-3.10.4-3]."""
        member = self.members.get(topic_filter)
        if member is not None:
            member.is_draining = True
            self._remove_if_drained(member)
            self._context.logs.clients.flush()
            self.save()

    def _remove_if_drained(self, member: SessionMember) -> None:
        rejected = self._context.delays
        if member.target.is_stream or all(each in rejected for each in member.assigned.values()):
            self._remove(member)

    def _remove(self, member: SessionMember) -> None:
        if self.members.get(member.subscription.topic_filter) is member:
            del self.members[member.subscription.topic_filter]
            self._membership.leave(member)
            self._ready.pop(member, None)
            self._delete_member_state(member)
            _unpin(member)
            self.session.reserve_fixed_bytes(-MEMBER_OVERHEAD_BYTES)

    # ---- connections

    def attached(self) -> None:
        for member in self.members.values():
            _unpin(member)
            self._membership.rejoin(self, member)
        for delivery, sent in tuple(self.in_flight.items()):
            if sent is None:
                continue
            consumer = sent.member.consumer
            if consumer is not None and consumer.log is sent.log:
                sent.assignment = consumer.retake(sent.member, sent.record)
            if sent.assignment is None:
                self.withdraw(delivery)
            else:
                self.session.replace_message(delivery, sent.assignment.message)
        if self.session.state_recorder is None:
            self._context.logs.session_states.delete(self.client_id)
        self._save_all()

    def detached(self) -> None:
        self.persistent_option = None
        for delivery, sent in tuple(self.in_flight.items()):
            if sent is not None:
                if not _is_resumable(sent):
                    self.withdraw(delivery)
                sent.assignment = None
        for member in tuple(self.members.values()):
            self._membership.leave(member)
            if member.is_draining:
                self._remove(member)
            elif member.target.is_stream and member.cursor is not None:
                member.pin = Reader(member.cursor.log, 1)
        self._save_all()

    def withdraw(self, delivery: Delivery) -> None:
        """Do not resend a message. At QoS 2 the client may remember its packet ID, so PUBREL is sent."""
        if delivery.qos == 2:
            delivery.state = WAIT_PUBCOMP
            self.in_flight[delivery] = None
        else:
            del self.in_flight[delivery]
            self.session.abandon(delivery)

    def close(self) -> None:
        for member in tuple(self.members.values()):
            self._remove(member)
        self.in_flight.clear()
        self._context.logs.session_states.delete(self.client_id)
        self.session.ensure_optional().source = None

    # ---- sending

    def notify(self) -> None:
        self._scheduler.add(self)

    def resume(self) -> None:
        self._is_blocked = False
        if self._ready:
            self._scheduler.add(self)

    def _measure_use(self, size: int) -> float:
        """Leave half of the session's memory to ordinary messages, which cannot wait in a log."""
        return 2 * (self.session.message_bytes + size) / self.session.context.maximum_queued_bytes

    def send_one(self) -> int:
        session = self.session
        client = session.client
        if client is None or not session.can_send or session.holds_back_source() or client.is_closing:
            self._is_blocked = True
            return 0
        limits = session.context
        if self.in_flight and (self._measure_use(0) > 1 or not limits.budget.allows(Action.SEND_AHEAD)):
            self._is_blocked = True
            return 0
        if len(self._ready) == 1 and (cost := self._send_run(client)):
            return cost
        assignment = self.take()
        if assignment is None:
            return 0
        consumer = assignment.consumer
        member = cast(SessionMember, assignment.member)
        message = assignment.message
        options = member.subscription.options
        qos = options.qos
        if member.target.is_stream:
            self.save_member(member)
        if options.no_local and message.client_id == self.client_id:
            consumer.ack(assignment)
        elif qos:
            delivery = Delivery(message, qos, False, options.identifiers)
            if not self.in_flight and not member.target.is_stream:
                session.ensure_inflight().continue_after(self.last_packet_id)
            session.track(delivery)
            self.last_packet_id = delivery.packet_id
            self.in_flight[delivery] = Unacknowledged(member, consumer.log, assignment.record, assignment)
            batch = 0
            if self.save(qos == 2) and qos == 2:  # a crash must not resend it under another packet ID
                batch = self._context.core.journal.require_commit(-1, consumer.log.name)
            if not client.publish(message, qos, False, options.identifiers, delivery.packet_id, False, batch):
                session.abandon(delivery)
                self.acknowledged(delivery, ReasonCode.PACKET_TOO_LARGE, NO_PROPERTIES)
            message.forget_frames()
        elif client.publish(message, 0, False, options.identifiers):
            consumer.ack(assignment)
        elif client.fits_packet_size(message, 0, options.identifiers):
            consumer.requeue(assignment, LOW_MEMORY_RETRY_SECONDS)
        else:
            consumer.dead_letter(assignment, "packet_too_large")
        return message.size + limits.overhead

    def _send_run(self, client: SessionClient) -> int:
        """Send several plain messages of a queue at QoS 1 as `send_one` would, or return 0."""
        member = cast(SessionMember, next(iter(self._ready)))
        consumer = member.consumer
        if not isinstance(consumer, Consumer) or member.target.is_stream or not self._may_send_runs:
            return 0
        options = member.subscription.options
        if options.qos != 1 or options.no_local or options.identifiers or not client.takes_encoded:
            return 0
        session = self.session
        inflight = session.ensure_inflight()
        if not self.in_flight:
            inflight.continue_after(self.last_packet_id)
        slots = min(inflight.window - inflight.used_slots, inflight.count_free_ids(), MAX_RUN_MESSAGES)
        records = consumer.peek_run(member, slots)
        overhead = session.context.overhead
        room = min(MAX_RUN_BYTES, session.context.maximum_queued_bytes // 2 - session.message_bytes)
        cost = 0
        for count, record in enumerate(records):
            message = record.message
            is_plain = not message.properties and message.expires_at is None
            if not (is_plain and message.topic_name.startswith(QUEUE) and cost + record.size < room):
                del records[count:]
                break
            cost += message.size + overhead
        if not records:
            return 0
        packets = consumer.builder.encode_run(records, inflight.next_packet_id(), session.version is MQTT_5)
        log = consumer.log
        for assignment in consumer.assign_run(member, records):
            delivery = Delivery(assignment.message, 1, False)  # `attached` builds the message for a resend
            inflight.start(delivery)
            self.in_flight[delivery] = Unacknowledged(member, log, assignment.record, assignment)
        self.last_packet_id = inflight.last_packet_id
        session.reserve_bytes(cost)
        self.save()
        client.publish_encoded(packets, len(records))
        return cost

    def acknowledged_run(self, deliveries: list[Delivery]) -> None:
        runs: dict[SessionMember, list[Assignment]] = {}
        for delivery in deliveries:
            sent = self.in_flight.get(delivery)
            if (
                sent is None
                or sent.assignment is None
                or sent.member.target.is_stream
                or sent.member.is_draining
            ):
                self.acknowledged(delivery, 0, NO_PROPERTIES)
            else:
                del self.in_flight[delivery]
                runs.setdefault(sent.member, []).append(sent.assignment)
        for member, assignments in runs.items():
            if member.consumer is assignments[0].consumer is assignments[-1].consumer:
                assignments[0].consumer.ack_run(member, assignments)
                continue
            for assignment in assignments:  # its queue has been deleted meanwhile
                assignment.consumer.ack(assignment)
        if runs:
            self.save()
            if self._is_blocked:
                self.resume()

    def acknowledged(self, delivery: Delivery, reason_code: int, properties: Properties) -> None:
        if self._is_blocked:
            self.resume()
        try:
            sent = self.in_flight.pop(delivery)
        except KeyError:  # an ordinary message
            return
        if delivery.state is not DONE:
            self.in_flight[delivery] = None
        is_stored = self.save(delivery.qos == 2)
        if sent is None or sent.assignment is None:
            return
        assignment = sent.assignment
        if sent.member.target.is_stream and sent.member in self._stateful:
            self.save_member(sent.member)
        if sent.member.progress is not None:
            assignment.consumer.note_answer(assignment)
        if reason_code < 0x80:
            assignment.consumer.ack(assignment)
        elif reason_code in REQUEUE_CODES:
            self._retry(assignment, properties)
        elif reason_code != ReasonCode.PACKET_TOO_LARGE:
            assignment.error = printable(properties.get("reason_string", ""))
            assignment.consumer.reject(assignment, False)
        elif assignment.is_current:
            assignment.consumer.dead_letter(assignment, "packet_too_large")
        if is_stored and delivery.qos == 2:
            self._context.logs.clients.flush()  # PUBREL waits for this, so a crash cannot repeat the message
        if sent.member.is_draining:
            self._remove_if_drained(sent.member)

    def _retry(self, assignment: Assignment, properties: Properties) -> None:
        if ("queue-unstarted", "true") in properties.get("user_property", ()):
            assignment.consumer.release(assignment)
            return
        try:
            delay = parse_delay(properties)
        except MqttError as error:
            delay = None
            text = "client %s asked for a retry with an %s"
            self._context.warnings.log(logging.WARNING, "delay", "", text, quote(self.client_id), error)
        assignment.consumer.reject(assignment, True, delay)

    # ---- the store (read by `restore.py`)

    def save(self, urgent: bool = False) -> bool:
        """Store the deliveries with the journal's open batch. Return False if the session is not stored."""
        if self.session.state_recorder is None:
            return False
        self._context.logs.session_states.save(self.client_id, self._encode, urgent)
        return True

    def save_member(self, member: SessionMember) -> None:
        """Store one subscription by itself, so that a message costs the same however many there are."""
        if not member.target.is_stream and member.in_flight is None and member.requested_ack_wait is None:
            self._delete_member_state(member)
            return
        self._stateful[member] = None
        states = self._context.logs.session_states
        if not states.has_parts:
            self.save()
        elif self.session.state_recorder is not None:
            topic_filter = member.subscription.topic_filter
            states.save_part(self.client_id, topic_filter, lambda: _to_json(_describe(member)))

    def _delete_member_state(self, member: SessionMember) -> None:
        self._stateful.pop(member, None)
        self._context.logs.session_states.save_part(self.client_id, member.subscription.topic_filter, None)

    def _save_all(self) -> None:
        for member in tuple(self._stateful):
            self.save_member(member)
        self.save()

    def _encode(self) -> bytes:
        numbers: dict[SessionMember, int] = {}
        if not self._context.logs.session_states.has_parts:
            numbers = {member: number for number, member in enumerate(self._stateful)}
        deliveries = []
        releasing = []
        for delivery, sent in self.in_flight.items():
            if sent is not None and _is_resumable(sent):
                number = numbers.setdefault(sent.member, len(numbers))
                deliveries.append((number, sent.record.offset, delivery.packet_id, delivery.qos))
            elif delivery.qos == 2:
                releasing.append(delivery.packet_id)
        subscriptions = [_describe(member) for member in numbers]
        state = {"subscriptions": subscriptions, "deliveries": deliveries, "releasing": releasing}
        return _to_json({**state, "last_packet_id": self.last_packet_id})


def _describe(member: SessionMember) -> dict[str, object]:
    entry: dict[str, object] = {"filter": member.subscription.topic_filter, "in_flight": member.in_flight}
    if member.requested_ack_wait is not None:
        entry["ack_wait"] = member.requested_ack_wait
    if member.cursor is not None:
        entry["epoch"] = member.cursor.log.stored_epoch
        if member.target.is_stream:
            entry["next"] = member.cursor.next_offset
            entry["outstanding"] = list(member.cursor.outstanding)
    return entry


def _to_json(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def _is_resumable(sent: Unacknowledged) -> bool:
    """Return True if the message stays with this session when its connection ends."""
    if sent.member.target.group or sent.member.is_draining:
        return False
    return sent.assignment is None or sent.assignment.is_current


def _unpin(member: SessionMember) -> None:
    if member.pin is not None:
        member.pin.close()
        member.pin = None
