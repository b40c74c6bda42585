"""Collects the changes of one session between two saves."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Any, NamedTuple, Protocol

from broker.cluster.entries import position_of
from broker.cluster.quota import Quota
from broker.cluster.rewind import LatestRewind, new_held_id
from broker.cluster.sessions.format import (
    FIRST_QUEUED_KEY,
    POSITION_KEY_PREFIX,
    PROGRESS,
    RECHECK_KEY,
    RULES_KEY,
    Change,
    Head,
    Kind,
    encode_change,
    encode_delivery,
    encode_message,
    encode_subscription,
)
from broker.cluster.sessions.pages import MAX_TAIL_BYTES
from broker.cluster.sessions.payloads import MIN_PAYLOAD_BYTES, Payloads
from broker.core.grants import has_own_rules
from broker.core.source import Sender
from broker.hook.base import ClientInfo
from broker.mqtt.state import MqttState
from broker.packet.message import Message
from broker.session.context import NEVER
from broker.session.delivery import Delivery
from broker.session.runs.memory import QueuedRun, RunRecorder
from broker.session.session import Session
from broker.session.will import PendingWill
from broker.topic.subscription import Subscription

MAX_PAGE_SERIES = 32  # each owner adds at most one
DELIVERY_OVERHEAD_BYTES = 128  # in a record, including a reference to a payload


class NewDelivery(NamedTuple):
    number: int
    delivery: Delivery
    message: Message
    payload: bytes  # empty if it is stored apart


def routed_shared_subscriptions(core: MqttState, session: Session) -> list[Subscription]:
    """Return the session's shared subscriptions, except for the groups of queues, which have cursors."""
    shared = (each for each in session.subscriptions.values() if each.share_name)
    return [each for each in shared if core.subscriptions.is_routed(session, each)]


class Saver(Protocol):
    """Writes records. See `RecordWriter`."""

    dirty: set[Recorder]  # to be compared with their records at the next checkpoint
    payloads: Payloads
    quota: Quota
    rewind: LatestRewind

    @property
    def core(self) -> MqttState: ...

    def save_now(self, recorder: Recorder) -> int: ...

    async def wait_saved(self, recorder: Recorder) -> None: ...


