"""Rebuilds sessions, retained messages and notes from the store at startup [MQTT5 4.1].

The backlogs on disk are not read. Each other table is read after the tables it refers to. Limits are not
applied, because everything in the store may have been acknowledged. A row that is invalid or refers to a
missing row, as after a salvage, is logged and deleted.
"""

from __future__ import annotations

import heapq
import logging
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from operator import itemgetter
from sys import intern
from typing import Any

from broker.errors import MqttError
from broker.packet.enums import Version
from broker.packet.message import Message, encode_retained_packet
from broker.session.context import NEVER
from broker.session.delivery import Delivery, DeliveryState, parse_identifiers
from broker.session.manager import SessionManager
from broker.session.numbering import is_long_lived
from broker.session.record import SessionRecord
from broker.session.runs.stored import RestoredRun, StoredRunPart
from broker.session.session import NEVER_EXPIRES_INTERVAL, Session
from broker.session.will import PendingWill, set_will, set_will_due
from broker.store.backlog_queries import RESTORED_CONTENTS
from broker.store.base import DurableStore, Row, Table
from broker.store.budget import SMALL_MESSAGE_BYTES
from broker.store.journal import Journal, MessageRecord
from broker.store.notes import NoteStore
from broker.store.retained import MemoryRetainedStore
from broker.store.rows import message_of
from broker.store.validation import find_row_problem
from broker.topic.subscription import Subscription

log = logging.getLogger("broker.store")

ROWS_PER_STEP = 1000

IS_PLAIN_TOPIC = re.compile(r'[ -"$-*,-~]+').fullmatch  # printable ASCII without wildcards


