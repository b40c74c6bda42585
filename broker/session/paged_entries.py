"""Converts the entries of a session's queue to `backlog` rows, and those rows back to entries.

A row refers to a `message` or a `run` row, which all sessions share. When an entry returns to memory, its
`backlog` row is replaced by a `delivery` or `part` row in the same commit.
"""

from __future__ import annotations

import logging
from typing import Final

from broker.errors import MqttError
from broker.packet.enums import Version
from broker.packet.message import Message
from broker.session.context import SessionContext
from broker.session.delivery import Delivery
from broker.session.record import SessionRecord
from broker.session.runs.memory import QueuedRun
from broker.session.runs.merging import RunMerger
from broker.session.runs.stored import StoredRun
from broker.session.session import Session
from broker.store.backlog_queries import BacklogRow, Page
from broker.store.base import Table
from broker.store.journal import Journal, MessageRecord
from broker.store.rows import message_of
from broker.store.validation import check_backlog_options, check_message_types, measure_run

log = logging.getLogger("broker.store")

BACKLOG: Final = Table.BACKLOG
MAX_MERGED_COST: Final = 4096  # cheaper rows are merged into runs, which are much faster to send
INVALID_ROW_ERRORS: Final = (LookupError, TypeError, ValueError, MqttError)


def delivery_values(session_row_id: int, delivery: Delivery, cost: int) -> tuple[object, ...]:
    """Return the columns of the `backlog` row for a delivery whose message is stored."""
    message = delivery.message
    record = message.record
    return (
        session_row_id,
        record.id,
        0,
        cost,
        delivery.qos,
        int(delivery.retain),
        int(delivery.from_subscribe),
        ",".join(map(str, delivery.subscription_ids)),
        delivery.shared_filter,
        delivery.stored_topic,
        encode_mark(message.mark),
        None if message.expires_at is None else message.expires_at + record.journal.clock_offset,
    )


def encode_mark(mark: object) -> str:
    """Return the stored form of a tuple of integers, such as the message log's mark, or "" for any other."""
    if type(mark) is tuple and all(type(number) is int for number in mark):
        return ",".join(map(str, mark))
    return ""


