"""Joins the small rows of an offline session's backlog, so that draining it does not cost a row per message.

Messages that are published one at a time must be committed one at a time. Once they are, they are collected
here, and a later commit replaces their rows with one run. Collecting changes nothing in the store, so a
collection can be forgotten at any time.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final

from broker.packet.enums import Version
from broker.packet.message import numbered_packets
from broker.packet.raw import convert_publishes
from broker.session.delivery import Delivery
from broker.session.runs.memory import (
    MAX_RUN_BYTES,
    MAX_RUN_MESSAGES,
    PUBLISHER_SEPARATOR,
    QueuedRun,
    publishers_of,
)
from broker.session.runs.stored import StoredRun, run_values
from broker.store.base import Row, Table
from broker.store.journal import Journal

if TYPE_CHECKING:
    from broker.session.disk_queue import DiskQueue
    from broker.session.session import Session

MAX_COLLECTIONS: Final = 128  # the least recently used one is forgotten
FULL_COLLECTION_COST: Final = 64 << 10
MIN_ROOM_BYTES: Final = 8 << 20  # joining writes before it deletes, so it needs room on the disk


class RunMerger:
    """Joins small runs and plain QoS 1 messages, from any publishers, into one run."""

    def __init__(self, is_v5: bool, overhead: int) -> None:
        self._is_v5 = is_v5
        self._overhead = overhead
        self._packets: list[bytes] = []
        self._publishers: list[str] = []  # one for each message
        self.cost = 0
        self.count = 0

    @property
    def is_full(self) -> bool:
        return self.count >= MAX_RUN_MESSAGES or self.cost >= MAX_RUN_BYTES

    def add(self, entry: Delivery | QueuedRun) -> bool:
        """Append the entry's messages. Return False if a run cannot represent them."""
        if isinstance(entry, QueuedRun):
            packets = entry.packets
            if entry.is_v5 != self._is_v5:
                packets = convert_publishes(packets, entry.is_v5, 1, self._is_v5, 1)
            self._publishers += islice(publishers_of(entry.client_id), entry.count)
            self.cost += entry.cost
        else:
            message = entry.message
            is_plain = message.qos == 1 and not (message.retain or message.properties)
            if not (entry.can_join_run and is_plain) or message.mark is not None or message.original:
                return False
            packets = numbered_packets([message], Version.MQTT_5 if self._is_v5 else Version.MQTT_3_1_1, 1)
            self._publishers.append(message.client_id)
            self.cost += message.size + self._overhead
        self._packets.append(packets)
        self.count = len(self._publishers)
        return True

    def take(self) -> QueuedRun:
        """Return the run, and begin another."""
        publishers = self._publishers
        has_one_publisher = publishers.count(publishers[0]) == self.count
        client_id = publishers[0] if has_one_publisher else PUBLISHER_SEPARATOR.join(publishers)
        run = QueuedRun(
            b"".join(self._packets), self.count, self._is_v5, client_id, self.cost, self._overhead
        )
        self._packets = []
        self._publishers = []
        self.cost = 0
        self.count = 0
        return run


class Compactor:
    """The collected messages of all sessions."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._collections: dict[Session, tuple[RunMerger, list[tuple[Table, int]]]] = {}

    def forget(self, session: Session) -> None:
        """Call this before the session's rows are read, or when one that was not collected follows them."""
        self._collections.pop(session, None)

    def collect(
        self, session: Session, disk_queue: DiskQueue, entry: Delivery | QueuedRun, content_id: int
    ) -> None:
        """Add the committed entry whose row is `disk_queue.last_id`. The next ID must be reserved."""
        collection = self._collections.pop(session, None)
        if collection is None:
            collection = (RunMerger(session.version is Version.MQTT_5, session.context.overhead), [])
        merger, rows = collection
        if not merger.add(entry):
            return
        rows.append((Table.BACKLOG, disk_queue.last_id))
        rows.append((Table.MESSAGE if isinstance(entry, Delivery) else Table.RUN, content_id))
        if merger.cost < FULL_COLLECTION_COST:
            self._collections[session] = collection
            if len(self._collections) > MAX_COLLECTIONS:
                self.forget(next(iter(self._collections)))
        elif session.context.shortage.room(on_disk=True) >= MIN_ROOM_BYTES:
            self._replace_rows(disk_queue, merger.take(), rows)

    def _replace_rows(self, disk_queue: DiskQueue, run: QueuedRun, rows: list[tuple[Table, int]]) -> None:
        journal = self._journal
        for table, row_id in rows:
            journal.delete(table, row_id)
        disk_queue.last_id += 1
        disk_queue.compaction_batch = journal.open_batch
        values = run_values(disk_queue.session_row_id, StoredRun(journal, run), run.cost)
        journal.put(Table.BACKLOG, disk_queue.last_id, Row, values, new=True)
