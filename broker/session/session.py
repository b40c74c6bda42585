"""Session: what the broker knows of a client, across its connections."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from broker.packet.enums import PacketType, Version
from broker.packet.message import Message
from broker.packet.packets import Pubrel
from broker.packet.raw import MAX_PACKET_ID
from broker.session.context import NEVER, SessionClient, SessionContext, SessionRecorder
from broker.session.delivery import Delivery, DeliveryState
from broker.session.inflight import NO_DELIVERIES, empty_inflight
from broker.session.queue import EMPTY_SESSION_STATE, SessionQueue
from broker.session.runs import HeldRun, SentRun
from broker.session.will import PendingWill
from broker.store.budget import intern_int
from broker.topic.shared import MemberReadiness
from broker.topic.subscription import Subscription, footprint

MAX_QUEUED_RETAINED: Final = 500  # queue length at which a new subscription stops adding retained messages
NEVER_EXPIRES_INTERVAL: Final = 0xFFFFFFFF  # the Session Expiry Interval that never ends [MQTT5 3.1.2.11.2]


class Session(SessionQueue):
    """The state of one ClientID [MQTT5 4.1]: subscriptions, queue, in-flight messages both ways, will.

    A Subscriber: `deliver` is a plain call from the router. `client` is the connection that owns it.
    `expires_at` and `will_due` are deadlines on the clock, NEVER while they do not run. `fixed_bytes` is what
    it takes of the byte budget besides its messages (`message_bytes`). With a durable store, `recorder` is
    told of will and deadlines, and `state_recorder` (the same, or None for a session that ends with its
    connection) of all else.
    """

    __slots__ = (
        "_subscribed",
        "expires_at",
        "expiry_interval",
        "fixed_bytes",
        "recorder",
        "state_recorder",
        "user_name",
        "version",
    )  # fmt: skip

    def __init__(self, client_id: str, context: SessionContext) -> None:
        super().__init__(client_id, context)
        self._subscribed: Subscription | dict[str, Subscription] | None = None  # most have one or none
        self.fixed_bytes = 0
        self.expiry_interval = 0  # seconds
        self.expires_at = NEVER
        self.user_name: str | None = None
        self.version = Version.MQTT_5  # of the latest connection
        self.recorder: SessionRecorder | None = None
        self.state_recorder: SessionRecorder | None = None

    @property
    def will(self) -> PendingWill | None:
        """Of the latest connection."""
        return self.optional.will

    @will.setter
    def will(self, will: PendingWill | None) -> None:
        if will is not self.optional.will:
            self.ensure_optional().will = will

    @property
    def will_due(self) -> float:
        """When it is to be published: NEVER while that does not run."""
        return self.optional.will_due

    @will_due.setter
    def will_due(self, will_due: float) -> None:
        if will_due != self.optional.will_due:
            self.ensure_optional().will_due = will_due

    @property
    def will_client_info(self) -> object:
        """ClientInfo of the connection that left a will, for its authorization."""
        return self.optional.will_client_info

    @will_client_info.setter
    def will_client_info(self, info: object) -> None:
        if info is not self.optional.will_client_info:
            self.ensure_optional().will_client_info = info

    # ---- connections

    def release_idle_state(self) -> None:
        """Give back what is needed only while messages are on their way or a will is left, if none are."""
        if self.optional is not EMPTY_SESSION_STATE and self.optional.is_empty:
            self.optional = EMPTY_SESSION_STATE
        if not self.queue:
            self.queue = NO_DELIVERIES
        self.release_empty_inflight()

    def attach(self, client: SessionClient, window: int) -> None:
        """A connection takes the session over. Nothing is sent before `send_pending`."""
        self.client = client
        self.expires_at = NEVER
        if self.optional is not EMPTY_SESSION_STATE:
            self.will_due = NEVER
            self.disconnect_slow = False  # a queue that filled up while nobody was connected
        self.context.connection_generation += 1
        self.expand_runs()
        self.inflight = self.inflight.open(window)
        self.save()

    def save(self) -> None:
        """Tell the store of what it knows of this session as such."""
        if self.recorder is not None:
            self.recorder.save_session()

    def detach(self, client: SessionClient) -> bool:
        """The connection is gone; False when another one owns the session by now, or none."""
        if self.client is not client:
            return False
        self.client = None
        self.context.connection_generation += 1
        self.inflight = self.inflight.close()
        return True

    # ---- delivery

    def deliver(self, message: Message, subscription: Subscription) -> None:
        """Send *message* or keep it for later [MQTT5 4.5]. Never waits."""
        options = subscription.options
        qos = message.qos if message.qos < options.qos else options.qos
        retain = message.retain and options.retain_as_published
        client = self.client
        if qos == 0:
            if client is not None and not self.optional.queued_qos_0:
                client.publish(
                    message, 0, retain and client.supports_retain_as_published, options.identifiers
                )
                return
            if not self.context.queue_qos_0:
                self.context.dropped(self.client_id, message, "offline")
                return
        share = subscription.topic_filter if options.share_name else ""
        self.send_or_queue(Delivery(message, qos, retain, options.identifiers, share))

    def deliver_retained(self, message: Message, qos: int, identifiers: tuple[int, ...]) -> None:
        """A retained message because of a SUBSCRIBE: RETAIN is 1 [MQTT5 3.3.1.3]."""
        qos = min(qos, message.qos)
        if qos == 0 and self.client is not None:
            self.client.publish(message.bare(), 0, True, identifiers)  # a copy: frames are not for the store
        elif qos > 0:
            self.send_or_queue(Delivery(message.bare(), qos, True, identifiers, from_subscribe=True))

    def send_or_queue(self, delivery: Delivery) -> None:
        """Send *delivery* at once if its turn has come, else queue it."""
        context, cost = self.context, delivery.message.size + self.context.overhead
        at_once = not self.queue and not self.inflight.resend and self.can_send
        if delivery.qos == 0 and context.budget.is_low:
            context.dropped(self.client_id, delivery.message, "memory")
            return
        taken = context.budget.try_reserve(cost) or self._shed_qos_0(cost)
        if not taken and not (at_once and context.budget.try_overdraw(cost, self.message_bytes)):
            if not (context.budget.has_reserve(cost) and self._may_overflow(delivery.message)):
                context.dropped(self.client_id, delivery.message, "memory")
                return
            context.budget.reserve(cost)
        alone = self.message_bytes == 0
        self.message_bytes += cost
        if self.state_recorder is not None:
            self.state_recorder.add_delivery(delivery)
        if at_once and (alone or self.message_bytes <= context.maximum_queued_bytes):
            self._start(delivery)
        elif not self._enqueue(delivery):
            return
        if (
            self.message_bytes > context.maximum_queued_bytes
            or context.budget.used > context.budget.pressure_from
        ):
            self._slow_publisher(delivery)

    def _slow_publisher(self, delivery: Delivery) -> None:
        flow = self.context.flow
        if self.context.queue_full != "slow_publishers" or not delivery.qos:
            return
        if self.message_bytes > flow.limit_bytes and flow.is_consuming(self):
            flow.overflow(self)

    def has_room(self, message: Message) -> bool:
        """Return True if *message* can be sent or queued within this session's limits."""
        if self.message_bytes == 0 and self.can_send:
            return True
        return not self._is_full(self.queued_count + 1, message.size + self.context.overhead)

    @property
    def can_send(self) -> bool:
        """Whether a QoS 1 or 2 message could be sent in this moment."""
        client, inflight = self.client, self.inflight
        # `inflight.room`
        room = inflight.used_slots < inflight.window and len(inflight.entries) < MAX_PACKET_ID
        return client is not None and room and not client.full

    def _start(self, delivery: Delivery) -> None:
        client = self.client
        assert client is not None
        message = delivery.message
        retain = delivery.retain and self._retain(delivery)
        if delivery.qos == 0:  # queued while offline
            client.publish(message, 0, retain, delivery.subscription_ids, after=self._release(delivery))
            return
        (self.ensure_inflight() if self.inflight.is_shared_empty else self.inflight).start(delivery)
        after = 0 if delivery.record is None else self._stepped(delivery)
        sent = client.publish(
            message, delivery.qos, retain, delivery.subscription_ids, delivery.packet_id, after=after
        )
        if not sent:  # too large for this client: counts as completely sent [MQTT-3.1.2-25]
            self.inflight.finish(delivery)
            self._release(delivery)

    def _retain(self, delivery: Delivery) -> bool:
        return delivery.from_subscribe or (
            self.client is not None and self.client.supports_retain_as_published
        )

    def _stepped(self, delivery: Delivery) -> int:
        """Tell the store of its new state; gives the batch to wait for."""
        return delivery.record.update_delivery(delivery) if delivery.record is not None else 0

    @staticmethod
    def _unstored(delivery: Delivery) -> int:
        return delivery.record.uncommitted_batch(delivery) if delivery.record is not None else 0

    def send_pending(self) -> None:
        """Send what may be sent now: first what an earlier connection left, in order, then the queue."""
        if self.inflight.resend:
            self._resend()
        while self.queue and not self.inflight.resend and self.can_send:
            if self.client is not None and self.client.publish_queued_run(self):
                continue
            delivery = self._pop_next()
            expires_at = delivery.message.expires_at
            if expires_at is not None and expires_at <= self.context.clock():
                self._drop(delivery, "expired")
            else:
                self._start(delivery)
                delivery.message.forget_frames()

    def _resend(self) -> None:
        first = self.inflight.used_slots == 0  # nothing was acknowledged on this connection yet
        while self.inflight.resend and self._resend_next():
            pass
        if first and self.client is not None and not self.client.full:
            for delivery in self.inflight.pop_pubrel_resends():
                self.client.send(Pubrel(delivery.packet_id), self._unstored(delivery))

    def _resend_next(self) -> bool:
        """Send the first unfinished delivery again [MQTT5 4.4]; False when it must wait."""
        inflight, client = self.inflight, self.client
        delivery = inflight.resend[0]
        if delivery.state is DeliveryState.DONE:
            inflight.resend.popleft()
            return True
        if client is None or client.full:
            return False
        if delivery.state is DeliveryState.WAIT_PUBCOMP:
            inflight.resend.popleft()
            client.send(Pubrel(delivery.packet_id), self._unstored(delivery))
            return True
        if inflight.used_slots >= inflight.window:
            return False
        inflight.resend.popleft()
        inflight.take_slot(delivery)
        retain, after = delivery.retain and self._retain(delivery), self._unstored(delivery)
        if not client.publish(
            delivery.message, delivery.qos, retain, delivery.subscription_ids, delivery.packet_id, True, after
        ):
            inflight.finish(delivery)
            self._release(delivery)
        return True

    # ---- acknowledgements of what we sent

    def acknowledge(self, packet_id: int, packet: PacketType, reason_code: int) -> Delivery | None:
        """PUBACK, PUBREC or PUBCOMP from the client. See Inflight.acknowledge."""
        if packet_id not in self.inflight.entries:
            self.expand_runs()
        delivery = self.inflight.acknowledge(packet_id, packet, reason_code)
        if delivery is not None and delivery.state is DeliveryState.DONE:
            self._release(delivery)
            if self.queue or self.inflight.resend:
                self.send_pending()
        elif delivery is not None:
            self._stepped(delivery)
        return delivery

    def complete(self, delivery: Delivery) -> None:
        """The last acknowledgement of *delivery*, which waits for nothing else, has come."""
        self.inflight.finish(delivery)
        self._release(delivery)
        if self.queue or self.inflight.resend:
            self.send_pending()

    # ---- what the fast lane sends

    def track_sent_run(self, run: SentRun, qos: int = 1) -> None:
        """*run* is on its way with *qos*, in its place behind all that was sent."""
        self.message_bytes += run.cost
        self.context.budget.reserve(run.cost)
        if qos == 1:
            self.ensure_inflight().add_qos1_run(run)
        else:
            self.ensure_inflight().add_qos2_run(run)

    def complete_qos2_run(self, count: int) -> None:
        """PUBCOMP for the first *count* QoS 2 messages that wait for it; then somebody must
        `send_pending`.
        """
        self._release_bytes(self.inflight.complete_qos2_run(count))

    def complete_qos1_run(self, count: int) -> None:
        """PUBACK for the first *count* messages of the oldest run; then somebody must `send_pending`."""
        self._release_bytes(self.inflight.complete_qos1_run(count))

    def expand_runs(self) -> None:
        """Something has to be known of single messages: runs become deliveries."""
        if self.inflight.qos1_runs or self.inflight.qos2_runs:
            thawed, cost = self.inflight.expand_runs()
            self._release_bytes(cost - sum(each.message.size + self.context.overhead for each in thawed))

    # ---- QoS 2 of the client: held from PUBLISH to PUBREL

    def hold(self, packet_id: int, message: Message) -> bool:
        """Own *message* until its PUBREL; False when the session or the process holds too much."""
        cost = message.size + self.context.overhead
        too_much = self.message_bytes > 0 and self.message_bytes + cost > self.context.maximum_queued_bytes
        if too_much and self.context.queue_full == "slow_publishers" and self.inflight.used_slots:
            # A client with a full queue must still be able to publish.
            too_much = self.message_bytes + cost > self.context.flow.relay_ceiling_bytes
        if too_much or not self.context.budget.try_reserve(cost):
            return False
        self.message_bytes += cost
        self.ensure_inflight().hold(packet_id, message)
        if self.state_recorder is not None:
            self.state_recorder.add_held(packet_id, message)
        return True

    def release_held(self, packet_id: int) -> Message | None:
        """The message that *packet_id* held, which is held no longer."""
        message = self.inflight.release_held(packet_id)
        if message is not None:
            self._release_bytes(message.size + self.context.overhead)
            if self.state_recorder is not None:
                self.state_recorder.delete_held(packet_id, message)
        return message

    def hold_run(self, run: HeldRun) -> bool:
        """The same for many, of a session that is not stored."""
        several = self.message_bytes > 0 or run.count > 1
        too_much = several and self.message_bytes + run.cost > self.context.maximum_queued_bytes
        if too_much or not self.context.budget.try_reserve(run.cost):
            return False
        self.message_bytes += run.cost
        self.ensure_inflight().hold_run(run)
        return True

    def release_held_run(self, count: int) -> HeldRun:
        """The first *count* messages of the oldest run, which is held no longer."""
        run = self.inflight.release_held_run(count)
        self._release_bytes(run.cost)
        return run

    # ---- what it takes besides messages

    def reserve_fixed_bytes(self, cost: int) -> None:
        """Count *cost* bytes (negative: no longer) of the budget for something that stays."""
        self.fixed_bytes = intern_int(self.fixed_bytes + cost)
        self.context.budget.reserve(cost)

    @property
    def subscriptions(self) -> Mapping[str, Subscription]:
        """By full Topic Filter, as they are now: to be looked at only."""
        held = self._subscribed
        if isinstance(held, dict):
            return held
        return {} if held is None else {held.topic_filter: held}

    def subscribe(self, subscription: Subscription) -> None:
        """Add or replace a subscription. The first takes no dictionary, which has 184 bytes."""
        topic_filter, held = subscription.topic_filter, self.subscriptions
        if topic_filter not in held:
            self.reserve_fixed_bytes(footprint(topic_filter, self.context.overhead))
        if isinstance(self._subscribed, dict):
            self._subscribed[topic_filter] = subscription
        else:
            several = {**held, topic_filter: subscription}
            self._subscribed = subscription if len(several) == 1 else several
        if self.state_recorder is not None:
            self.state_recorder.save_subscription(subscription)

    def unsubscribe(self, topic_filter: str) -> bool:
        """Remove a subscription; False if there is none."""
        if topic_filter not in self.subscriptions:
            return False
        if isinstance(self._subscribed, dict):
            del self._subscribed[topic_filter]
        else:
            self._subscribed = None
        self.reserve_fixed_bytes(-footprint(topic_filter, self.context.overhead))
        if self.state_recorder is not None:
            self.state_recorder.delete_subscription(topic_filter)
        return True

    def set_will(self, will: PendingWill | None) -> PendingWill | None:
        """Put *will* in the place of the one that is pending, which is returned; `save` tells the store."""
        if will is None and self.optional is EMPTY_SESSION_STATE:
            return None
        before, self.will = self.will, will
        if will is None:
            self.will_client_info = None
        if before is not None:
            self.reserve_fixed_bytes(-before.message.size)
        if will is not None:
            self.reserve_fixed_bytes(will.message.size)
        return before

    # ---- shared subscriptions

    def turn(self, message: Message, subscription: Subscription) -> MemberReadiness:
        """How well this member of a group could take *message* now: a `shared.Turn` [MQTT5 4.8.2]."""
        qos = min(message.qos, subscription.qos)
        if self.client is not None:
            if not self.client.fits_packet_size(message, qos, subscription.identifiers):
                return MemberReadiness.REFUSES
            if qos == 0:
                return MemberReadiness.FULL if self.client.full else MemberReadiness.READY
            if self.can_send and not self.queue and self.has_room(message):
                return MemberReadiness.READY
        if qos == 0:
            return MemberReadiness.REFUSES
        if not self.has_room(message):
            return MemberReadiness.CONGESTED if self._may_overflow(message) else MemberReadiness.REFUSES
        return MemberReadiness.OFFLINE if self.client is None else MemberReadiness.FULL

    def should_defer(self, message: Message, qos: int) -> bool:
        """Whether *message*, of which there is no hurry, had better not be delivered now."""
        if qos == 0 or (self.can_send and not self.queue and self.message_bytes == 0):
            return False
        context = self.context
        half_full = self.queued_count >= min(
            MAX_QUEUED_RETAINED, max(1, context.maximum_queued_messages // 2)
        )
        too_much = 2 * self.message_bytes + message.size > context.maximum_queued_bytes
        no_budget = not context.budget.has_room(message.size + context.overhead)
        return too_much or no_budget or (half_full and not self.can_send)

    def pop_unacknowledged_shared(self) -> list[Delivery]:
        """Remove the QoS 1 deliveries of shared subscriptions that were sent and not acknowledged."""
        entries = self.inflight.entries.values()
        taken = [d for d in entries if d.shared_filter and d.state is DeliveryState.WAIT_PUBACK]
        for delivery in taken:
            self.inflight.finish(delivery)
            self._release(delivery)
        return taken

    # ---- the end

    @property
    def is_empty(self) -> bool:
        """Whether nothing is held for it, as of one that came and went: 39 -> 37 us a connection."""
        holds = self.queue or self._subscribed is not None or self.state_recorder is not None
        return self.inflight.is_shared_empty and self.optional is EMPTY_SESSION_STATE and not holds

    def clear(self) -> None:
        """Give back all that is held for this session, but a pending will."""
        if self.is_empty:
            self.reserve_fixed_bytes(-self.fixed_bytes)
            return
        for run in self.inflight.all_runs():
            self._drop_run(run)
        self._clear_queue()
        for delivery in self.inflight.entries.values():
            self._release(delivery)
        for packet_id in tuple(self.inflight.held):
            self.release_held(packet_id)
        self.inflight = empty_inflight(0)
        self.delete_stored_state()
        self._subscribed = None
        will = self.will.message.size if self.will is not None else 0
        self.reserve_fixed_bytes(will - self.fixed_bytes)

    def delete_stored_state(self) -> None:
        """The store is to forget all but the will: the session is over, or ends with its connection."""
        if self.state_recorder is None:
            return
        self.expand_runs()
        state, self.state_recorder = self.state_recorder, None
        for topic_filter in self.subscriptions:
            state.delete_subscription(topic_filter)
        for queued in (*self.queue, *self.inflight.entries.values()):
            if isinstance(queued, Delivery):
                state.delete_delivery(queued)
            elif queued.stored_part is not None:
                queued.stored_part.delete()
                queued.stored_part = None
        for packet_id, message in self.inflight.held.items():
            state.delete_held(packet_id, message)
        state.is_persistent = False

    def expiry_deadline(self, now: float) -> float:
        """The deadline of a session whose connection closes *now*."""
        return NEVER if self.expiry_interval == NEVER_EXPIRES_INTERVAL else now + self.expiry_interval