class EntryLoader:
    """Builds messages from the rows of a page, and deletes the rows that are done with."""

    def __init__(self, journal: Journal, context: SessionContext) -> None:
        self._journal = journal
        self._context = context
        self.first_own_id = 0  # earlier rows were written by another process, so their marks mean nothing
        # What a row cannot store, by its ID: other marks, and the originals of shared messages.
        self._unstorable: dict[int, tuple[object, Message | None]] = {}

    def keep_unstorable(self, row_id: int, delivery: Delivery) -> None:
        """Keep in memory what the row of *delivery* cannot store, if there is any such thing."""
        message = delivery.message
        original = message.original if delivery.shared_filter else None
        if original is not None or (message.mark is not None and not encode_mark(message.mark)):
            self._unstorable[row_id] = (message.mark, original)
            self._context.budget.reserve(self._unstorable_cost(original))

    def forget_unstorable(self, row_id: int) -> None:
        kept = self._unstorable.pop(row_id, None)
        if kept is not None:
            self._context.budget.release(self._unstorable_cost(kept[1]))

    def _unstorable_cost(self, original: Message | None) -> int:
        return self._context.overhead + (0 if original is None else original.size)

    def delete_row(self, row: BacklogRow) -> None:
        """Delete a row, and its content unless something else refers to that."""
        self._journal.delete(BACKLOG, row.id)
        if self._unstorable:
            self.forget_unstorable(row.id)
        if type(row.content) is int and row.content not in self._journal.referenced:
            self._journal.delete(Table.RUN if row.run_length else Table.MESSAGE, row.content)

    def report_invalid(self, row: BacklogRow, error: Exception) -> None:
        assert self._journal.store is not None
        log.error("%s: skipped row %d of BACKLOG: %r", self._journal.store.path, row.id, error)

    def load_delivery(self, row: BacklogRow, page: Page) -> Delivery:
        """Return the delivery of a row that refers to a message. Raise one of INVALID_ROW_ERRORS."""
        check_backlog_options(row.qos, row.identifiers, row.share)
        message: Message | None = self._journal.referenced.get(row.content)
        if message is None:
            content = page.contents[row.content]
            check_message_types(content)
            message = message_of(content, self._journal.clock_offset)
            if row.mark and row.id >= self.first_own_id:
                message.mark = tuple(map(int, row.mark.split(",")))
            if row.id in self._unstorable:
                message.mark, message.original = self._unstorable[row.id]
        identifiers = tuple(map(int, row.identifiers.split(","))) if row.identifiers else ()
        delivery = Delivery(
            message, row.qos, bool(row.retain), identifiers, row.share, from_subscribe=bool(row.requested)
        )
        delivery.restore_topic(row.topic_name)
        return delivery

    def _load_run(self, row: BacklogRow, page: Page) -> QueuedRun:
        """Return the run of a row that refers to one. Raise one of INVALID_ROW_ERRORS."""
        overhead = self._context.overhead
        content = page.contents[row.content]
        count, client_id, is_v5, packet_size, packet_id_offset = content.values
        # Validating the packets costs as much as sending them, so it is done only after a restart.
        cost = row.cost if row.id >= self.first_own_id else measure_run(content) + count * overhead
        stored: StoredRun | None = self._journal.referenced.get(row.content)
        packets = content.blobs[0] if stored is None else stored.packets
        return QueuedRun(
            packets, count, bool(is_v5), client_id, cost, overhead, packet_size, packet_id_offset
        )

    def enqueue_page(self, session: Session, rows: list[BacklogRow], page: Page) -> None:
        """Append the messages of *rows* to the session's queue in memory, and replace their rows."""
        recorder = session.state_recorder
        may_merge = recorder is None or recorder.supports_runs
        merger = RunMerger(session.version is Version.MQTT_5, self._context.overhead)
        for row in rows:
            try:
                entry = self._load_run(row, page) if row.run_length else self.load_delivery(row, page)
            except INVALID_ROW_ERRORS as error:
                self.report_invalid(row, error)
                session.context.dropped(session.client_id, None, "store_failed")
                self.delete_row(row)
                continue
            is_merged = may_merge and row.cost <= MAX_MERGED_COST and len(rows) > 1 and merger.add(entry)
            if merger.count and (merger.is_full or not is_merged):
                self._enqueue_run(session, merger.take(), 0)
            if not is_merged and isinstance(entry, QueuedRun):
                self._enqueue_run(session, entry, row.content)
            elif not is_merged and isinstance(entry, Delivery):
                self._enqueue_delivery(session, entry, row.content)
            self.delete_row(row)
        if merger.count:
            self._enqueue_run(session, merger.take(), 0)

    def hold_content(self, message: Message, row_id: int) -> None:
        """Refer to a message that was read from the store, without writing it again."""
        if message.record is None:
            message.record = MessageRecord(self._journal, row_id)
        message.record.references += 1
        self._journal.referenced[message.record.id] = message

    def _enqueue_delivery(self, session: Session, delivery: Delivery, row_id: int) -> None:
        session.reserve_delivery(delivery)
        if session.state_recorder is not None:
            self.hold_content(delivery.message, row_id)
            session.state_recorder.add_delivery(delivery)
            self._journal.remove_reference(delivery.message)
            delivery.batch = 0  # its publisher has been acknowledged
        session.ensure_backlog().enqueue(delivery)

    def _enqueue_run(self, session: Session, run: QueuedRun, row_id: int) -> None:
        """*row_id* is that of the stored run, or 0 if the run is new."""
        recorder = session.state_recorder
        if isinstance(recorder, SessionRecord):
            stored = self._journal.referenced.get(row_id)
            if row_id and stored is None:
                stored = self._journal.referenced[row_id] = StoredRun(self._journal, run, row_id)
            run.stored_part = recorder.add_acknowledged_run(run, stored)
        session.ensure_backlog().enqueue_run(run, is_shared=row_id > 0)
