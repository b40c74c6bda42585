"""The queue of a session: its unsent messages, its limits and its memory accounting.

The queue is first in, first out. Each entry is a `Delivery` or a `QueuedRun` of many messages, so its
length is not the number of messages: use `queued_count`. A queue can have hundreds of thousands of entries,
so nothing that happens once per message may scan it.

A stored session keeps only a *window* of messages in memory. Its queue continues in a `DiskQueue`.

The *cost* of a message is its size plus `context.overhead`. It counts toward the session's limit for as long
as the message is queued, in flight or held. The broker's memory budget counts the same while the message is
in memory, but a payload that several sessions hold only once.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from enum import IntEnum
from typing import Final

from broker.packet.enums import Version
from broker.packet.message import Message
from broker.session.context import NEVER, DeliverySource, SessionClient, SessionContext, SessionRecorder
from broker.session.delivery import Delivery, DeliveryState
from broker.session.disk_queue import DiskQueue
from broker.session.inflight import NO_DELIVERIES, Inflight, empty_inflight
from broker.session.runs import PUBLISHER_SEPARATOR, QueuedRun, RunRecorder, SentRun
from broker.session.will import PendingWill
from broker.store.budget import CLIENT_RESERVE_BYTES, MAX_WINDOW_BYTES, MIN_SHARED_BYTES

# Looking for expired messages scans the whole queue, so a long queue is scanned less often.
EXPIRY_SCAN_PAUSE_SECONDS: Final = 0.01  # for each 1,000 queued messages


class Recheck(IntEnum):
    """Which hooks must allow the waiting messages again when the session resumes."""

    NONE = 0
    USER = 1  # only `user_may_receive`; after a restart, `can_read` may not know the client yet
    ALL_HOOKS = 2


class OptionalSessionState:
    """Fields that most sessions never set. Those sessions share EMPTY_SESSION_STATE to save memory."""

    __slots__ = (
        "disconnect_slow", "disk_queue", "extra_run_messages", "grant", "qos_0_span", "queue_expires_at",
        "queued_qos_0", "recheck", "rewritten_filters", "shared_filters", "source", "will",
        "will_client_info", "will_due",
    )  # fmt: skip

    def __init__(self) -> None:
        self.extra_run_messages = 0  # queued messages minus queue entries
        self.disk_queue: DiskQueue | None = None
        self.queued_qos_0 = 0  # including those on disk
        self.qos_0_span = 0  # all queued QoS 0 messages are within this many entries of the queue's end
        self.shared_filters: set[str] | None = None
        self.source: DeliverySource | None = None
        self.queue_expires_at = NEVER
        self.disconnect_slow = False
        self.recheck = Recheck.NONE
        self.grant: object = None  # the topic rules of the latest connection, if clients have different ones
        self.rewritten_filters: dict[str, str] | None = None  # granted filters, by those that were requested
        self.will: PendingWill | None = None
        self.will_due = NEVER
        self.will_client_info: object = None

    @property
    def is_empty(self) -> bool:
        """True if EMPTY_SESSION_STATE can replace this object."""
        if self.extra_run_messages or self.queued_qos_0 or self.shared_filters or self.recheck:
            return False
        if self.queue_expires_at != NEVER or self.disconnect_slow or self.source is not None:
            return False
        if self.disk_queue is not None or self.grant is not None or self.rewritten_filters:
            return False
        return self.will is None and self.will_due == NEVER and self.will_client_info is None


EMPTY_SESSION_STATE: Final = OptionalSessionState()  # never modified


class SessionQueue:
    """Queues messages within a session's limits. `Session` inherits from it to stay a single small object."""

    __slots__ = (
        "client",
        "client_id",
        "context",
        "inflight",
        "last_packet_id",
        "message_bytes",
        "optional",
        "queue",
        "state_recorder",
    )

    def __init__(self, client_id: str, context: SessionContext) -> None:
        self.client_id = client_id
        self.context = context
        self.client: SessionClient | None = None  # None while the session is offline
        self.queue: deque[Delivery | QueuedRun] = NO_DELIVERIES  # for use within this package only
        self.inflight = empty_inflight(0)
        self.last_packet_id = 0  # saved here while `inflight` is a shared empty table
        self.optional = EMPTY_SESSION_STATE
        self.message_bytes = 0  # the cost of the messages in memory
        self.state_recorder: SessionRecorder | None = None  # set if subscriptions and messages are stored

    # ---- state that is allocated on demand

    def ensure_optional(self) -> OptionalSessionState:
        """Return the optional state for writing, allocating it on first use."""
        if self.optional is EMPTY_SESSION_STATE:
            self.optional = OptionalSessionState()
            self._watch_client()
        return self.optional

    def ensure_inflight(self) -> Inflight:
        """Return the in-flight table for writing, allocating it on first use."""
        if self.inflight.is_shared_empty:
            self.inflight = Inflight(self.inflight.window, self.last_packet_id)
            self._watch_client()
        return self.inflight

    @property
    def is_at_rest(self) -> bool:
        """True if the session has no messages and no tables for them, so the sweep can skip its client."""
        if self.message_bytes or self.optional.disconnect_slow or self.optional.disk_queue is not None:
            return False
        if self.optional is not EMPTY_SESSION_STATE and self.optional.is_empty:
            return False
        return self.inflight.is_shared_empty and self.queue is NO_DELIVERIES

    def _watch_client(self) -> None:
        if self.client is not None:
            self.context.watch_client(self.client)

    def release_empty_inflight(self) -> None:
        """Free the in-flight table if it is empty."""
        replacement = self.inflight.shared_if_empty()
        if replacement is not self.inflight:
            self.last_packet_id = self.inflight.last_packet_id
            self.inflight = replacement

    def release_idle_state(self) -> None:
        """Free whichever of the queue, the optional state and the in-flight table are empty."""
        if not self.queue:
            self.queue = NO_DELIVERIES
            if self.optional.shared_filters:
                self.optional.shared_filters = None
        if self.optional is not EMPTY_SESSION_STATE and self.optional.is_empty:
            self.optional = EMPTY_SESSION_STATE
        self.release_empty_inflight()

    # ---- inspecting the queue

    @property
    def queued_count(self) -> int:
        """The number of queued messages, including those in runs and on disk."""
        disk_queue = self.optional.disk_queue
        return self.queued_in_memory + (0 if disk_queue is None else disk_queue.count)

    @property
    def queued_in_memory(self) -> int:
        return len(self.queue) + self.optional.extra_run_messages

    def has_unsent(self) -> bool:
        """Return True if messages wait to be sent or resent, so that a new one must queue behind them."""
        return len(self.queue) > 0 or len(self.inflight.resend) > 0 or self.optional.disk_queue is not None

    @property
    def uses_disk(self) -> bool:
        """True if messages beyond the window wait on disk."""
        if self.state_recorder is None:  # the client may have ended the persistence of a long queue
            return self.optional.disk_queue is not None
        return self.context.pager is not None

    @property
    def queued_qos_0(self) -> int:
        """The number of queued QoS 0 messages. Later QoS 0 messages must not overtake them [B12]."""
        return self.optional.queued_qos_0

    @property
    def queued_shared_filters(self) -> Collection[str]:
        """The filters of the shared subscriptions that may have messages in the queue."""
        return self.optional.shared_filters or ()

    @property
    def queue_expires_at(self) -> float:
        """The time of the next scan for expired messages, or NEVER."""
        return self.optional.queue_expires_at

    @property
    def disconnect_slow(self) -> bool:
        """True if the queue has overflowed and `limits.queue_full` is "disconnect"."""
        return self.optional.disconnect_slow

    @disconnect_slow.setter
    def disconnect_slow(self, disconnect_slow: bool) -> None:
        if disconnect_slow != self.optional.disconnect_slow:
            self.ensure_optional().disconnect_slow = disconnect_slow
            self._watch_client()

    # ---- the Backlog protocol of flow control

    @property
    def connected(self) -> bool:
        return self.client is not None

    @property
    def backlog_bytes(self) -> int:
        disk_queue = self.optional.disk_queue
        return self.message_bytes if disk_queue is None else self.message_bytes + disk_queue.cost

    @property
    def limit_bytes(self) -> int:
        if self.client is not None and not self.uses_disk:
            return self._within_cluster_limit(self.context.flow.limit_bytes)
        allowed_bytes = self.context.shortage.backlog_limit(self.uses_disk, self.client is not None)
        return self._within_cluster_limit(min(self.maximum_bytes, allowed_bytes))

    @property
    def completed_count(self) -> int:
        qos2_runs = self.inflight.qos2_runs
        return self.inflight.ack_count + (0 if qos2_runs is None else qos2_runs.pubrec_count)

    @property
    def waits_for_broker(self) -> bool:
        return self.client is not None and self.client.handler_running

    # ---- adding messages

    def enqueue(self, delivery: Delivery) -> None:
        """Append a delivery whose cost is already reserved, without checking limits."""
        if self.queue is NO_DELIVERIES:
            self.queue = deque()
            self._watch_client()
        self.queue.append(delivery)
        if self.optional.queued_qos_0:
            self.optional.qos_0_span += 1
        if delivery.qos == 0:
            optional = self.ensure_optional()
            if not optional.queued_qos_0:
                optional.qos_0_span = 1
            optional.queued_qos_0 += 1
        if delivery.shared_filter:
            optional = self.ensure_optional()
            if optional.shared_filters is None:
                optional.shared_filters = set()
            optional.shared_filters.add(delivery.shared_filter)
        expires_at = delivery.message.expires_at
        if expires_at is not None:
            self.expect_expiry(expires_at)

    def enqueue_run(self, run: QueuedRun, is_shared: bool = False) -> None:
        """Reserve the cost of a run and append it. The caller checks `free_queue_slots` first.

        Set *is_shared* if other sessions may hold the same `packets`.
        """
        self.reserve_bytes(run.cost)
        if is_shared and len(run.packets) >= MIN_SHARED_BYTES * run.count:
            run.is_shared = True
            self.context.budget.used -= self.context.budget.share(run.packets, len(run.packets))
        if self.queue is NO_DELIVERIES:
            self.queue = deque()
            self._watch_client()
        last = self.queue[-1] if self.queue else None
        if isinstance(last, QueuedRun) and last.extend(run):
            self.ensure_optional().extra_run_messages += run.count
            return
        self.queue.append(run)
        self._adjust_run_messages(run.count - 1)
        if self.optional.queued_qos_0:
            self.optional.qos_0_span += 1

    def must_page(self, cost: int) -> bool:
        """Return True if messages of this *cost* must wait on disk."""
        if self.optional.disk_queue is not None:
            return True
        return self.uses_disk and self.message_bytes + cost > self.window_bytes

    def count_on_disk(self, count: int, cost: int, qos: int) -> None:
        """Add messages to the totals of the disk queue. Negative numbers remove them."""
        disk_queue = self.optional.disk_queue
        assert disk_queue is not None
        disk_queue.count += count
        disk_queue.cost += cost
        if qos == 0:
            disk_queue.qos_0_count += count
            disk_queue.qos_0_cost += cost
            self.optional.queued_qos_0 += count

    def _adjust_run_messages(self, change: int) -> None:
        if change:
            self.ensure_optional().extra_run_messages += change

    # ---- taking messages from the front

    def _pop_next(self) -> Delivery:
        """Remove and return the oldest message, expanding its run if it is in one."""
        entry = self.queue.popleft()
        if isinstance(entry, Delivery):
            if entry.qos == 0:
                self.optional.queued_qos_0 -= 1
            return entry
        self.queue.extendleft(reversed(self._expand_queued_run(entry)))
        return self._pop_next()

    def _expand_queued_run(self, run: QueuedRun) -> list[Delivery]:
        """Return the deliveries that the caller must put in the place of *run*."""
        self._unshare_run(run)
        self._adjust_run_messages(1 - run.count)
        deliveries = list(run.deliveries())
        if run.stored_part is not None:
            run.stored_part.replace_with_deliveries(deliveries)
        return deliveries

    def start_queued_run(self, version: Version) -> tuple[SentRun | None, int]:
        """Put the front of the queue in flight as a run. The queue must not be empty.

        Return the run, or None if the next message must be sent individually, and the journal batch that
        must be committed before sending, or 0.
        """
        inflight = self.ensure_inflight()
        entry = self.queue[0]
        if not isinstance(entry, QueuedRun):
            return inflight.start_queued_run(self.queue, version, self.context.overhead, self._unshare), 0
        if entry.stored_part is not None and not entry.stored_part.can_send_as_run:
            return None, 0
        limit = min(inflight.window - inflight.used_slots, inflight.count_free_ids())
        if limit < 1:
            return None, 0
        self._unshare_run(entry)
        if entry.count > limit:
            run = entry.split(limit)
            self._adjust_run_messages(-limit)
        else:
            run = entry
            self.queue.popleft()
            self._adjust_run_messages(1 - entry.count)
        packet_id = inflight.next_packet_id()
        sent = run.to_sent_run(version is Version.MQTT_5, packet_id)
        inflight.add_qos1_run(sent)
        batch = 0 if run.stored_part is None else run.stored_part.mark_sent(packet_id)
        return sent, batch

    # ---- limits

    @property
    def maximum_bytes(self) -> int:
        """The configured limit of the backlog."""
        return self.context.maximum_stored_bytes if self.uses_disk else self.context.maximum_queued_bytes

    @property
    def window_bytes(self) -> int:
        """How much of the backlog may be in memory."""
        if self.uses_disk:
            return self.context.shortage.window_bytes(self.client is not None)
        return self._within_cluster_limit(self.context.maximum_queued_bytes)

    def _within_cluster_limit(self, limit_bytes: int, message: Message | None = None) -> int:
        """Lower a limit to what a cluster's store allows, if the backlog is saved in one."""
        cluster_limit = self.context.cluster_limit
        if cluster_limit is None or self.state_recorder is None:
            return limit_bytes
        return min(limit_bytes, cluster_limit(self.state_recorder, self.client is not None, message))

    @property
    def is_limited_by_disk(self) -> bool:
        """True if a disk, rather than memory, is what would keep the backlog from growing."""
        if self.uses_disk:
            return True
        memory_limit = self.context.shortage.backlog_limit(False, self.client is not None)
        return self._within_cluster_limit(memory_limit) < memory_limit

    def _current_limit(self, message: Message) -> int:
        """Return the size that the backlog may have with *message*. In a shortage it must not grow."""
        context = self.context
        on_disk = self.uses_disk
        added = context.overhead + message.size
        if on_disk:
            if message.record is not None and message.record.references:
                added = context.overhead
        elif context.budget.is_shared(message.payload):
            added -= len(message.payload)
        backlog_bytes = self.backlog_bytes
        allowed_bytes = context.shortage.backlog_limit(on_disk, self.client is not None, added)
        if backlog_bytes <= self._within_cluster_limit(allowed_bytes, message):
            return self.maximum_bytes
        return min(backlog_bytes, self.maximum_bytes)

    def exceeds(self, limit_bytes: int, count: int = 0, cost: int = 0) -> bool:
        """Return True if the backlog is over a limit, or would be with *count* more messages of *cost*."""
        if self.queued_count + count > self.context.maximum_queued_messages:
            return True
        return self.backlog_bytes + cost > limit_bytes

    def excess_bytes(self, limit_bytes: int) -> int:
        """Return about how much must be dropped to bring the backlog within its limits."""
        excess_count = self.queued_count - self.context.maximum_queued_messages
        average_cost = self.backlog_bytes // max(1, self.queued_count)
        return max(self.backlog_bytes - limit_bytes, excess_count * average_cost)

    def drop_reason(self, limit_bytes: int) -> str:
        """Return the reason of a drop at a result of `_current_limit`."""
        if limit_bytes >= self.maximum_bytes or self.queued_count >= self.context.maximum_queued_messages:
            return "queue_full"
        return "disk_full" if self.is_limited_by_disk else "memory"

    def _may_overflow(self, message: Message) -> bool:
        """Return True if a QoS 1 or 2 delivery of *message* is kept although the queue is full."""
        context = self.context
        if context.queue_full == "refuse":
            return message.qos == 2  # it was accepted at PUBLISH, and PUBCOMP cannot refuse it
        if context.queue_full != "slow_publishers" or self.queued_count >= context.maximum_queued_messages:
            return False
        return context.flow.is_consuming(self)

    def describe_full_limit(self, cost: int = 0) -> str:
        """Return the setting that keeps the queue from taking *cost* more bytes, for an error message."""
        context = self.context
        if self.queued_count >= context.maximum_queued_messages:
            return f"limits.maximum_queued_messages = {context.maximum_queued_messages}"
        if self.backlog_bytes + cost > self.maximum_bytes:
            return f"limits.maximum_queued_bytes = {self.maximum_bytes}"
        if self.uses_disk:
            return "the disk of store.path is nearly full"
        if self.is_limited_by_disk:
            return "the store of NATS is nearly full"
        return f"capacity.maximum_bytes = {context.budget.maximum}"

    def free_queue_slots(self, size: int) -> int:
        """Return how many QoS 1 messages are sure to fit if their packets total *size* bytes."""
        context = self.context
        worst_case_bytes = 4 * size  # non-ASCII topic names count fourfold; see `text_size`
        allowed = context.shortage.backlog_limit(self.uses_disk, self.client is not None, worst_case_bytes)
        # Each message also takes room from all backlogs, which lowers their limit four times as much.
        free_bytes = min(self.maximum_bytes - self.backlog_bytes, (allowed - self.backlog_bytes) // 5)
        free_slots = (free_bytes - worst_case_bytes) // (context.overhead or 1)
        return min(context.maximum_queued_messages - self.queued_count, free_slots)

    def _make_room(self, delivery: Delivery, cost: int) -> bool:
        """Drop expired messages, then QoS 0, then apply the policy. Return True if *delivery* may stay."""
        context = self.context
        message = delivery.message
        limit_bytes = self._current_limit(message)
        if not self.exceeds(limit_bytes, 1, cost):
            return True
        if context.clock() >= self.queue_expires_at:
            self.drop_expired()
        reason = self.drop_reason(limit_bytes)
        self._trim(limit_bytes, 1, cost, reason)
        if not self.exceeds(limit_bytes, 1, cost) or self._trim_disk_later(limit_bytes, cost):
            return True
        # The room may have shrunk since the message was checked, or since it got its PUBREC.
        is_released = message.qos == 2 and message.record is not None
        was_admitted = reason != "queue_full" and (
            context.queue_full == "refuse" or (is_released and self.backlog_bytes <= CLIENT_RESERVE_BYTES)
        )
        if delivery.qos and (was_admitted or self._may_overflow(message)):
            return True
        self.disconnect_slow = context.queue_full == "disconnect"
        context.dropped(self.client_id, message, reason)
        return False

    def trim(self, limit_bytes: int) -> None:
        """Drop the messages in memory that `_trim_disk_later` has condemned."""
        self._trim(limit_bytes, 0, 0, self.drop_reason(limit_bytes))

    def _trim(self, limit_bytes: int, count: int, cost: int, reason: str) -> None:
        disk_queue = self.optional.disk_queue
        qos_0_on_disk = 0 if disk_queue is None else disk_queue.qos_0_count
        while self.queued_qos_0 > qos_0_on_disk and self.exceeds(limit_bytes, count, cost):
            self._drop(self._pop_oldest_qos_0(), reason)
        if self._drops_oldest(limit_bytes, cost) and not qos_0_on_disk:
            while self.queue and self.exceeds(limit_bytes, count, cost):
                self._drop(self._pop_next(), reason)

    def _drops_oldest(self, limit_bytes: int, cost: int) -> bool:
        return self.context.queue_full == "drop_oldest" and cost - self.context.overhead <= limit_bytes

    def _trim_disk_later(self, limit_bytes: int, cost: int) -> bool:
        """Have the pager drop messages on disk in place of a new one. Return False if none qualify."""
        disk_queue = self.optional.disk_queue
        pager = self.context.pager
        if disk_queue is None or pager is None:
            return False
        limit_bytes = min(limit_bytes, disk_queue.trim_to_bytes)
        if self._drops_oldest(limit_bytes, cost):
            count = disk_queue.count
            size = disk_queue.cost
        else:
            count = disk_queue.qos_0_count
            size = disk_queue.qos_0_cost
        if self.exceeds(limit_bytes, 1 - count, cost - min(size, MAX_WINDOW_BYTES + cost)):
            return False
        disk_queue.trim_to_bytes = limit_bytes
        pager.wake(self)
        return True

    def _pop_oldest_qos_0(self) -> Delivery:
        """Remove and return the oldest QoS 0 delivery. The search resumes where the previous one ended."""
        queue = self.queue
        span = min(self.optional.qos_0_span, len(queue))
        queue.rotate(span)  # brings the last `span` entries to the front
        while True:
            entry = queue.popleft()
            span -= 1
            if isinstance(entry, Delivery) and entry.qos == 0:
                queue.rotate(-span)
                self.optional.qos_0_span = span
                self.optional.queued_qos_0 -= 1
                return entry
            queue.append(entry)

    # ---- removing unsent messages

    def drop_expired(self) -> None:
        """Scan the queue, drop the expired messages and schedule the next scan."""
        now = self.context.clock()
        kept: deque[Delivery | QueuedRun] = deque()
        expired: list[Delivery] = []
        earliest = NEVER
        for entry in self.queue:
            if not isinstance(entry, Delivery) or entry.message.expires_at is None:
                kept.append(entry)
            elif entry.message.expires_at > now:
                kept.append(entry)
                earliest = min(earliest, entry.message.expires_at)
            else:
                expired.append(entry)
                if entry.qos == 0:
                    self.optional.queued_qos_0 -= 1
        self.queue = kept
        pause = len(kept) // 1000 * EXPIRY_SCAN_PAUSE_SECONDS
        disk_queue = self.optional.disk_queue
        if disk_queue is not None and disk_queue.expires_at > now:
            earliest = min(earliest, disk_queue.expires_at)
        elif disk_queue is not None and self.context.pager is not None:
            self.context.pager.wake(self)
        self._schedule_expiry_scan(max(earliest, now + pause))
        for delivery in expired:
            self._drop(delivery, "expired")

    def expect_expiry(self, expires_at: float) -> None:
        """Make sure that the queue is scanned when a message with this deadline has expired."""
        if expires_at < self.optional.queue_expires_at:
            self._schedule_expiry_scan(expires_at)

    def expect_expiry_on_disk(self, expires_at: float) -> None:
        """Like `expect_expiry`, for a message that is only on disk."""
        disk_queue = self.optional.disk_queue
        if disk_queue is not None and expires_at < disk_queue.expires_at:
            disk_queue.expires_at = expires_at
            self.expect_expiry(expires_at)

    def _schedule_expiry_scan(self, deadline: float) -> None:
        self.ensure_optional().queue_expires_at = deadline
        self.context.schedule_queue_expiry(self)

    def pop_queued_shared(self, shared_filter: str = "") -> list[Delivery]:
        """Remove and return the unsent deliveries of one shared subscription, or by default of all."""
        queued_filters = self.optional.shared_filters
        if not queued_filters or (shared_filter and shared_filter not in queued_filters):
            return []
        filters = {shared_filter} if shared_filter else set(queued_filters)
        queued_filters.difference_update(filters)
        return self._pop_matching(lambda delivery: delivery.shared_filter in filters)

    def move_shared_on_disk(self, shared_filters: Collection[str]) -> None:
        """Have the pager offer the messages of these shared subscriptions to other members."""
        disk_queue = self.optional.disk_queue
        if shared_filters and disk_queue is not None and self.context.pager is not None:
            disk_queue.filters_to_move = frozenset((*disk_queue.filters_to_move, *shared_filters))
            disk_queue.moved_to_id = 0
            self.context.pager.wake(self)

    def _pop_queued_on(self, topic_names: set[str]) -> list[Delivery]:
        """Remove and return the queued messages on these topics, expanding the runs that have any."""
        expanded: deque[Delivery | QueuedRun] = deque()
        for entry in self.queue:
            if isinstance(entry, Delivery) or topic_names.isdisjoint(entry.topic_names()):
                expanded.append(entry)
            else:
                expanded.extend(self._expand_queued_run(entry))
        self.queue = expanded
        if self.optional.queued_qos_0:
            self.optional.qos_0_span = len(expanded)
        return self._pop_matching(lambda delivery: delivery.published_topic in topic_names)

    def _pop_matching(self, matches: Callable[[Delivery], bool]) -> list[Delivery]:
        """Remove, release and return the matching deliveries, skipping runs."""
        kept: deque[Delivery | QueuedRun] = deque()
        removed: list[Delivery] = []
        for entry in self.queue:
            if isinstance(entry, Delivery) and matches(entry):
                removed.append(entry)
                if entry.qos == 0:
                    self.optional.queued_qos_0 -= 1
            else:
                kept.append(entry)
        if removed:
            self.queue = kept
        for delivery in removed:
            self._release(delivery)
        return removed

    def pop_pageable(self) -> list[Delivery | QueuedRun]:
        """Remove and return the last entries, as far as `backlog` rows can hold them. See `release_entry`."""
        removed: list[Delivery | QueuedRun] = []
        while self.queue:
            entry = self.queue[-1]
            if isinstance(entry, QueuedRun):
                is_whole = entry.stored_part is not None and entry.stored_part.stored_run.count == entry.count
                if not is_whole or PUBLISHER_SEPARATOR in entry.client_id:
                    break
                self._adjust_run_messages(1 - entry.count)
            elif entry.qos == 0:
                self.optional.queued_qos_0 -= 1
            removed.append(self.queue.pop())
        return removed[::-1]

    def revoke(self, delivery: Delivery) -> None:
        """Drop a delivery whose message could not be stored. If it was already sent, let it complete."""
        if delivery.state is not DeliveryState.QUEUED:
            return
        for distance, entry in enumerate(reversed(self.queue), 1):  # it is among the newest
            if entry is delivery:
                del self.queue[-distance]
                if delivery.qos == 0:
                    self.optional.queued_qos_0 -= 1
                self._drop(delivery, "store_failed")
                return

    def revoke_run(self, part: RunRecorder) -> None:
        """Drop a run that could not be stored, if it is still queued."""
        for distance, entry in enumerate(reversed(self.queue), 1):  # it is among the newest
            if isinstance(entry, QueuedRun) and entry.stored_part is part:
                del self.queue[-distance]
                self._adjust_run_messages(1 - entry.count)
                self._release_run(entry)
                for delivery in entry.deliveries():
                    self.context.dropped(self.client_id, delivery.message, "store_failed")
                return

    def _clear_queue(self) -> None:
        """Discard all queued messages without reporting them as dropped."""
        for entry in self.queue:
            self.release_entry(entry)
        self.queue = NO_DELIVERIES
        if self.optional is not EMPTY_SESSION_STATE:
            self.optional.extra_run_messages = 0
            self.optional.queued_qos_0 = 0
            self.optional.shared_filters = None
        if self.optional.disk_queue is not None and self.context.pager is not None:
            self.context.pager.discard(self)

    # ---- memory accounting

    def reserve_bytes(self, cost: int) -> None:
        """Add the cost of messages to this session and to the budget, even beyond their limits."""
        self.message_bytes += cost
        self.context.budget.used += cost

    def reserve_delivery(self, delivery: Delivery) -> None:
        """Add the cost of a delivery, even beyond the limits. The budget counts shared content once."""
        message = delivery.message
        size = message.size
        budget = self.context.budget
        cost = size + self.context.overhead
        self.message_bytes += cost
        budget.used += cost
        if size >= MIN_SHARED_BYTES:
            delivery.is_shared = True
            budget.used -= budget.share(message.payload, len(message.payload))
            if message.properties:
                budget.used -= budget.share(message.properties, size - len(message.payload))

    def _unshare(self, delivery: Delivery) -> None:
        """Count the delivery's content in full again."""
        budget = self.context.budget
        delivery.is_shared = False
        budget.used += budget.unshare(delivery.message.payload)
        if delivery.message.properties:
            budget.used += budget.unshare(delivery.message.properties)

    def _unshare_run(self, run: QueuedRun) -> None:
        if run.is_shared:
            run.is_shared = False
            self.context.budget.used += self.context.budget.unshare(run.packets)

    def _release_bytes(self, cost: int) -> None:
        self.message_bytes -= cost
        context = self.context
        context.budget.used -= cost
        if context.flow.congested:
            context.flow.drained(self, cost)

    def _release(self, delivery: Delivery) -> int:
        """Release a delivery's cost and delete its row. Return the journal batch of the deletion, or 0."""
        if delivery.is_shared:
            self._unshare(delivery)
        self._release_bytes(delivery.message.size + self.context.overhead)
        return 0 if delivery.record is None else delivery.record.delete_delivery(delivery)

    def release_entry(self, entry: Delivery | QueuedRun) -> None:
        """Release the cost and delete the row of an entry that has left the queue."""
        if isinstance(entry, QueuedRun):
            self._release_run(entry)
        else:
            self._release(entry)

    def _release_run(self, run: QueuedRun | SentRun) -> None:
        if isinstance(run, QueuedRun):
            self._unshare_run(run)
        self._release_bytes(run.cost)
        if run.stored_part is not None:
            run.stored_part.delete()

    def _drop(self, delivery: Delivery, reason: str) -> None:
        self._release(delivery)
        self.context.dropped(self.client_id, delivery.message, reason)