class Restore:
    """Reads a store into memory before any client connects. Exhaust `steps`, then call `finish`."""

    def __init__(
        self,
        store: DurableStore,
        journal: Journal,
        sessions: SessionManager,
        add_subscription: Callable[[Session, Subscription], object],
        retained: MemoryRetainedStore,
        notes: NoteStore,
        paged_ids: Collection[int] | None = None,
    ) -> None:
        """*paged_ids* is the result of `read_restored_contents`, or None if the store has no backlogs."""
        self._paged_ids = paged_ids
        self._store = store
        self._journal = journal
        self._sessions = sessions
        self._add_subscription = add_subscription
        self._retained = retained
        self._notes = notes
        # The objects read so far, by row ID.
        self._messages: dict[int, Message] = {}
        self._runs: dict[int, RestoredRun] = {}
        self._records: dict[int, SessionRecord] = {}
        self._outdated_records: list[SessionRecord] = []
        self._crashed_ids: set[int] = set()  # of the sessions that had a connection
        self.orphans: list[tuple[Table, int]] = []  # the skipped rows
        # Sessions whose disconnect was not processed before a crash. The caller must process it.
        self.connected: list[Session] = []

    def steps(self) -> Iterator[None]:
        """Read all rows, yielding regularly to let other tasks run. Requires the journal's clock offset."""
        readers = {
            Table.MESSAGE: self._read_message,
            Table.RUN: self._read_run,
            Table.SESSION: self._read_session,
            Table.SUBSCRIPTION: self._read_subscription,
            Table.DELIVERY: self._read_delivery,
            Table.PART: self._read_part,
            Table.HELD: self._read_held,
            Table.NOTE: self._read_note,
        }
        for count, (table, row_id, row) in enumerate(self._ordered_rows(readers)):
            self._read_row(table, row_id, row, readers[table])
            if count % ROWS_PER_STEP == 0:
                yield
        self._journal.mark_id_used(max(map(self._store.last_id, (Table.MESSAGE, Table.RETAINED))))
        for rows in self._store.read_retained():
            self._read_retained_messages(rows)
            yield
        if self._paged_ids is None:
            self._find_unreferenced_messages()

    def _read_row(self, table: Table, row_id: int, row: Row, read: Callable[[int, Row], None]) -> None:
        try:
            if problem := find_row_problem(table, row_id, row):
                raise ValueError(problem)
            self._journal.mark_id_used(row_id)
            read(row_id, row)
        except (KeyError, ValueError, TypeError, MqttError) as error:
            log.error("%s: skipped row %d of %s: %r", self._store.path, row_id, table.name, error)
            self.orphans.append((table, row_id))

    def finish(self) -> None:
        """Open the journal for changes, and delete skipped and unreferenced rows."""
        self._journal.ready = True
        for table, row_id in self.orphans:
            self._journal.delete(table, row_id)
        for record in self._outdated_records:
            record.save_session()
        paged_ids = self._paged_ids or ()
        for row_id, message in self._messages.items():
            if not message.record.references:
                self._journal.delete(Table.MESSAGE, row_id)
            elif row_id in paged_ids:
                self._journal.referenced[row_id] = message
        for row_id, run in self._runs.items():
            if not run.stored_run.references:
                self._journal.delete(Table.RUN, row_id)
            elif row_id in paged_ids:
                self._journal.referenced[row_id] = run.stored_run
        log.info(
            "%s: %d sessions, %d retained messages", self._store.path, len(self._records), len(self._retained)
        )

    def session_of(self, row_id: int) -> Session | None:
        """Return the persistent session that was read from this row, if there is one."""
        record = self._records.get(row_id)
        return record.session if record is not None and record.is_persistent else None

    def _ordered_rows(self, tables: Iterable[Table]) -> Iterator[tuple[Table, int, Row]]:
        """Yield rows table by table. Deliveries and parts share the queues, so they are merged by row ID."""
        for table in tables:
            if table is Table.DELIVERY:
                yield from heapq.merge(self._rows(table), self._rows(Table.PART), key=itemgetter(1))
            elif table is not Table.PART:
                yield from self._rows(table)

    def _rows(self, table: Table) -> Iterator[tuple[Table, int, Row]]:
        has_unread_rows = self._paged_ids is not None or table is Table.MESSAGE
        condition = RESTORED_CONTENTS.get(table, "1") if has_unread_rows else "1"
        for row_id, row in self._store.read(table, condition):
            yield table, row_id, row

    def _reference_message(self, row_id: int) -> Message:
        message = self._messages[row_id]
        message.record.references += 1
        return message

    def _read_message(self, row_id: int, row: Row) -> None:
        message = message_of(row, self._journal.clock_offset)
        message.record = MessageRecord(self._journal, row_id)
        self._messages[row_id] = message

    def _read_run(self, row_id: int, row: Row) -> None:
        self._runs[row_id] = RestoredRun(self._journal, row_id, row)

    def _read_session(self, row_id: int, row: Row) -> None:
        client_id, user_name, version, expiry_interval, is_persistent, was_connected = row.values[:6]
        expires_at, will_id, will_delay, will_due = row.values[6:]
        older = self._sessions.get(client_id)
        if older is not None:
            self._discard_duplicate(older)

        session = self._sessions.create(client_id)
        session.reserve_fixed_bytes(self._sessions.empty_session_bytes(client_id, user_name))
        session.user_name = user_name
        session.expiry_interval = expiry_interval
        session.version = Version(version)
        clock_offset = self._journal.clock_offset
        session.expires_at = NEVER if expires_at is None else expires_at - clock_offset
        if will_id in self._messages:
            set_will(session, PendingWill(self._reference_message(will_id), will_delay))
            set_will_due(session, NEVER if will_due is None else will_due - clock_offset)

        record = SessionRecord(session, self._journal, bool(is_persistent), row_id)
        if will_id is not None and session.will is None:
            log.error("%s: the will of client %.100r is missing", self._store.path, client_id)
            self._outdated_records.append(record)
        session.recorder = record
        session.state_recorder = record if is_persistent else None
        self._records[row_id] = record
        if was_connected:
            self._crashed_ids.add(row_id)

        lacks_expiry = expires_at is None and expiry_interval != NEVER_EXPIRES_INTERVAL
        lacks_will_deadline = will_id is not None and will_due is None
        if was_connected or lacks_expiry or lacks_will_deadline or not is_persistent:
            self.connected.append(session)
        self._sessions.schedule_deadlines(session)

    def _discard_duplicate(self, older: Session) -> None:
        """Discard the older of two sessions with one client ID. A salvage can find it in an unused page."""
        row_id = next(record.id for record in self._records.values() if record.session is older)
        log.error("%s: skipped an older duplicate of session %.100r", self._store.path, older.client_id)
        will = set_will(older, None)
        if will is not None:
            will.message.record.references -= 1
        older.clear()
        del self._records[row_id]
        self.orphans.append((Table.SESSION, row_id))
        self.connected = [session for session in self.connected if session is not older]

    def _read_subscription(self, row_id: int, row: Row) -> None:
        session_id, topic_filter, qos, no_local, as_published, handling, identifier, share_name = row.values
        record = self._records[session_id]
        session = record.session
        if topic_filter in session.subscriptions:
            raise ValueError(f"duplicate subscription to {topic_filter!r:.100}")
        identifiers = (identifier,) if identifier else ()
        share_name, _, requested_filter = share_name.partition("/")
        subscription = Subscription(
            topic_filter, qos, bool(no_local), bool(as_published), handling, identifiers, share_name
        ).as_requested(requested_filter)
        record.restore_subscription(row_id, topic_filter)
        session.state_recorder = None  # do not write the row again
        try:
            session.subscribe(subscription)
            self._add_subscription(session, subscription)
        finally:
            session.state_recorder = record

    def _read_delivery(self, row_id: int, row: Row) -> None:
        session_id, message_id, qos, retain, from_subscribe = row.values[:5]
        identifiers, shared_filter, packet_id, state = row.values[5:]
        subscription_ids, stored_topic = parse_identifiers(identifiers)
        record = self._records[session_id]
        session = record.session
        is_in_flight = state != DeliveryState.QUEUED
        if is_in_flight and not session.inflight.ids_are_free(packet_id):
            raise ValueError(f"duplicate delivery with packet ID {packet_id}")
        delivery = Delivery(
            self._reference_message(message_id),
            qos,
            bool(retain),
            subscription_ids,
            shared_filter,
            packet_id,
            DeliveryState(state),
            from_subscribe=bool(from_subscribe),
        )
        delivery.restore_topic(stored_topic)
        delivery.record = record
        delivery.row_id = row_id
        session.reserve_delivery(delivery)
        if is_in_flight:
            if qos == 1 and session_id in self._crashed_ids:
                delivery.may_be_unsent = is_long_lived(delivery.message)
            session.ensure_inflight().restore(delivery)
        else:
            session.ensure_backlog().enqueue(delivery)

    def _read_part(self, row_id: int, row: Row) -> None:
        session_id, run_id, first_index, count, packet_id = row.values
        record = self._records[session_id]
        session = record.session
        restored = self._runs[run_id]
        stored_run = restored.stored_run
        if first_index + count > stored_run.count:
            raise ValueError(f"{count} messages from index {first_index} exceed a run of {stored_run.count}")
        if packet_id and not session.inflight.ids_are_free(packet_id, count):
            raise ValueError(f"duplicate delivery among packet IDs {packet_id}..{packet_id + count - 1}")
        self._journal.mark_id_used(row_id + count - 1)
        run = restored.to_queued_run(first_index, count, session.context.overhead)
        run.stored_part = StoredRunPart(record, stored_run, row_id, first_index, count, packet_id, batch=0)
        is_whole = count == stored_run.count
        if packet_id:
            session.restore_sent_run(run, restored.messages if is_whole else None)
        else:
            session.ensure_backlog().enqueue_run(run, is_shared=is_whole)

    def _read_held(self, row_id: int, row: Row) -> None:
        session_id, packet_id, message_id = row.values
        record = self._records[session_id]
        session = record.session
        if packet_id in session.inflight.held:
            raise ValueError(f"duplicate QoS 2 message with packet ID {packet_id}")
        if message_id not in self._messages:
            raise ValueError(f"the QoS 2 message with packet ID {packet_id} is missing")
        record.restore_held(row_id, packet_id)
        session.add_held(packet_id, self._reference_message(message_id))

    def _read_retained_messages(self, rows: list[Any]) -> None:
        """Read rows of `read_retained`. Each message takes the form that it had before the restart."""
        retained = self._retained
        paged_ids = self._paged_ids or ()
        for row_id, message_id, is_plain, payload, properties, *values in rows:
            topic_name = values[0]
            is_shared = message_id in self._messages or message_id in paged_ids
            if (
                is_plain
                and not is_shared
                and IS_PLAIN_TOPIC(topic_name)
                and not retained.has_topic(topic_name)
            ):
                topic = len(topic_name).to_bytes(2, "big") + topic_name.encode()
                packet = encode_retained_packet(topic, payload)
                retained.restore(row_id, (packet, topic_name, intern(values[3])), message_id)
                continue
            is_missing = payload is None and topic_name is None
            if message_id not in self._messages and not is_missing:
                content = Row(tuple(values), (payload, properties))
                self._read_row(Table.MESSAGE, message_id, content, self._read_message)
            self._read_row(Table.RETAINED, row_id, Row((message_id,)), self._read_retained)

    def _read_retained(self, row_id: int, row: Row) -> None:
        message_id = row.values[0]
        message = self._messages[message_id]
        if self._retained.has_topic(message.topic_name):
            raise ValueError(f"duplicate retained message on {message.topic_name!r:.100}")
        if (
            message.record.references
            or message_id in (self._paged_ids or ())
            or message.size > SMALL_MESSAGE_BYTES
        ):
            self._retained.restore(row_id, self._reference_message(message_id).bare(), message)
            return
        del self._messages[message_id]
        message.client_id = intern(message.client_id)
        message.record.id = (
            0  # the row belongs to the topic, so a session that needs the message writes its own
        )
        self._retained.restore(row_id, message, message_id)

    def _find_unreferenced_messages(self) -> None:
        """Add the messages that nothing refers to, as after a salvage, to `orphans`. Requires no backlogs."""
        assert self._retained.rows is not None
        own_ids = [each for each in self._retained.rows.contents.values() if isinstance(each, int)]
        if self._store.count(Table.MESSAGE) == len(own_ids) + len(self._messages):
            return
        skipped_ids = (row_id for table, row_id in self.orphans if table is Table.MESSAGE)
        known = {*own_ids, *self._messages, *skipped_ids}
        for row_id, _ in self._store.read(Table.MESSAGE):
            if row_id not in known:
                self.orphans.append((Table.MESSAGE, row_id))

    def _read_note(self, row_id: int, row: Row) -> None:
        self._notes.restore(row_id, row.values[0], row.blobs[0])
