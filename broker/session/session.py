"""Session: the subscriptions, messages and will of one client ID, across its connections [MQTT5 4.1].

The router calls `deliver`. A QoS 0 message normally goes straight to the client. A QoS 1 or 2 message
becomes a `Delivery`, which is sent immediately if the window has room and nothing is ahead of it, and is
queued otherwise. Each final acknowledgement frees a slot, and `send_pending` fills it. After a reconnect,
unacknowledged messages are resent before queued ones.

No method suspends. With a store, the session reports each change to its recorder. A packet that must not
be sent until a change is on disk is handed to the client with the number of the journal batch to wait for.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from broker.errors import ReasonCode
from broker.packet.enums import PacketType, Version
from broker.packet.message import Message
from broker.packet.packets import NO_PROPERTIES, Properties, Pubrel
from broker.packet.raw import MAX_PACKET_ID
from broker.session.context import NEVER, SessionClient, SessionContext, SessionRecorder
from broker.session.delivery import DONE, WAIT_PUBACK, WAIT_PUBCOMP, Delivery
from broker.session.inflight import empty_inflight
from broker.session.queue import EMPTY_SESSION_STATE, SessionQueue
from broker.session.runs import HeldRun, QueuedRun, SentRun
from broker.session.will import PendingWill
from broker.store.budget import CLIENT_RESERVE_BYTES, SMALL_MESSAGE_BYTES, intern_int
from broker.topic.shared import MemberReadiness
from broker.topic.subscription import Subscription, footprint

MAX_QUEUED_RETAINED: Final = 500  # queue length at which a new subscription stops adding retained messages
NEVER_EXPIRES_INTERVAL: Final = 0xFFFFFFFF  # as a Session Expiry Interval [MQTT5 3.1.2.11.2]


class Session(SessionQueue):
    """The state of one client ID. Implements the router's Subscriber protocol."""

    __slots__ = (
        "_subscriptions",
        "expires_at",
        "expiry_interval",
        "fixed_bytes",
        "recorder",
        "user_name",
        "version",
    )

    def __init__(self, client_id: str, context: SessionContext) -> None:
        super().__init__(client_id, context)
        # Most sessions have at most one subscription, and save the memory of a dictionary.
        self._subscriptions: Subscription | dict[str, Subscription] | None = None
        self.fixed_bytes = 0  # budgeted for the session itself, its subscriptions and its will
        self.expiry_interval = 0  # seconds
        self.expires_at = NEVER  # set only while offline
        self.user_name: str | None = None
        self.version = Version.MQTT_5  # of the latest connection
        # Stores the will and the deadlines. None if nothing is stored. `state_recorder` is the same or None.
        self.recorder: SessionRecorder | None = None

    def save(self) -> None:
        """Store the current will, deadlines, user name and expiry interval."""
        if self.recorder is not None:
            self.recorder.save_session()

    def reserve_fixed_bytes(self, cost: int) -> None:
        """Add *cost* to `fixed_bytes` and to the budget. A negative cost releases memory."""
        self.fixed_bytes = intern_int(self.fixed_bytes + cost)
        self.context.budget.reserve(cost)

    # ---- connections

    def attach(self, client: SessionClient, window: int) -> None:
        """Give the session to a new connection. Nothing is sent until `send_pending` is called."""
        self.client = client
        self.expires_at = NEVER
        if self.optional is not EMPTY_SESSION_STATE:
            self.will_due = NEVER
            self.disconnect_slow = False  # an earlier overflow is not this connection's fault
        if self._subscriptions:
            self.context.connection_generation += 1
        self.expand_runs()
        self.inflight = self.inflight.open(window)
        flow = self.context.flow
        if flow.congested or flow.offline:
            flow.reconnected(self)
        self.save()
        source = self.optional.source
        if source is not None:
            source.attached()

    def detach(self, client: SessionClient) -> bool:
        """Take the session offline. Do nothing and return False if *client* no longer owns it."""
        if self.client is not client:
            return False
        self.client = None
        if self._subscriptions:
            self.context.connection_generation += 1
        self.inflight = self.inflight.close()
        source = self.optional.source
        if source is not None:
            source.detached()
        if self.optional.disk_queue is not None and self.context.pager is not None:
            self.context.pager.wake(self)  # it frees the messages that it had kept ready
        return True

    # ---- accepting messages for the client

    def deliver(self, message: Message, subscription: Subscription) -> None:
        """Send or queue a message that matches one of this session's subscriptions [MQTT5 4.5]."""
        options = subscription.options
        qos = message.qos if message.qos < options.qos else options.qos
        retain = message.retain and options.retain_as_published
        client = self.client
        if qos == 0:
            context = self.context
            must_wait = len(message.payload) > CLIENT_RESERVE_BYTES and context.budget.has_many_copies
            if client is not None and not (must_wait or self.optional.queued_qos_0):
                client.publish(
                    message, 0, retain and client.supports_retain_as_published, options.identifiers
                )
                return
            is_behind = client is None or self.backlog_bytes > context.maximum_outbound_bytes
            if is_behind and not context.queue_qos_0:
                context.dropped(self.client_id, message, "offline" if client is None else "outbound_full")
                return
        shared_filter = subscription.topic_filter if options.share_name else ""
        delivery = Delivery(message, qos, retain, options.identifiers, shared_filter)
        if qos == 0 and must_wait:  # it counts once in all queues, but each socket takes a copy
            self._queue(delivery, message.size + context.overhead)
        else:
            self.send_or_queue(delivery)

    def deliver_retained(self, message: Message, qos: int, identifiers: tuple[int, ...]) -> None:
        """Deliver a retained message for a new subscription, with RETAIN set [MQTT5 3.3.1.3]."""
        qos = min(qos, message.qos)
        copy = message.bare()  # keeps cached encodings out of the retained store
        if qos > 0:
            self.send_or_queue(Delivery(copy, qos, True, identifiers, from_subscribe=True))
        elif self.client is not None:
            self.client.publish(copy, 0, True, identifiers)

    def send_or_queue(self, delivery: Delivery) -> None:
        """Send the delivery now if possible. Otherwise queue it, or drop it if the limits require that."""
        context = self.context
        budget = context.budget
        message = delivery.message
        cost = message.size + context.overhead
        if delivery.qos == 0 and budget.is_low:
            context.dropped(self.client_id, message, "memory")
            return
        total = self.message_bytes + cost
        is_next = not self.has_unsent() and self.can_send
        if is_next and (total > CLIENT_RESERVE_BYTES or total > context.maximum_queued_bytes):
            # A single message may exceed the session's limit.
            is_next = not self.message_bytes or total <= min(self.window_bytes, self.maximum_bytes)
        if is_next and cost > SMALL_MESSAGE_BYTES:
            is_next = budget.has_room_for_copy(message.payload)
        if not is_next:
            self._queue(delivery, cost)
        elif self._accept(delivery, cost, is_next):
            self._send(delivery)
            if budget.used > budget.pressure_from or self.message_bytes > context.maximum_queued_bytes:
                self._slow_publisher(delivery)

    def _queue(self, delivery: Delivery, cost: int) -> None:
        context = self.context
        message = delivery.message
        if message.expires_at is not None and message.expires_at <= context.clock():
            context.dropped(self.client_id, message, "expired")
            return
        if not self._make_room(delivery, cost):
            return
        if context.pager is not None and self.must_page(cost):
            context.pager.append_delivery(self, delivery)
        elif self._accept(delivery, cost, is_next=False):
            if not message.qos:
                # Cached encodings must not stay in the queue. The router clears them only at QoS 1 and 2.
                delivery.message = message.bare()
            self.enqueue(delivery)
        else:
            return
        self._slow_publisher(delivery)

    def _accept(self, delivery: Delivery, cost: int, is_next: bool) -> bool:
        """Reserve and store a delivery that stays in memory. Return False if the budget has no room."""
        context = self.context
        budget = context.budget
        if budget.used + cost > budget.maximum and not self._may_exceed_budget(delivery, cost, is_next):
            if context.pager is not None and self.uses_disk:
                context.pager.append_delivery(self, delivery)
            else:
                context.dropped(self.client_id, delivery.message, "memory")
            return False
        self.reserve_delivery(delivery)
        if self.state_recorder is not None:
            self.state_recorder.add_delivery(delivery)
        return True

    def _may_exceed_budget(self, delivery: Delivery, cost: int, is_next: bool) -> bool:
        """Return True if the delivery fits after dropping QoS 0 messages, or may use the reserve."""
        budget = self.context.budget
        if budget.is_shared(delivery.message.payload):
            cost -= len(delivery.message.payload)
        if self.queued_qos_0:
            for dropped in self._pop_matching(lambda queued: queued.qos == 0):
                self.context.dropped(self.client_id, dropped.message, "memory")
        if budget.has_room(cost) or (is_next and budget.may_overdraw(cost, self.message_bytes)):
            return True
        return budget.has_reserve(cost) and self._may_overflow(delivery.message)

    def _slow_publisher(self, delivery: Delivery) -> None:
        flow = self.context.flow
        if self.context.queue_full != "slow_publishers" or not delivery.qos or self.client is None:
            return
        if self.backlog_bytes > self.limit_bytes and flow.is_consuming(self):
            flow.overflow(self)

    def has_room(self, message: Message) -> bool:
        """Return True if *message* can be sent or queued within this session's limits."""
        if self.backlog_bytes == 0 and self.can_send:
            return True
        return not self.exceeds(self._current_limit(message), 1, message.size + self.context.overhead)

    def should_defer(self, message: Message, qos: int) -> bool:
        """Return True if a retained message should wait, to leave half of the queue for live messages."""
        if qos == 0 or (self.can_send and self.backlog_bytes == 0):
            return False
        context = self.context
        if 2 * self.backlog_bytes + message.size > self.maximum_bytes or not self.has_room(message):
            return True
        if not context.budget.has_room(message.size + context.overhead):
            return True
        count_limit = min(MAX_QUEUED_RETAINED, max(1, context.maximum_queued_messages // 2))
        return self.queued_count >= count_limit and (
            self.optional.disk_queue is not None or not self.can_send
        )

    # ---- sending

    @property
    def can_send(self) -> bool:
        """True if the client is connected and can take a QoS 1 or 2 message now."""
        client = self.client
        inflight = self.inflight
        # `Inflight.has_free_slot`, inlined because this runs for every message.
        has_free_slot = inflight.used_slots < inflight.window and len(inflight.entries) < MAX_PACKET_ID
        if inflight.qos2_count and self.free_qos2_slots <= 0:
            return False
        return client is not None and has_free_slot and not client.full

    @property
    def free_qos2_slots(self) -> int:
        """How many more QoS 2 messages may be unfinished, apart from the Receive Maximum."""
        if self.version is Version.MQTT_5:
            return MAX_PACKET_ID
        return self.context.maximum_qos2_3x - self.inflight.qos2_count

    def send_pending(self) -> None:
        """Send as much as the client can take: resends first, then the queue."""
        if self.inflight.resend:
            self._resend()
        while self.queue and not self.inflight.resend and self.can_send:
            if self.client is not None and self.client.publish_queued_run(self):
                continue
            if self._waits_for_memory(self.queue[0]):
                break
            delivery = self._pop_next()
            expires_at = delivery.message.expires_at
            if expires_at is not None and expires_at <= self.context.clock():
                self._drop(delivery, "expired")
            else:
                self._send(delivery)
                delivery.message.forget_frames()
        optional = self.optional
        if optional.disk_queue is not None and self.context.pager is not None:
            self.context.pager.refill(self)
        if optional.source is not None:
            optional.source.resume()

    def _waits_for_memory(self, entry: Delivery | QueuedRun) -> bool:
        """Return True if the socket must not get its copy of a large message yet. The sweep tries again."""
        if not isinstance(entry, Delivery) or entry.message.size <= SMALL_MESSAGE_BYTES:
            return False
        return not self.context.budget.has_room_for_copy(entry.message.payload)

    def _send(self, delivery: Delivery) -> None:
        """Send a delivery for the first time. Requires `can_send`."""
        client = self.client
        assert client is not None
        message = delivery.message
        retain = delivery.retain and _keeps_retain_flag(delivery, client)
        if delivery.qos == 0:  # deleted from the store first, so that a crash cannot repeat it
            batch = self._release(delivery)
            client.publish(message, 0, retain, delivery.subscription_ids, after=batch)
            return
        if self.inflight.is_shared_empty:
            self.ensure_inflight()
        self.inflight.start(delivery)
        batch = 0 if delivery.record is None else delivery.record.update_delivery(delivery)
        sent = client.publish(
            message, delivery.qos, retain, delivery.subscription_ids, delivery.packet_id, after=batch
        )
        if not sent:  # a message too large for the client counts as delivered [MQTT-3.1.2-25]
            self.abandon(delivery)

    def _resend(self) -> None:
        """Resend unacknowledged deliveries in their original order [MQTT5 4.4]."""
        window_was_empty = self.inflight.used_slots == 0  # as on a new connection
        while self.inflight.resend and self._resend_next():
            pass
        if window_was_empty and self.client is not None and not self.client.full:
            for delivery in self.inflight.pop_pubrel_resends():
                self.client.send(Pubrel(delivery.packet_id), _uncommitted_batch(delivery))

    def _resend_next(self) -> bool:
        """Resend the oldest unacknowledged delivery. Return False if it has to wait."""
        inflight = self.inflight
        client = self.client
        delivery = inflight.resend[0]
        if delivery.state is DONE:
            inflight.resend.popleft()
            return True
        if client is None or client.full:
            return False
        if delivery.state is WAIT_PUBCOMP:
            inflight.resend.popleft()
            client.send(Pubrel(delivery.packet_id), _uncommitted_batch(delivery))
            return True
        if inflight.used_slots >= inflight.window or self._waits_for_memory(delivery):
            return False
        if self.free_qos2_slots < 0 and inflight.used_slots >= self.context.maximum_qos2_3x:
            return False  # an earlier connection had a larger window
        inflight.resend.popleft()
        inflight.take_slot(delivery)
        retain = delivery.retain and _keeps_retain_flag(delivery, client)
        batch = _uncommitted_batch(delivery)
        sent = client.publish(
            delivery.message,
            delivery.qos,
            retain,
            delivery.subscription_ids,
            delivery.packet_id,
            dup=True,
            after=batch,
        )
        if not sent:
            self.abandon(delivery)
            source = self.optional.source
            if source is not None:
                source.acknowledged(delivery, ReasonCode.PACKET_TOO_LARGE, NO_PROPERTIES)
        return True

    def abandon(self, delivery: Delivery) -> None:
        """End an in-flight delivery without telling the DeliverySource or refilling the window."""
        self.inflight.finish(delivery)
        self._release(delivery)

    # ---- withdrawing messages

    def unsent_topics(self) -> set[str]:
        """Return the topics of the messages that wait to be sent or resent."""
        topic_names = {delivery.published_topic for delivery in self._publishes_to_resend()}
        for entry in self.queue:
            if isinstance(entry, Delivery):
                topic_names.add(entry.published_topic)
            else:
                topic_names.update(entry.topic_names())
        return topic_names

    def pop_unsent(self, topic_names: set[str]) -> list[Delivery]:
        """Remove and return the messages on these topics that wait to be sent or resent."""
        withdrawn = [each for each in self._publishes_to_resend() if each.published_topic in topic_names]
        source = self.optional.source
        for delivery in withdrawn:
            if delivery.qos == 1:
                self.abandon(delivery)
            else:  # the client may remember the packet ID, so it still gets a PUBREL
                delivery.state = WAIT_PUBCOMP
                if delivery.record is not None:
                    delivery.record.update_delivery(delivery)
            if source is not None:
                source.acknowledged(delivery, ReasonCode.NOT_AUTHORIZED, NO_PROPERTIES)
        return withdrawn + self._pop_queued_on(topic_names)

    def _publishes_to_resend(self) -> list[Delivery]:
        return [delivery for delivery in self.inflight.resend if delivery.state not in (WAIT_PUBCOMP, DONE)]

    # ---- acknowledgements from the client

    def acknowledge(
        self, packet_id: int, packet: PacketType, reason_code: int, properties: Properties = NO_PROPERTIES
    ) -> Delivery | None:
        """Apply a PUBACK, PUBREC or PUBCOMP and refill the window. See `Inflight.acknowledge`."""
        if packet_id not in self.inflight.entries:
            self.expand_runs()
        delivery = self.inflight.acknowledge(packet_id, packet, reason_code)
        if delivery is None:
            return None
        if delivery.state is DONE:
            self._release(delivery)
            if self.has_unsent():
                self.send_pending()
        elif delivery.record is not None:
            delivery.record.update_delivery(delivery)
        source = self.optional.source
        if source is not None:
            source.acknowledged(delivery, reason_code, properties)
        return delivery

    def complete(self, delivery: Delivery) -> None:
        """Apply a final acknowledgement that the caller has already validated, and refill the window."""
        self.inflight.finish(delivery)
        self._release(delivery)
        if self.has_unsent():
            self.send_pending()
        source = self.optional.source
        if source is not None:
            source.acknowledged(delivery, 0, NO_PROPERTIES)

    # ---- deliveries that a DeliverySource stores itself

    @property
    def has_backlog(self) -> bool:
        """True while messages wait to be sent or resent. They go before those of a DeliverySource."""
        return self.has_unsent()

    def track(self, delivery: Delivery) -> None:
        """Put a delivery in flight without sending or storing it.

        A restored delivery keeps its packet ID. A new one is given one, which requires `can_send`.
        """
        self.reserve_bytes(delivery.message.size + self.context.overhead)
        if delivery.packet_id:
            self.ensure_inflight().restore(delivery)
        else:
            self.ensure_inflight().start(delivery)

    def replace_message(self, delivery: Delivery, message: Message) -> None:
        """Change what a tracked delivery will resend."""
        self.reserve_bytes(message.size - delivery.message.size)
        delivery.message = message

    # ---- runs sent by the fast lane

    def track_sent_run(self, run: SentRun, qos: int = 1) -> None:
        """Put a run in flight. The caller checks the limits and sends the packets."""
        self.reserve_bytes(run.cost)
        inflight = self.ensure_inflight() if self.inflight.is_shared_empty else self.inflight
        if qos == 1:
            inflight.add_qos1_run(run)
        else:
            inflight.add_qos2_run(run)

    def complete_qos1_run(self, count: int) -> None:
        """Apply *count* PUBACKs to the oldest QoS 1 run. The caller must then call `send_pending`."""
        self._release_bytes(self.inflight.complete_qos1_run(count))

    def complete_qos2_run(self, count: int) -> None:
        """Apply *count* PUBCOMPs to the oldest QoS 2 run. The caller must then call `send_pending`."""
        self._release_bytes(self.inflight.complete_qos2_run(count))

    def expand_runs(self) -> None:
        """Expand in-flight runs into one `Delivery` per message."""
        if self.inflight.qos1_runs or self.inflight.qos2_runs:
            deliveries, estimated_cost = self.inflight.expand_runs()
            exact_cost = sum(delivery.message.size + self.context.overhead for delivery in deliveries)
            self._release_bytes(estimated_cost - exact_cost)

    # ---- incoming QoS 2 messages

    def hold(self, packet_id: int, message: Message) -> bool:
        """Keep a message until its PUBREL. Return False if the session or the budget has no room."""
        context = self.context
        cost = message.size + context.overhead
        over_limit = self.message_bytes > 0 and self.message_bytes + cost > context.maximum_queued_bytes
        if over_limit and context.queue_full == "slow_publishers" and self.inflight.used_slots:
            # A client with a full queue must still be able to publish.
            over_limit = self.message_bytes + cost > context.flow.ceiling_bytes(self)
        if over_limit or not context.budget.try_reserve(cost):
            return False
        self.message_bytes += cost
        self.ensure_inflight().hold(packet_id, message)
        if self.state_recorder is not None:
            self.state_recorder.add_held(packet_id, message)
        return True

    def release_held(self, packet_id: int) -> Message | None:
        """Remove and return the held message with this packet ID, if there is one."""
        message = self.inflight.release_held(packet_id)
        if message is not None:
            self._release_bytes(message.size + self.context.overhead)
            if self.state_recorder is not None:
                self.state_recorder.delete_held(packet_id, message)
        return message

    def hold_run(self, run: HeldRun) -> bool:
        """Keep a run until its PUBRELs, or return False if there is no room. Not for stored sessions."""
        limit_applies = self.message_bytes > 0 or run.count > 1
        over_limit = limit_applies and self.message_bytes + run.cost > self.context.maximum_queued_bytes
        if over_limit or not self.context.budget.try_reserve(run.cost):
            return False
        self.message_bytes += run.cost
        self.ensure_inflight().hold_run(run)
        return True

    def release_held_run(self, count: int) -> HeldRun:
        """Remove and return the first *count* messages of the oldest held run."""
        run = self.inflight.release_held_run(count)
        self._release_bytes(run.cost)
        return run

    # ---- subscriptions

    @property
    def subscriptions(self) -> Mapping[str, Subscription]:
        """The current subscriptions by topic filter, including any "$share/" prefix."""
        current = self._subscriptions
        if isinstance(current, dict):
            return current
        return {} if current is None else {current.topic_filter: current}

    def subscribe(self, subscription: Subscription) -> None:
        """Add or replace a subscription. The caller updates the subscription tree."""
        topic_filter = subscription.topic_filter
        existing = self.subscriptions
        if topic_filter not in existing:
            self.reserve_fixed_bytes(footprint(topic_filter, self.context.overhead))
        else:
            self._forget_rewrite(existing[topic_filter])
        self._remember_rewrite(subscription)
        if isinstance(self._subscriptions, dict):
            self._subscriptions[topic_filter] = subscription
        else:
            updated = {**existing, topic_filter: subscription}
            self._subscriptions = subscription if len(updated) == 1 else updated
        if self.state_recorder is not None:
            self.state_recorder.save_subscription(subscription)

    def unsubscribe(self, topic_filter: str) -> bool:
        """Remove a subscription. Return False if it does not exist."""
        if topic_filter not in self.subscriptions:
            return False
        self._forget_rewrite(self.subscriptions[topic_filter])
        if isinstance(self._subscriptions, dict):
            del self._subscriptions[topic_filter]
        else:
            self._subscriptions = None
        self.reserve_fixed_bytes(-footprint(topic_filter, self.context.overhead))
        if self.state_recorder is not None:
            self.state_recorder.delete_subscription(topic_filter)
        return True

    def granted_filter(self, requested_filter: str) -> str:
        """Return the filter that the client got when it asked for *requested_filter*."""
        rewritten = self.optional.rewritten_filters
        return rewritten.get(requested_filter, requested_filter) if rewritten else requested_filter

    def _remember_rewrite(self, subscription: Subscription) -> None:
        requested = subscription.requested_filter
        if requested != subscription.topic_filter:
            optional = self.ensure_optional()
            if optional.rewritten_filters is None:
                optional.rewritten_filters = {}
            optional.rewritten_filters[requested] = subscription.topic_filter
            self.reserve_fixed_bytes(len(requested) + self.context.overhead)

    def _forget_rewrite(self, subscription: Subscription) -> None:
        requested = subscription.requested_filter
        rewritten = self.optional.rewritten_filters
        if requested != subscription.topic_filter and rewritten is not None:
            if rewritten.get(requested) == subscription.topic_filter:
                del rewritten[requested]
            self.reserve_fixed_bytes(-len(requested) - self.context.overhead)

    # ---- shared subscriptions

    def turn(self, message: Message, subscription: Subscription) -> MemberReadiness:
        """Return how ready this member of a shared group is to take the message [MQTT5 4.8.2]."""
        qos = min(message.qos, subscription.qos)
        if self.client is not None:
            if not self.client.fits_packet_size(message, qos, subscription.identifiers):
                return MemberReadiness.REFUSES
            if qos == 0:
                return MemberReadiness.FULL if self.client.full else MemberReadiness.READY
            if self.can_send and not self.queued_count and self.has_room(message):
                return MemberReadiness.READY
        if qos == 0:
            return MemberReadiness.REFUSES
        if not self.has_room(message):
            return MemberReadiness.CONGESTED if self._may_overflow(message) else MemberReadiness.REFUSES
        return MemberReadiness.OFFLINE if self.client is None else MemberReadiness.FULL

    def pop_unacknowledged_shared(self) -> list[Delivery]:
        """Remove and return the in-flight QoS 1 deliveries of shared subscriptions."""
        if any(run.shared_filters for run in self.inflight.qos1_runs or ()):
            self.expand_runs()
        in_flight = self.inflight.entries.values()
        removed = [entry for entry in in_flight if entry.shared_filter and entry.state is WAIT_PUBACK]
        for delivery in removed:
            self.abandon(delivery)
        return removed

    def requeue(self, removed: Delivery) -> None:
        """Take back a shared delivery that no other member could take when this session went offline.

        Limits do not apply, because the session had already accepted the message.
        """
        delivery = Delivery(
            removed.message, removed.qos, removed.retain, removed.subscription_ids, removed.shared_filter
        )
        if self.optional.disk_queue is not None and self.context.pager is not None:
            self.context.pager.append_delivery(self, delivery)
            return
        self.reserve_delivery(delivery)
        if self.state_recorder is not None:
            self.state_recorder.add_delivery(delivery)
        self.enqueue(delivery)

    # ---- the will

    @property
    def will(self) -> PendingWill | None:
        """The unpublished will of the latest connection."""
        return self.optional.will

    @will.setter
    def will(self, will: PendingWill | None) -> None:
        if will is not self.optional.will:
            self.ensure_optional().will = will
            self._watch_client()

    @property
    def will_due(self) -> float:
        """The time at which to publish the will, or NEVER while the client is connected."""
        return self.optional.will_due

    @will_due.setter
    def will_due(self, will_due: float) -> None:
        if will_due != self.optional.will_due:
            self.ensure_optional().will_due = will_due

    @property
    def will_client_info(self) -> object:
        """The ClientInfo of the connection that set the will, which hooks need to authorize it."""
        return self.optional.will_client_info

    @will_client_info.setter
    def will_client_info(self, info: object) -> None:
        if info is not self.optional.will_client_info:
            self.ensure_optional().will_client_info = info

    def set_will(self, will: PendingWill | None) -> PendingWill | None:
        """Replace the will, update the budget and return the previous will. Call `save` to store it."""
        if will is None and self.optional is EMPTY_SESSION_STATE:
            return None
        previous = self.will
        self.will = will
        if previous is not None:
            self.reserve_fixed_bytes(-previous.message.size)
        if will is None:
            self.will_client_info = None
        else:
            self.reserve_fixed_bytes(will.message.size)
        return previous

    # ---- ending the session

    def expiry_deadline(self, now: float) -> float:
        """Return the time at which the session expires if its connection closes at *now*."""
        return NEVER if self.expiry_interval == NEVER_EXPIRES_INTERVAL else now + self.expiry_interval

    @property
    def is_empty(self) -> bool:
        """True if the session has no state to release, so disconnect can skip cleanup."""
        if self.queue or self._subscriptions is not None or self.state_recorder is not None:
            return False
        return self.inflight.is_shared_empty and self.optional is EMPTY_SESSION_STATE

    def clear(self) -> None:
        """Discard all state except an unpublished will, and release its memory."""
        if self.context.flow.offline:
            self.context.flow.forget(self)
        if self.is_empty:
            self.reserve_fixed_bytes(-self.fixed_bytes)
            return
        source = self.optional.source
        if source is not None:
            source.close()
        for run in self.inflight.all_runs():
            self._release_run(run)
        self._clear_queue()
        for delivery in self.inflight.entries.values():
            self._release(delivery)
        for packet_id in tuple(self.inflight.held):
            self.release_held(packet_id)
        self.inflight = empty_inflight(0)
        self.delete_stored_state()
        self._subscriptions = None
        will_bytes = 0 if self.will is None else self.will.message.size
        self.reserve_fixed_bytes(will_bytes - self.fixed_bytes)

    def delete_stored_state(self) -> None:
        """Delete the stored subscriptions and messages of a session that ends, now or with its connection."""
        recorder = self.state_recorder
        if recorder is None:
            return
        self.expand_runs()
        self.state_recorder = None
        for topic_filter in self.subscriptions:
            recorder.delete_subscription(topic_filter)
        for entry in (*self.queue, *self.inflight.entries.values()):
            if isinstance(entry, Delivery):
                if entry.record is not None:
                    recorder.delete_delivery(entry)
            elif entry.stored_part is not None:
                entry.stored_part.delete()
                entry.stored_part = None
        for packet_id, message in self.inflight.held.items():
            recorder.delete_held(packet_id, message)
        recorder.is_persistent = False


def _keeps_retain_flag(delivery: Delivery, client: SessionClient) -> bool:
    return delivery.from_subscribe or client.supports_retain_as_published


def _uncommitted_batch(delivery: Delivery) -> int:
    return 0 if delivery.record is None else delivery.record.uncommitted_batch(delivery)
