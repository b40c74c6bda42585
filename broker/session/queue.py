"""SessionQueue: the messages of one session that wait to be sent, singly or in runs."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final

from broker.packet.enums import Version
from broker.packet.message import Message
from broker.session.context import NEVER, SessionClient, SessionContext
from broker.session.delivery import Delivery, DeliveryState
from broker.session.inflight import NO_DELIVERIES, Inflight, empty_inflight
from broker.session.runs import QueuedRun, SentRun
from broker.session.will import PendingWill

# Looking for expired messages scans the whole queue, so a long queue is scanned less often.
EXPIRY_SCAN_PAUSE_SECONDS: Final = 0.01  # for each 1,000 queued messages


class OptionalSessionState:
    """Of one session; made when the first of it is needed. Nobody changes EMPTY_SESSION_STATE, which all
    others have.
    """

    __slots__ = (
        "disconnect_slow",
        "extra_run_messages",
        "queue_expires_at",
        "queued_qos_0",
        "will",
        "will_client_info",
        "will_due",
    )  # fmt: skip

    def __init__(self) -> None:
        self.extra_run_messages = 0  # messages in runs, beyond one each
        self.queued_qos_0 = 0
        self.queue_expires_at = NEVER
        self.disconnect_slow = False
        self.will: PendingWill | None = None
        self.will_due = NEVER
        self.will_client_info: object = None

    @property
    def is_empty(self) -> bool:
        """Whether nothing of it is needed any more."""
        waits = (
            self.extra_run_messages
            or self.queued_qos_0
            or self.queue_expires_at != NEVER
            or self.disconnect_slow
        )
        return not waits and self.will is None and self.will_due == NEVER and self.will_client_info is None


EMPTY_SESSION_STATE: Final = OptionalSessionState()


class SessionQueue:
    """What waits in one session, and what all of its messages take.

    In `queue` are deliveries, and runs that the fast lane put there: those become deliveries as soon as
    anything must be known of a single one. `message_bytes` is what its messages take of the byte budget,
    queued, in flight and held.
    """

    __slots__ = (
        "client",
        "client_id",
        "context",
        "inflight",
        "last_packet_id",
        "message_bytes",
        "optional",
        "queue",
    )

    def __init__(self, client_id: str, context: SessionContext) -> None:
        self.client_id = client_id
        self.context = context
        self.inflight = empty_inflight(0)
        self.last_packet_id = 0  # that was sent, when `inflight` became everybody's
        self.queue: deque[Delivery | QueuedRun] = NO_DELIVERIES
        self.optional = EMPTY_SESSION_STATE
        self.message_bytes = 0
        self.client: SessionClient | None = None

    def ensure_optional(self) -> OptionalSessionState:
        """Its `optional`, to put something there."""
        if self.optional is EMPTY_SESSION_STATE:
            self.optional = OptionalSessionState()
        return self.optional

    @property
    def queued_qos_0(self) -> int:
        """While any waits, later QoS 0 waits behind it [B12]."""
        return self.optional.queued_qos_0

    @queued_qos_0.setter
    def queued_qos_0(self, queued_qos_0: int) -> None:
        if queued_qos_0 != self.optional.queued_qos_0:
            self.ensure_optional().queued_qos_0 = queued_qos_0

    @property
    def queue_expires_at(self) -> float:
        """The earliest deadline in the queue, or earlier."""
        return self.optional.queue_expires_at

    @queue_expires_at.setter
    def queue_expires_at(self, queue_expires_at: float) -> None:
        if queue_expires_at != self.optional.queue_expires_at:
            self.ensure_optional().queue_expires_at = queue_expires_at

    @property
    def disconnect_slow(self) -> bool:
        """The queue is full and the setting says to disconnect."""
        return self.optional.disconnect_slow

    @disconnect_slow.setter
    def disconnect_slow(self, disconnect_slow: bool) -> None:
        if disconnect_slow != self.optional.disconnect_slow:
            self.ensure_optional().disconnect_slow = disconnect_slow

    def ensure_inflight(self) -> Inflight:
        """Its `inflight`, to put something in there."""
        if self.inflight.is_shared_empty:
            self.inflight = Inflight(self.inflight.window, self.last_packet_id)
        return self.inflight

    def release_empty_inflight(self) -> None:
        """Nothing may be in it any more: then it is given back, but for its last Packet Identifier."""
        inflight = self.inflight
        resting = inflight.shared_if_empty()
        if resting is not inflight:
            self.inflight = resting
            self.last_packet_id = inflight.last_packet_id

    @property
    def queued_count(self) -> int:
        """Messages in the queue."""
        return len(self.queue) + self.optional.extra_run_messages

    @property
    def connected(self) -> bool:
        return self.client is not None

    @property
    def backlog_bytes(self) -> int:
        return self.message_bytes

    @property
    def completed_count(self) -> int:
        return self.inflight.completed

    @property
    def waits_for_broker(self) -> bool:
        return self.client is not None and self.client.handler_running

    def _add_more(self, count: int) -> None:
        if count:
            self.ensure_optional().extra_run_messages += count

    # ---- what comes in

    def enqueue(self, delivery: Delivery) -> None:
        """Put *delivery*, which is counted, at the end of the queue."""
        self.queue = deque() if self.queue is NO_DELIVERIES else self.queue
        self.queue.append(delivery)

    def enqueue_run(self, run: QueuedRun) -> None:
        """Put *run*, for which there is room, at the end of the queue."""
        self.message_bytes += run.cost
        self.context.budget.reserve(run.cost)
        queue = self.queue
        if queue is NO_DELIVERIES:
            queue = self.queue = deque()
        last = queue[-1] if queue else None
        if isinstance(last, QueuedRun) and last.extend(run):
            self.ensure_optional().extra_run_messages += run.count
        else:
            queue.append(run)
            self._add_more(run.count - 1)

    def _enqueue(self, delivery: Delivery) -> bool:
        """Queue a delivery that is already counted in `message_bytes`. Return False if it was dropped
        instead.
        """
        message = delivery.message
        if message.expires_at is not None:
            if message.expires_at <= self.context.clock():
                self._drop(delivery, "expired")
                return False
            if message.expires_at < self.queue_expires_at:
                self.queue_expires_at = message.expires_at
                self.context.schedule_queue_expiry(self)
        if self._is_full(self.queued_count + 1) and not self._make_room(delivery):
            return False
        delivery.message = message if message.qos else message.bare()  # the router drops the frames of others
        self.enqueue(delivery)
        self.queued_qos_0 += delivery.qos == 0
        return True

    # ---- what goes out

    def _pop_next(self) -> Delivery:
        first = self.queue.popleft()
        if isinstance(first, QueuedRun):
            self._add_more(1 - first.count)
            deliveries = [*first.deliveries()]
            if first.stored_part is not None:
                first.stored_part.replace_with_deliveries(deliveries)
            self.queue.extendleft(reversed(deliveries))
            return self._pop_next()
        self.queued_qos_0 -= first.qos == 0
        return first

    def start_queued_run(self, version: Version) -> tuple[SentRun | None, int]:
        """Start what the queue, which is not empty, begins with as a run, if that is worth it; needs room.

        Gives the batch of the journal as well that must be committed before it leaves; 0: none.
        """
        inflight, first = self.ensure_inflight(), self.queue[0]
        if not isinstance(first, QueuedRun):
            return inflight.start_queued_run(self.queue, version, self.context.overhead), 0
        if first.stored_part is not None and not first.stored_part.record.supports_runs:
            return None, 0
        most = min(inflight.window - inflight.used_slots, inflight.count_free_ids())
        if most < 1:
            return None, 0
        if first.count > most:
            run = first.split(most)
            self._add_more(-most)
        else:
            run = first
            self.queue.popleft()
            self._add_more(1 - first.count)
        is_v5, identifier = version is Version.MQTT_5, inflight.next_packet_id()
        packets = run.with_packet_ids(is_v5, identifier)
        sent = SentRun(identifier, run.count, packets, run.cost, run.client_id, is_v5, 0.0)
        sent.stored_part = run.stored_part
        inflight.add_qos1_run(sent)
        return sent, 0 if run.stored_part is None else run.stored_part.mark_sent(identifier)

    # ---- limits

    def _is_full(self, messages: int, more: int = 0) -> bool:
        """Whether *messages* in the queue, and *more* bytes than now, are too many."""
        context = self.context
        return (
            messages > context.maximum_queued_messages
            or self.message_bytes + more > context.maximum_queued_bytes
        )

    def _may_overflow(self, message: Message) -> bool:
        """Return True if a QoS 1 or 2 delivery of *message* is kept although the queue is full."""
        context = self.context
        if context.queue_full == "refuse":
            return message.qos == 2  # it was accepted at PUBLISH, and PUBCOMP cannot refuse it
        if context.queue_full != "slow_publishers" or self.queued_count >= context.maximum_queued_messages:
            return False
        return context.flow.is_consuming(self)

    def describe_full_limit(self) -> str:
        """Return the setting that a full queue has reached, for an error message."""
        if self.queued_count >= self.context.maximum_queued_messages:
            return f"limits.maximum_queued_messages = {self.context.maximum_queued_messages}"
        return f"limits.maximum_queued_bytes = {self.context.maximum_queued_bytes}"

    def free_queue_slots(self, size: int) -> int:
        """How many QoS 1 messages, *size* bytes in all, can be queued whatever their topics are."""
        context = self.context
        free = context.maximum_queued_bytes - self.message_bytes - 4 * size  # see `text_size`
        return min(context.maximum_queued_messages - self.queued_count, free // (context.overhead or 1))

    def _make_room(self, delivery: Delivery) -> bool:
        """The queue is full: whether *delivery*, counted in `message_bytes` already, may still go in.

        What has expired goes first, then QoS 0, then by setting.
        """
        policy = self.context.queue_full
        if self.context.clock() >= self.queue_expires_at:
            self.drop_expired()
        if self.queued_qos_0:
            self._drop_queued_qos_0()
        if policy == "drop_oldest" and delivery.message.size <= self.context.maximum_queued_bytes:
            while self.queue and self._is_full(self.queued_count + 1):
                self._drop(self._pop_next(), "queue_full")
        if not self._is_full(self.queued_count + 1) or (
            delivery.qos and self._may_overflow(delivery.message)
        ):
            return True
        self.disconnect_slow = policy == "disconnect"
        self._drop(delivery, "queue_full")
        return False

    def drop_expired(self) -> None:
        """Drop what has expired in the queue. Cost: one look at all of it."""
        now = self.context.clock()
        kept, expired, earliest = deque[Delivery | QueuedRun](), [], NEVER
        for queued in self.queue:
            deadline = None if isinstance(queued, QueuedRun) else queued.message.expires_at
            if deadline is None or isinstance(queued, QueuedRun):
                kept.append(queued)
            elif deadline <= now:
                expired.append(queued)
            else:
                kept.append(queued)
                earliest = min(earliest, deadline)
        self.queue = kept
        self.queue_expires_at = max(earliest, now + len(kept) // 1000 * EXPIRY_SCAN_PAUSE_SECONDS)
        for delivery in expired:
            self.queued_qos_0 -= delivery.qos == 0
            self._drop(delivery, "expired")
        if earliest != NEVER:
            self.context.schedule_queue_expiry(self)

    def _drop_queued_qos_0(self) -> None:
        """Drop QoS 0 from the queue until there is room."""
        while self.queued_qos_0 and self._is_full(self.queued_count + 1):
            queued = next(each for each in self.queue if isinstance(each, Delivery) and each.qos == 0)
            self.queue.remove(queued)
            self.queued_qos_0 -= queued.qos == 0
            self._drop(queued, "queue_full")

    def _shed_qos_0(self, cost: int) -> bool:
        """The budget of the process is spent: take *cost* bytes of what queued QoS 0 gives back."""
        if not self.queued_qos_0:
            return False
        for queued in self._take_out(lambda each: each.qos == 0):
            self._drop(queued, "memory")
        return self.context.budget.try_reserve(cost)

    # ---- what leaves without being sent

    def pop_queued_shared(self, share: str = "") -> list[Delivery]:
        """Remove the queued, never sent deliveries of shared subscriptions: of *share*, or of all."""
        taken = self._take_out(
            lambda each: each.shared_filter != "" and (not share or each.shared_filter == share)
        )
        for delivery in taken:
            self._release(delivery)
        return taken

    def revoke(self, delivery: Delivery) -> None:
        """The store refused the message of *delivery*; one that was sent already is completed."""
        if delivery.state is not DeliveryState.QUEUED:
            return
        for distance, queued in enumerate(reversed(self.queue), 1):  # it is among the newest
            if queued is delivery:
                del self.queue[-distance]
                self.queued_qos_0 -= delivery.qos == 0
                self._drop(delivery, "store_failed")
                return

    def revoke_run(self, part: Any) -> None:
        """The same for the messages of a run."""
        for queued in self.queue:
            if isinstance(queued, QueuedRun) and queued.stored_part is part:
                self.queue.remove(queued)
                self._add_more(1 - queued.count)
                self._drop_run(queued)
                for delivery in queued.deliveries():
                    self.context.dropped(self.client_id, delivery.message, "store_failed")
                return

    def _singles(self, wanted: Callable[[Delivery], bool]) -> list[Delivery]:
        """The deliveries in the queue that are *wanted*: those in runs never are."""
        return [each for each in self.queue if isinstance(each, Delivery) and wanted(each)]

    def _take_out(self, wanted: Callable[[Delivery], bool]) -> list[Delivery]:
        """Remove the deliveries that are *wanted*; they are counted still."""
        taken = self._singles(wanted)
        if taken:
            gone = set(taken)
            self.queue = deque(each for each in self.queue if each not in gone)
            self.queued_qos_0 -= sum(each.qos == 0 for each in taken)
        return taken

    def _clear_queue(self) -> None:
        """Nothing waits any more."""
        for queued in self.queue:
            if isinstance(queued, QueuedRun):
                self._drop_run(queued)
            else:
                self._release(queued)
        self.queue = NO_DELIVERIES
        if self.optional is not EMPTY_SESSION_STATE:
            self.optional.extra_run_messages = self.optional.queued_qos_0 = 0

    def _drop_run(self, run: QueuedRun | SentRun) -> None:
        self._release_bytes(run.cost)
        if run.stored_part is not None:
            run.stored_part.delete()

    def _drop(self, delivery: Delivery, reason: str) -> None:
        self._release(delivery)
        self.context.dropped(self.client_id, delivery.message, reason)

    def _release(self, delivery: Delivery) -> int:
        """It is not ours any more; gives the batch to wait for before anything is made of that."""
        self._release_bytes(delivery.message.size + self.context.overhead)
        return delivery.record.delete_delivery(delivery) if delivery.record is not None else 0

    def _release_bytes(self, cost: int) -> None:
        self.message_bytes -= cost
        context = self.context
        context.budget.used -= cost
        if context.flow.congested:
            context.flow.drained(self, cost)