class Recorder:
    """This node's ownership of one ClientID. Implements SessionRecorder and DeliveryRecorder.

    Changes that a replay of the message log can make up for wait for the next checkpoint. All others are
    saved at once. Of a session that is not kept, only the will and the shared messages are stored.

    While NATS has no room for the new deliveries, saves leave them out. The head is then marked as `loading`,
    so that the next owner takes them from the log.
    """

    __slots__ = (
        "_attempt_sequence",
        "_changes",
        "_deliveries",
        "_is_spill_changed",
        "_last_delivery",
        "_saved_attempt_at",
        "_saver",
        "_source_bytes",
        "arrived_at",
        "encode_source",
        "head",
        "held_ids",
        "id",
        "is_contested",
        "is_persistent",
        "lost_at",
        "needs_flush",
        "needs_rewrite",
        "prerequisites",
        "recheck",
        "rules",
        "sequence",
        "session",
        "token",
        "unsaved_bytes",
        "unstored_payloads",
        "will",
    )  # fmt: skip

    is_committed = True
    supports_runs = False

    def __init__(self, saver: Saver, head: Head, token: int) -> None:
        self._saver = saver
        self.head = head
        self.token = token  # the stream sequence of the claim
        self.arrived_at = 0.0  # on this node, by its clock
        self.sequence = token  # of the latest write
        self.id = token
        self.session: Session | None = None
        self.is_persistent = False
        self.rules = b""  # of the latest login, if it had any
        self.recheck = b""  # the checks that the messages are owed
        self.is_contested = False  # another node has asked for the session, and may take it at any moment
        self.will: PendingWill | None = None  # outlasts `session.will` until it has been published
        # If that will's client was connected to a node that is lost, the log position that the node reached.
        self.lost_at = head.seen if head.connected else None
        self.held_ids: dict[int, str] = {}  # by packet ID
        self.encode_source: Callable[[], bytes] | None = None
        self.needs_rewrite = False  # the next save replaces all items
        self.needs_flush = False  # a message has left for the log, and must be there before the next save
        self.prerequisites: list[asyncio.Future[None]] = []  # of the next save
        self.unstored_payloads: dict[str, bytes] | None = None  # by digest, for the save under way
        self.unsaved_bytes = 0  # about the room that the new deliveries need
        self._last_delivery = head.last_delivery
        self._source_bytes = 0
        self._saved_attempt_at = head.attempt_at
        self._attempt_sequence = token  # of the first write with that time
        self._is_spill_changed = False
        # The unsaved changes. None deletes an item.
        self._deliveries: dict[int, Delivery | None] = {}
        self._changes: dict[tuple[Kind, str], Subscription | Message | None] = {}

    def attach(self, session: Session) -> None:
        """Record *session* from now on."""
        if session is not self.session:
            self.session = session
            self.encode_source = None
            self.rules = b""
            self.recheck = b""
            self.needs_rewrite = True
        self.is_persistent = session.expiry_interval > 0
        session.recorder = self
        if self.is_persistent:
            session.state_recorder = self

    @property
    def has_ended(self) -> bool:
        """True if nothing is left to store."""
        return self.will is None and self._saver.core.sessions.get(self.head.client_id) is None

    @property
    def is_group_member(self) -> bool:
        session = self.session
        return session is not None and bool(routed_shared_subscriptions(self._saver.core, session))

    @property
    def has_changes(self) -> bool:
        return bool(self._deliveries or self._changes or self.head.loading or self._is_spill_changed)

    def _change(self, kind: Kind, key: str, value: Subscription | Message | None) -> None:
        self._changes.pop((kind, key), None)
        self._changes[kind, key] = value
        if isinstance(value, Message):
            self._saver.quota.count(value.size)
        self._saver.save_now(self)

    async def confirm(self) -> None:
        """Save the session. If another node has claimed it, it is discarded here."""
        self._saver.save_now(self)
        await self._saver.wait_saved(self)

    async def save_attempt(self, started_at: float) -> None:
        """Like `confirm`, but also make the record refuse all earlier connection attempts."""
        self.head.attempt_at = started_at
        if self.session is not None:
            self.session.attempt_at = started_at
        await self.confirm()

    def note_saved(self, sequence: int) -> None:
        """Record that `head` has been written with this stream sequence."""
        self.sequence = sequence
        if self.head.attempt_at != self._saved_attempt_at:
            self._saved_attempt_at = self.head.attempt_at
            self._attempt_sequence = sequence

    def has_connected_since(self, sequence: int) -> bool:
        """Return True if the record at *sequence* did not yet show the session's latest connection."""
        is_unsaved = self.session is not None and self.session.attempt_at != self._saved_attempt_at
        return is_unsaved or sequence < self._attempt_sequence

    # ---- room in NATS

    def _count_unsaved(self, size: int) -> None:
        """Add to `unsaved_bytes`. *size* may be negative."""
        size = max(size, -self.unsaved_bytes)
        self.unsaved_bytes += size
        self._saver.quota.unsaved_bytes = max(0, self._saver.quota.unsaved_bytes + size)

    def _stored_size(self, message: Message) -> int:
        """Return about the room that a new delivery of *message* needs."""
        size = message.size + DELIVERY_OVERHEAD_BYTES
        payloads = self._saver.payloads
        payload = message.payload
        references = len(self.head.payloads) + len(self._deliveries)
        if payload is payloads.latest_counted and payloads.may_refer(payload, references):
            return size - len(payload)
        return size

    def _must_postpone(self) -> bool:
        """Return True if NATS has no room for the new deliveries, and a replay could make up for them."""
        if self.unsaved_bytes <= self._saver.quota.writable_bytes or self.is_group_member:
            return False
        new = (each for each in self._deliveries.values() if each and each.row_id > self.head.last_delivery)
        return not any(each.from_subscribe or (each.qos == 2 and each.packet_id) for each in new)

    @property
    def waits_for_room(self) -> bool:
        """True if a save would only leave the new deliveries out again."""
        if not self.head.loading or self._changes or self.unsaved_bytes <= self._saver.quota.writable_bytes:
            return False
        return all(number > self.head.last_delivery for number in self._deliveries)

    def backlog_limit(self, is_connected: bool, message: Message | None) -> int:
        """Return the largest backlog for which NATS has room, or to which *message* may be added."""
        size = 0 if message is None else self._stored_size(message)
        return self._saver.quota.backlog_limit(is_connected, size)

    # ---- the session and its subscriptions

    def save_session(self) -> None:
        session = self.session
        assert session is not None
        core = self._saver.core
        permissions = core.access.permissions
        will = session.will
        if will is not self.will:
            self.will = will
            self.lost_at = None
            self.head.will_id = "" if will is None else secrets.token_hex(12)
            self._change(Kind.WILL, "", None if will is None else will.message)
            if permissions is not None:
                permissions.restored_wills.pop(session.client_id, None)
        info = session.optional.will_client_info
        if will is None or permissions is None:
            self.head.will_allowed = None
            self.head.will_has_login_rules = False
        elif isinstance(info, ClientInfo) and not info.restored:
            source = Sender("will", session.client_id, info)
            self.head.will_allowed = core.admission.may_publish(source, will.message.topic_name)
            self.head.will_has_login_rules = has_own_rules(info)
        self._saver.save_now(self)

    def save_rules(self, rules: bytes) -> None:
        if rules != self.rules:
            self.rules = rules
            self._saver.quota.count(len(rules))
            self._change(Kind.SOURCE, RULES_KEY, None)

    def save_recheck(self, recheck: bytes) -> None:
        if recheck != self.recheck:
            self.recheck = recheck
            self._change(Kind.SOURCE, RECHECK_KEY, None)

    def save_subscription(self, subscription: Subscription) -> None:
        if self.is_persistent or subscription.share_name:
            self._change(Kind.SUBSCRIPTION, subscription.topic_filter, subscription)

    def delete_subscription(self, topic_filter: str) -> None:
        self._change(Kind.SUBSCRIPTION, topic_filter, None)

    def save_source(self, encode: Callable[[], bytes] | None) -> None:
        if encode is not None or self.encode_source is not None:
            self.encode_source = encode
            self._changes[Kind.SOURCE, ""] = None
            self._saver.dirty.add(self)

    # ---- outgoing messages

    def add_delivery(self, delivery: Delivery) -> None:
        if self.is_persistent or delivery.shared_filter:
            self._last_delivery += 1
            delivery.record = self
            delivery.row_id = self._last_delivery
            self._count_unsaved(self._stored_size(delivery.message))
            if len(delivery.message.payload) >= MIN_PAYLOAD_BYTES:
                self._saver.payloads.latest_counted = delivery.message.payload
            self._deliveries[delivery.row_id] = delivery
            self._saver.dirty.add(self)
            if delivery.from_subscribe:  # a replay would not find it
                self._saver.save_now(self)

    def note_spill(self, size: int) -> None:
        """Note that the session's spill has been read, or has grown by *size* bytes."""
        self._is_spill_changed = True
        self._count_unsaved(size)
        self._saver.dirty.add(self)

    def add_sent_delivery(self, delivery: Delivery) -> int:
        self.add_delivery(delivery)
        return 0 if delivery.record is None else self.update_delivery(delivery)

    def update_delivery(self, delivery: Delivery) -> int:
        self._deliveries[delivery.row_id] = delivery
        self._saver.dirty.add(self)
        if delivery.qos == 2:
            delivery.batch = self._saver.save_now(self)
        return delivery.batch

    def uncommitted_batch(self, delivery: Delivery) -> int:
        return delivery.batch if delivery.batch > self._saver.core.journal.committed_batch else 0

    def delete_delivery(self, delivery: Delivery) -> int:
        delivery.record = None
        if delivery.shared_filter:  # it may be on its way to another member
            self.needs_flush = True
        if delivery.row_id > self.head.last_delivery:
            self._deliveries.pop(delivery.row_id, None)
            size = delivery.message.size + DELIVERY_OVERHEAD_BYTES
            self._count_unsaved(-size if self._deliveries or self._is_spill_changed else -self.unsaved_bytes)
            return 0
        self._deliveries[delivery.row_id] = None
        self._saver.dirty.add(self)
        if not delivery.qos:  # it must neither be repeated after a crash nor overtaken while it waits
            batch = self._saver.save_now(self)
            if client := self._saver.core.clients.get(self.head.client_id):
                client.output.cork(batch)
        return 0

    def revoke_delivery(self, delivery: Delivery) -> None:
        raise AssertionError("a cluster routes only messages that are already stored")

    def add_run(self, run: QueuedRun, stored: Any, packet_id: int = 0) -> RunRecorder:
        raise AssertionError("a cluster stores no runs; check supports_runs first")

    # ---- incoming QoS 2 messages

    def add_held(self, packet_id: int, message: Message) -> None:
        if self.is_persistent:
            unique_id = self.held_ids[packet_id] = new_held_id(self._saver.rewind.id)
            self._change(Kind.HELD, f"{packet_id} {unique_id}", message)

    def delete_held(self, packet_id: int, message: Message) -> None:
        unique_id = self.held_ids.pop(packet_id, None)
        if unique_id is not None:
            self.needs_flush = True
            self._change(Kind.HELD, f"{packet_id} {unique_id}", None)

    # ---- saving

    def update_head(self, applied: int, checkpoint: int) -> tuple[Iterator[Change], int]:
        """Make `head` describe the session as it is now, at position *applied* in the message log.

        Return the encoded changes, which the caller must add to the record, and about the room they need.
        *checkpoint* is the position that the node has published.
        """
        head = self.head
        session = self.session
        size = self.unsaved_bytes
        postpones = not (session is None or self.needs_rewrite or self.has_ended) and self._must_postpone()
        if postpones:
            head.seen = head.seen if head.loading else max(head.seen, checkpoint)
            size = 0
        else:
            head.seen = applied
            self._is_spill_changed = False
            self._count_unsaved(-size)
        head.loading = postpones
        if session is None or self.needs_rewrite or (not postpones and self._should_compact(session)):
            if session is not None and head.pages:  # the old pages are deleted afterwards
                size = session.message_bytes
            self.needs_rewrite = False
            head.pages = {}
            head.paged_bytes = 0
            head.payloads = {}
            head.tail = b""
            head.last_delivery = 0
            if session is not None:
                self._mark_all_changed(session)
        if session is None or self.has_ended:
            head.version = 0
            head.connected = False
            head.has_rules = False
            head.payloads = {}
            self.needs_rewrite = True
            return iter(()), 0
        core = self._saver.core
        clock_offset = core.store_time.now() - core.clock()
        changes = self._take_changes(clock_offset, postpones)
        if not postpones:
            head.last_delivery = self._last_delivery
        head.user_name = session.user_name
        head.version = int(session.version)
        head.connected = session.connected
        head.attempt_at = session.attempt_at
        head.has_rules = bool(self.rules)
        head.expiry_interval = session.expiry_interval if self.is_persistent else 0
        head.expires_at = None if session.expires_at == NEVER else session.expires_at + clock_offset
        head.will_delay = 0 if self.will is None else self.will.delay
        # A will that has left the session is being published, so it is due at once on another node.
        will_due = session.will_due + clock_offset if session.will is self.will else 0.0
        head.will_due = None if will_due == NEVER else will_due
        return changes, size

    def begin_tail(self, max_bytes: int) -> bytes:
        """Return what the session needs most if a page is lost: its queue's start and its subscriptions."""
        session = self.session
        if session is None or not self.is_persistent or self.needs_rewrite:
            return b""
        tail = b""
        if session.queue and isinstance(first := session.queue[0], Delivery) and first.record is self:
            tail = encode_change(Kind.SOURCE, FIRST_QUEUED_KEY, b"%d" % first.row_id)
        for topic_filter, subscription in session.subscriptions.items():
            change = encode_change(Kind.SUBSCRIPTION, topic_filter, encode_subscription(subscription))
            if len(tail) + len(change) > max_bytes:
                break
            if (Kind.SUBSCRIPTION, topic_filter) not in self._changes:  # those belong to the next save
                tail += change
        return tail

    def _should_compact(self, session: Session) -> bool:
        """Return True if most of the record is outdated, and NATS has room for a copy of the rest."""
        head = self.head
        quota = self._saver.quota
        room = quota.writable_bytes - quota.unsaved_bytes
        if head.pages and session.message_bytes > max(MAX_TAIL_BYTES, room):
            return False
        live_bytes = session.message_bytes + session.fixed_bytes + self._source_bytes + len(self.rules)
        return head.paged_bytes + len(head.tail) > 2 * live_bytes or len(head.pages) > MAX_PAGE_SERIES

    def _mark_all_changed(self, session: Session) -> None:
        self._deliveries = {
            each.row_id: each
            for each in chain(session.inflight.entries.values(), session.queue)
            if isinstance(each, Delivery) and each.record is self
        }
        self._changes = {}
        for topic_filter, subscription in session.subscriptions.items():
            if self.is_persistent or subscription.share_name:
                self._changes[Kind.SUBSCRIPTION, topic_filter] = subscription
        for packet_id, unique_id in self.held_ids.items():
            self._changes[Kind.HELD, f"{packet_id} {unique_id}"] = session.inflight.held[packet_id]
        if self.rules:
            self._changes[Kind.SOURCE, RULES_KEY] = None
        if self.recheck:
            self._changes[Kind.SOURCE, RECHECK_KEY] = None
        if self.will is not None:
            self._changes[Kind.WILL, ""] = self.will.message
        if self.encode_source is not None:
            self._changes[Kind.SOURCE, ""] = None

    def _refer_to_payload(self, key: str, payload: bytes) -> bool:
        """Return True if the payload of this delivery will be stored apart from the session."""
        digest = self._saver.payloads.digest_for(payload, self.head)
        if not digest:
            return False
        self.head.payloads[key] = digest
        if self.unstored_payloads is None:
            self.unstored_payloads = {}
        self.unstored_payloads[digest] = payload
        return True

    def _take_changes(self, clock_offset: float, postpones: bool) -> Iterator[Change]:
        """Return the changes so far. New deliveries are encoded only as the result is read."""
        changes: list[Change | NewDelivery] = []
        for (kind, key), item in self._changes.items():
            value = b""
            if isinstance(item, Subscription):
                value = encode_subscription(item)
            elif item is not None:
                value = encode_message(item, clock_offset, has_payload=False)
                changes.append((encode_change(kind, key, value, len(item.payload)), item.payload))
                continue
            elif kind is Kind.SOURCE and key == RULES_KEY:
                value = self.rules
            elif kind is Kind.SOURCE and key == RECHECK_KEY:
                value = self.recheck
            elif kind is Kind.SOURCE and self.encode_source is not None:
                value = self.encode_source()
                self._source_bytes = len(value)
            changes.append((encode_change(kind, key, value),))
        deliveries, self._deliveries = self._deliveries, {}
        for number, delivery in deliveries.items():
            key = str(number)
            if postpones and number > self.head.last_delivery:
                self._deliveries[number] = delivery
                continue
            if delivery is None:
                self.head.payloads.pop(key, None)
                changes.append((encode_change(Kind.DELIVERY, key, b""),))
                continue
            if number > self.head.last_delivery:
                message = delivery.message
                payload = b"" if self._refer_to_payload(key, message.payload) else message.payload
                changes.append(NewDelivery(number, delivery, message, payload))
            if delivery.packet_id:
                progress = PROGRESS.pack(delivery.packet_id, delivery.state)
                changes.append((encode_change(Kind.PROGRESS, key, progress),))
        self._changes = {}
        return _encode_lazily(changes, clock_offset, self._saver.core.hooks.on_publish_deliver.is_handled)


def _encode_lazily(
    changes: list[Change | NewDelivery], clock_offset: float, has_delivery_hook: bool
) -> Iterator[Change]:
    for change in changes:
        if isinstance(change, NewDelivery):
            number, delivery, message, payload = change
            value = encode_delivery(delivery, message, clock_offset, has_delivery_hook=has_delivery_hook)
            yield encode_change(Kind.DELIVERY, str(number), value, len(payload)), payload
            if delivery.shared_filter and (position := position_of(message)):
                yield (encode_change(Kind.SOURCE, f"{POSITION_KEY_PREFIX}{number}", b"%d" % position),)
        else:
            yield change
