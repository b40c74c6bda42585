"""Stores the packet IDs of queued QoS 1 messages ahead, so that one commit covers many small windows.

A stored message is sent only once its packet ID is on disk, because a repeat after a crash must have the same
ID and DUP [MQTT5 4.4]. Whenever a journal batch closes, each session that is draining its backlog therefore
*numbers* the messages that it will send next.

A numbered message stays in the backlog, where every limit and removal applies to it as usual. Only its row
says that it is in flight. The numbers are cancelled when the connection ends. After a crash the row is all
that remains, so the message counts as sent.

The numbered entries are always the front of the backlog. Their IDs ascend within the free range that follows
`Inflight.last_packet_id`, so nothing else may take an ID from the session meanwhile.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

from broker.packet.message import Message
from broker.session.backlog import Backlog
from broker.session.delivery import Delivery
from broker.session.record import SessionRecord
from broker.session.runs.memory import QueuedRun
from broker.session.runs.stored import StoredRunPart
from broker.session.session import Session
from broker.store.journal import ALL_CHANGES, Journal

MAX_AHEAD: Final = 1000  # messages of one session
AHEAD_PER_SENT: Final = 50  # for each recently sent message, so a slow client gets few
MAX_ROWS_PER_BATCH: Final = 4096  # for all sessions, because the event loop waits meanwhile
MIN_EXPIRY_INTERVAL_SECONDS: Final = 300


def is_long_lived(message: Message) -> bool:
    """Return True unless the message is likely to expire during a crash and the return of its subscriber."""
    interval: int = message.properties.get("message_expiry_interval", 0)
    return message.expires_at is None or interval >= MIN_EXPIRY_INTERVAL_SECONDS


class Numbering:
    """Numbers the backlogs of all sessions in a store. Implements SessionNumbering."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._sent_counts: dict[Session, int] = {}  # halved at each batch
        journal.before_closing = self._number_backlogs

    def record_sent(self, session: Session, count: int) -> None:
        """Record that *count* messages have left the backlog, and that others still wait."""
        total = self._sent_counts.get(session, 0) + count
        self._sent_counts[session] = total
        if total >= MAX_AHEAD // 4:  # the disk can write the next numbers while the client uses up these
            self._journal.close_soon()

    def cancel(self, session: Session) -> None:
        """Store the session's numbered messages as queued again."""
        self._sent_counts.pop(session, None)
        for entry in session.queue:
            if _is_unnumbered(entry):
                break
            _store_number(entry, 0, 0)

    def _number_backlogs(self) -> None:
        free_rows = MAX_ROWS_PER_BATCH if self._journal.failure is None else 0
        for session, sent_count in self._sent_counts.items():
            if free_rows > 0 and session.backlog is not None and _may_number(session):
                count = min(MAX_AHEAD, AHEAD_PER_SENT * sent_count)
                free_rows -= self._number_backlog(session, session.backlog, count)
        # A session that has waited for this batch, or for its next page, is still draining.
        self._sent_counts = {session: count // 2 for session, count in self._sent_counts.items() if count > 1}

    def _number_backlog(self, session: Session, backlog: Backlog, count: int) -> int:
        """Make sure that up to *count* messages are numbered. Return how many rows have changed."""
        inflight = session.inflight
        count = min(count, inflight.count_free_ids())
        end_id = inflight.next_packet_id() + count
        entries = backlog.entries
        start = bisect_left(entries, True, hi=min(len(entries), MAX_AHEAD), key=_is_unnumbered)
        packet_id = _id_after(entries[start - 1]) if start else inflight.next_packet_id()
        index = start
        while index < len(entries) and packet_id < end_id:
            entry = entries[index]
            if isinstance(entry, QueuedRun) and entry.count > end_id - packet_id:
                if entry.is_shared and session.context.budget.holder_count(entry.packets) > 1:
                    break  # splitting would give each session a copy, so it waits until it fits or is next
                entry = backlog.split_run(index, end_id - packet_id)
            if not self._number_entry(entry, packet_id):
                break
            packet_id = _id_after(entry)
            index += 1
        return index - start

    def _number_entry(self, entry: Delivery | QueuedRun, packet_id: int) -> bool:
        """Return False if the entry has to wait for its turn."""
        if isinstance(entry, Delivery):
            if entry.qos != 1 or not isinstance(entry.record, SessionRecord):
                return False
            if not is_long_lived(entry.message):
                return False
            first_batch = entry.batch
        elif isinstance(entry.stored_part, StoredRunPart):
            first_batch = entry.stored_part.batch
        else:
            return False
        journal = self._journal
        # A message that is new in this batch is never on disk without its ID, so it need not wait.
        is_new = first_batch == journal.open_batch
        _store_number(entry, packet_id, 0 if is_new else journal.open_batch)
        if not is_new:
            self._require_commit(entry)
        return True

    def _require_commit(self, entry: Delivery | QueuedRun) -> None:
        """Make the open batch as durable as the entry's topics demand."""
        journal = self._journal
        if isinstance(entry, Delivery):
            journal.require_commit(ALL_CHANGES, entry.message.topic_name)
        elif journal.fsync_policy.varies_by_topic:
            for topic_name in entry.topic_names():
                journal.require_commit(ALL_CHANGES, topic_name)
        else:
            journal.require_commit(ALL_CHANGES)


def _may_number(session: Session) -> bool:
    if session.optional.source is not None or session.optional.owed_feeds is not None:
        return False  # jobs and owed retained messages take packet IDs out of turn
    if session.context.queue_full == "drop_oldest":
        return False  # after a crash, the oldest messages could no longer be dropped
    return session.connected and session.inflight.ack_count > 0 and session.inflight.window < MAX_AHEAD


def _is_unnumbered(entry: Delivery | QueuedRun) -> bool:
    return not entry.packet_id


def _id_after(entry: Delivery | QueuedRun) -> int:
    return entry.packet_id + (1 if isinstance(entry, Delivery) else entry.count)


def _store_number(entry: Delivery | QueuedRun, packet_id: int, batch: int) -> None:
    """Change the entry's row. The entry may be sent once *batch* is committed."""
    if isinstance(entry, Delivery):
        assert isinstance(entry.record, SessionRecord)
        entry.record.number_delivery(entry, packet_id, batch)
    else:
        assert isinstance(entry.stored_part, StoredRunPart)
        entry.stored_part.number(packet_id, batch)
