"""Backlog: the unsent messages of a session, wherever they are.

The backlog is first in, first out. Its front is in memory, where each entry is a `Delivery` or a `QueuedRun`
of many messages. A stored session keeps only its *resident* messages there, and its backlog continues in a
`DiskQueue`. A removal takes effect in memory at once. The `Pager` applies it to the disk a page at a time.

A backlog can have hundreds of thousands of entries, so nothing that happens once per message may scan it.
A first reading can skip everything about runs: they give the same results as deliveries, only faster.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from broker.packet.enums import Version
from broker.packet.message import Message
from broker.session import queue_limits, room
from broker.session.context import NEVER
from broker.session.delivery import Delivery, DeliveryState
from broker.session.disk_queue import DiskQueue
from broker.session.inflight import NO_DELIVERIES
from broker.session.live_queue import LiveQueue
from broker.session.runs.memory import PUBLISHER_SEPARATOR, QueuedRun, RunRecorder, SentRun
from broker.session.window_growth import Lag, widen_window
from broker.store.budget import MAX_RESIDENT_BYTES

if TYPE_CHECKING:
    from broker.session.session import Session

# Looking for expired messages scans the whole queue, so a long queue is scanned less often.
EXPIRY_SCAN_PAUSE_SECONDS: Final = 0.01  # for each 1,000 queued messages


class Backlog:
    """A session has one only while it needs one. See `Session.ensure_backlog`."""

    __slots__ = (
        "_extra_run_messages", "_qos_0_span", "added_count", "disk", "entries", "expires_at",
        "lag", "live", "qos_0_count", "session", "shared_filters", "unawaited_place",
    )  # fmt: skip

    def __init__(self, session: Session) -> None:
        self.session = session
        self.entries: deque[Delivery | QueuedRun] = NO_DELIVERIES  # those in memory
        self.disk: DiskQueue | None = None  # for this package and for a cluster's pager only
        self.live: LiveQueue | None = None  # of the current connection; no total includes it
        self.added_count = 0  # all messages ever appended, which lets a caller mark a place in the order
        self.unawaited_place = 0  # `added_count` after the latest unawaited message, or 0
        self.qos_0_count = 0  # including those on disk; later QoS 0 messages must not overtake them
        self.shared_filters: set[str] | None = None  # the shared subscriptions that may have entries
        self.expires_at = NEVER  # the time of the next scan for expired messages
        self.lag: Lag | None = None  # of the current connection
        self._extra_run_messages = 0  # messages in `entries` minus the number of entries
        self._qos_0_span = 0  # all QoS 0 entries are within this many entries of the end

    @property
    def count(self) -> int:
        """The number of messages, including those in runs and on disk."""
        return len(self.entries) + self._extra_run_messages + (0 if self.disk is None else self.disk.count)

    @property
    def count_in_memory(self) -> int:
        return len(self.entries) + self._extra_run_messages

    @property
    def is_empty(self) -> bool:
        return not self.entries and self.disk is None

    @property
    def taken_count(self) -> int:
        """The place of the front, on the scale of `added_count`."""
        return self.added_count - self.count

    @property
    def has_unawaited(self) -> bool:
        return self.unawaited_place > max(0, self.taken_count)

    @property
    def has_live(self) -> bool:
        return self.live is not None and bool(self.live.entries)

    # ---- adding messages

    def append(self, delivery: Delivery, cost: int) -> bool:
        """Keep a delivery in memory or on disk, within the limits. Return False if it was dropped."""
        session = self.session
        context = session.context
        message = delivery.message
        if message.expires_at is not None and message.expires_at <= context.clock():
            context.dropped(session.client_id, message, "expired")
            return False
        full_reason = self._make_room(message, cost)
        place = room.place(session, delivery, cost, full_reason)
        if place == room.QUEUE:
            self.store_and_enqueue(delivery)
            if not message.qos:
                # Cached encodings must not stay in the queue. The router clears them only at QoS 1 and 2.
                # Copy after storing, so that all sessions share the message's row.
                delivery.message = message.bare()
        elif context.pager is not None and place in (room.DISK, room.SPILL):
            context.pager.append_delivery(session, delivery, is_postponed=place == room.SPILL)
        else:
            if full_reason:
                session.disconnect_slow = context.queue_full == "disconnect"
            context.dropped(session.client_id, message, place)
            return False
        self.added_count += 1
        return True

    def append_live(self, delivery: Delivery) -> None:
        """Keep a QoS 0 delivery until the client's socket takes it. See live_queue.py."""
        if self.live is None:
            self.live = LiveQueue(self.session.client_id, self.session.context)
        self.live.append(delivery, self.added_count)

    def end_live(self) -> None:
        if self.live is not None:
            self.live.drop_all()
            self.live = None

    def append_accepted(self, delivery: Delivery) -> None:
        """Keep a delivery to which the limits do not apply, because the session had already accepted it."""
        self.added_count += 1
        pager = self.session.context.pager
        if self.disk is not None and pager is not None:
            pager.append_delivery(self.session, delivery)
        else:
            self.store_and_enqueue(delivery)

    def append_run(self, run: QueuedRun, stored: Any, is_shared: bool) -> Any:
        """Keep a run that is within `Session.capacity`, and return its StoredRun or else *stored*.

        Pass *stored* if another recipient has already stored the packets. See `enqueue_run` for *is_shared*.
        """
        session = self.session
        pager = session.context.pager
        self.added_count += run.count
        if pager is not None and room.must_page(session, run.cost):
            return pager.append_run(session, run, stored)
        if session.state_recorder is not None:
            run.stored_part = session.state_recorder.add_run(run, stored)
            stored = run.stored_part.stored_run
        self.enqueue_run(run, is_shared)
        return stored

    def track_lag(self, added_count: int, counts_as_lag: bool) -> bool:
        """Call this after appending for a connected client. Return True if its window has grown."""
        session = self.session
        unsent_count = self.count + len(session.inflight.resend)
        if self.lag is None:
            self.lag = Lag(session, unsent_count)
        lag_count = self.lag.measure(unsent_count, added_count, counts_as_lag)
        return widen_window(session, added_count, lag_count, self.lag.useful_window(session))

    def store_and_enqueue(self, delivery: Delivery) -> None:
        """Reserve and store a delivery, and add it to the entries in memory."""
        session = self.session
        session.reserve_delivery(delivery)
        if session.state_recorder is not None:
            session.state_recorder.add_delivery(delivery)
        self.enqueue(delivery)

    def enqueue(self, delivery: Delivery) -> None:
        """Add a delivery that is already reserved and stored to the entries in memory."""
        if self.entries is NO_DELIVERIES:
            self.entries = deque()
        self.entries.append(delivery)
        if self.qos_0_count:
            self._qos_0_span += 1
        if delivery.qos == 0:
            if not self.qos_0_count:
                self._qos_0_span = 1
            self.qos_0_count += 1
        if delivery.shared_filter:
            if self.shared_filters is None:
                self.shared_filters = set()
            self.shared_filters.add(delivery.shared_filter)
        expires_at = delivery.message.expires_at
        if expires_at is not None and expires_at < self.expires_at:
            self._schedule_expiry_scan(expires_at)

    def enqueue_run(self, run: QueuedRun, is_shared: bool = False) -> None:
        """Reserve a run that is already stored, and add it to the entries in memory.

        Set *is_shared* if other sessions may hold the same `packets`.
        """
        budget = self.session.context.budget
        self.session.reserve_bytes(run.cost)
        if is_shared and run.is_worth_sharing:
            run.is_shared = True
            budget.used -= budget.share(run.packets, len(run.packets))
        if self.entries is NO_DELIVERIES:
            self.entries = deque()
        last = self.entries[-1] if self.entries else None
        if isinstance(last, QueuedRun) and last.extend(run):
            self._extra_run_messages += run.count
            return
        self.entries.append(run)
        self._extra_run_messages += run.count - 1
        if self.qos_0_count:
            self._qos_0_span += 1

    # ---- taking messages from the front

    def take(self) -> Delivery:
        """Remove and return the oldest of `entries`, expanding its run if it is in one."""
        entry = self.entries.popleft()
        if isinstance(entry, Delivery):
            if entry.qos == 0:
                self.qos_0_count -= 1
            return entry
        self.entries.extendleft(reversed(self._expand_run(entry)))
        return self.take()

    def _expand_run(self, run: QueuedRun) -> list[Delivery]:
        """Return the deliveries that the caller must put in the place of *run*."""
        self._unshare_run(run)
        self._extra_run_messages -= run.count - 1
        deliveries = list(run.deliveries())
        if run.stored_part is not None:
            run.stored_part.replace_with_deliveries(deliveries)
        return deliveries

    def start_run(self, version: Version) -> tuple[SentRun | None, int]:
        """Put the front of `entries`, which must not be empty, in flight as a run.

        Return the run, or None if the next message must be sent individually, and the journal batch that
        must be committed before sending, or 0.
        """
        session = self.session
        inflight = session.ensure_inflight()
        entry = self.entries[0]
        if not isinstance(entry, QueuedRun):
            overhead = session.context.overhead
            return inflight.start_queued_run(self.entries, version, overhead, session.unshare), 0
        if entry.stored_part is not None and not entry.stored_part.can_send_as_run:
            return None, 0
        if entry.packet_id:
            inflight.skip_to(entry.packet_id)
        limit = min(inflight.window - inflight.used_slots, inflight.count_free_ids())
        if limit < 1:
            return None, 0
        self._unshare_run(entry)
        if entry.count > limit:
            run = entry.split(limit)
            self._extra_run_messages -= limit
        else:
            run = entry
            self.entries.popleft()
            self._extra_run_messages -= entry.count - 1
        packet_id = inflight.next_packet_id()
        sent = run.to_sent_run(version is Version.MQTT_5, packet_id)
        inflight.add_qos1_run(sent)
        batch = 0 if run.stored_part is None else run.stored_part.mark_sent(packet_id)
        return sent, batch

    def split_run(self, index: int, count: int) -> QueuedRun:
        """Make the first *count* messages of the run at *index* an entry of their own, and return it."""
        run = self.entries[index]
        assert isinstance(run, QueuedRun)
        self._unshare_run(run)
        front = run.split(count)
        self.entries.insert(index, front)
        self._extra_run_messages -= 1
        if self.qos_0_count:
            self._qos_0_span += 1
        return front

    def refill(self) -> None:
        """Have more messages read from the disk, if memory has room for them."""
        pager = self.session.context.pager
        if self.disk is not None and pager is not None:
            pager.refill(self.session)

    def wake_pager(self) -> None:
        """Have the pager look at the messages on disk, if there are any."""
        pager = self.session.context.pager
        if self.disk is not None and pager is not None:
            pager.wake(self.session)

    # ---- removing messages

    def _remove(self, matches: Callable[[Delivery], bool]) -> list[Delivery]:
        """Remove, release and return the matching deliveries in memory, skipping runs."""
        kept: deque[Delivery | QueuedRun] = deque()
        removed: list[Delivery] = []
        for entry in self.entries:
            if isinstance(entry, Delivery) and matches(entry):
                removed.append(entry)
                if entry.qos == 0:
                    self.qos_0_count -= 1
            else:
                kept.append(entry)
        if removed:
            self.entries = kept
        for delivery in removed:
            self.session.release(delivery)
        return removed

    def _report(self, deliveries: list[Delivery], reason: str) -> None:
        for delivery in deliveries:
            self.session.context.dropped(self.session.client_id, delivery.message, reason)

    def drop_expired_if_due(self) -> bool:
        """Call `drop_expired` and return True, unless the next scan is not due yet."""
        if self.session.context.clock() < self.expires_at:
            return False
        self.drop_expired()
        return True

    def drop_expired(self) -> None:
        """Drop the expired messages, and schedule the next scan."""
        now = self.session.context.clock()
        expired = self._remove(lambda delivery: _deadline(delivery) <= now)
        earliest = min(map(_deadline, self.entries), default=NEVER)
        if self.disk is not None and self.disk.expires_at > now:
            earliest = min(earliest, self.disk.expires_at)
        else:
            self.wake_pager()
        pause = len(self.entries) // 1000 * EXPIRY_SCAN_PAUSE_SECONDS
        self._schedule_expiry_scan(max(earliest, now + pause))
        self._report(expired, "expired")

    def expect_expiry_on_disk(self, expires_at: float) -> None:
        """Make sure that a scan is due when a message on disk with this deadline has expired."""
        if self.disk is not None and expires_at < self.disk.expires_at:
            self.disk.expires_at = expires_at
            if expires_at < self.expires_at:
                self._schedule_expiry_scan(expires_at)

    def _schedule_expiry_scan(self, deadline: float) -> None:
        self.expires_at = deadline
        self.session.context.schedule_queue_expiry(self.session)

    def pop_shared(self, shared_filter: str = "") -> list[Delivery]:
        """Remove and return the deliveries in memory of one shared subscription, or by default of all."""
        queued_filters = self.shared_filters
        if not queued_filters or (shared_filter and shared_filter not in queued_filters):
            return []
        filters = {shared_filter} if shared_filter else set(queued_filters)
        queued_filters.difference_update(filters)
        return self._remove(lambda delivery: delivery.shared_filter in filters)

    def topic_names(self, topic_of: Callable[[Delivery], str]) -> set[str]:
        """Return the topics of the messages in memory."""
        topic_names = set() if self.live is None else {topic_of(each) for _, each in self.live.entries}
        for entry in self.entries:
            if isinstance(entry, Delivery):
                topic_names.add(topic_of(entry))
            else:
                topic_names.update(entry.topic_names())
        return topic_names

    def pop_topics(self, topic_names: set[str], topic_of: Callable[[Delivery], str]) -> list[Delivery]:
        """Remove and return the messages in memory on these topics, expanding the runs that have any."""
        expanded: deque[Delivery | QueuedRun] = deque()
        for entry in self.entries:
            if isinstance(entry, Delivery) or topic_names.isdisjoint(entry.topic_names()):
                expanded.append(entry)
            else:
                expanded.extend(self._expand_run(entry))
        self.entries = expanded
        self._qos_0_span = len(expanded)

        def matches(delivery: Delivery) -> bool:
            return topic_of(delivery) in topic_names

        return self._remove(matches) + ([] if self.live is None else self.live.pop_matching(matches))

    def recheck_later(self, recheck: int) -> None:
        """Have the permissions of the messages on disk checked as they are read. See `Recheck`."""
        if self.disk is not None:
            self.disk.recheck |= recheck

    def pop_pageable(self) -> list[Delivery | QueuedRun]:
        """Remove and return the last entries, as far as `backlog` rows can hold them. See `release_entry`."""
        removed: list[Delivery | QueuedRun] = []
        while self.entries:
            entry = self.entries[-1]
            if isinstance(entry, QueuedRun):
                is_whole = entry.stored_part is not None and entry.stored_part.stored_run.count == entry.count
                if not is_whole or PUBLISHER_SEPARATOR in entry.client_id:
                    break
                self._extra_run_messages -= entry.count - 1
            elif entry.qos == 0:
                self.qos_0_count -= 1
            removed.append(self.entries.pop())
        return removed[::-1]

    def revoke(self, delivery: Delivery) -> None:
        """Drop a delivery whose message could not be stored. If it was already sent, let it complete."""
        if delivery.state is not DeliveryState.QUEUED:
            return
        for distance, entry in enumerate(reversed(self.entries), 1):  # it is among the newest
            if entry is delivery:
                del self.entries[-distance]
                if delivery.qos == 0:
                    self.qos_0_count -= 1
                self.session.drop(delivery, "store_failed")
                return

    def revoke_run(self, part: RunRecorder) -> None:
        """Drop a run that could not be stored, if it is still queued."""
        for distance, entry in enumerate(reversed(self.entries), 1):  # it is among the newest
            if isinstance(entry, QueuedRun) and entry.stored_part is part:
                del self.entries[-distance]
                self._extra_run_messages -= entry.count - 1
                self.release_entry(entry)
                self._report(list(entry.deliveries()), "store_failed")
                return

    def clear(self) -> None:
        """Discard all messages without reporting them as dropped. Those on disk are deleted in steps."""
        self.end_live()
        for entry in self.entries:
            self.release_entry(entry)
        self.entries = NO_DELIVERIES
        self.qos_0_count = 0
        self.shared_filters = None
        self._extra_run_messages = 0
        pager = self.session.context.pager
        if self.disk is not None and pager is not None:
            pager.discard(self.session)

    def release_entry(self, entry: Delivery | QueuedRun) -> None:
        """Release the cost and delete the row of an entry that has left `entries`."""
        if isinstance(entry, QueuedRun):
            self._unshare_run(entry)
            self.session.release_run(entry)
        else:
            self.session.release(entry)

    def _unshare_run(self, run: QueuedRun) -> None:
        if run.is_shared:
            run.is_shared = False
            budget = self.session.context.budget
            budget.used += budget.unshare(run.packets)

    # ---- trimming a full backlog

    def _make_room(self, message: Message, cost: int) -> str:
        """Drop expired messages, then QoS 0, then apply the policy. Return why it is still full, or ""."""
        session = self.session
        limit_bytes = room.current_limit(session, message)
        if queue_limits.exceeds(session, limit_bytes, 1, cost):
            self.drop_expired_if_due()
            reason = queue_limits.drop_reason(session, limit_bytes)
            self.trim(limit_bytes, 1, cost, reason)
            is_full = queue_limits.exceeds(session, limit_bytes, 1, cost)
            if is_full and not self._trim_disk_later(limit_bytes, cost):
                return reason
        if self.qos_0_count and self.disk is None and not session.context.budget.has_room(cost):
            self._report(self._remove(lambda delivery: delivery.qos == 0), "memory")
        return ""

    def trim(self, limit_bytes: int, count: int = 0, cost: int = 0, reason: str = "") -> None:
        """Drop what the policy allows from memory, until *count* more messages of *cost* would fit."""
        session = self.session
        reason = reason or queue_limits.drop_reason(session, limit_bytes)
        qos_0_on_disk = 0 if self.disk is None else self.disk.qos_0_count
        while self.qos_0_count > qos_0_on_disk and queue_limits.exceeds(session, limit_bytes, count, cost):
            session.drop(self._take_oldest_qos_0(), reason)
        if self._drops_oldest(limit_bytes, cost) and not qos_0_on_disk:
            while self.entries and queue_limits.exceeds(session, limit_bytes, count, cost):
                session.drop(self.take(), reason)

    def _trim_disk_later(self, limit_bytes: int, cost: int) -> bool:
        """Have messages on disk dropped in place of a new one. Return False if none qualify."""
        disk = self.disk
        if disk is None:
            return False
        limit_bytes = min(limit_bytes, disk.trim_to_bytes)
        if self._drops_oldest(limit_bytes, cost):
            count = disk.count
            size = disk.cost
        else:
            count = disk.qos_0_count
            size = disk.qos_0_cost
        if queue_limits.exceeds(
            self.session, limit_bytes, 1 - count, cost - min(size, MAX_RESIDENT_BYTES + cost)
        ):
            return False
        disk.trim_to_bytes = limit_bytes
        self.wake_pager()
        return True

    def _drops_oldest(self, limit_bytes: int, cost: int) -> bool:
        context = self.session.context
        return context.queue_full == "drop_oldest" and cost - context.overhead <= limit_bytes

    def _take_oldest_qos_0(self) -> Delivery:
        """Remove and return the oldest QoS 0 delivery. The search resumes where the previous one ended."""
        entries = self.entries
        span = min(self._qos_0_span, len(entries))
        entries.rotate(span)  # brings the last `span` entries to the front
        while True:
            entry = entries.popleft()
            span -= 1
            if isinstance(entry, Delivery) and entry.qos == 0:
                entries.rotate(-span)
                self._qos_0_span = span
                self.qos_0_count -= 1
                return entry
            entries.append(entry)

    # ---- for the pager

    def count_on_disk(self, count: int, cost: int, qos: int) -> None:
        """Add messages to the totals of the disk queue. Negative numbers remove them."""
        disk = self.disk
        assert disk is not None
        disk.count += count
        disk.cost += cost
        if qos == 0:
            disk.qos_0_count += count
            disk.qos_0_cost += cost
            self.qos_0_count += count


def _deadline(entry: Delivery | QueuedRun) -> float:
    expires_at = entry.message.expires_at if isinstance(entry, Delivery) else None
    return NEVER if expires_at is None else expires_at
