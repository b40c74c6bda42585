"""Joins the small rows of an offline session's backlog, so that draining it does not cost a row per message.

Messages that are published one at a time must be committed one at a time. Once they are, they are collected
here, and a later commit replaces their rows with one run. Collecting changes nothing in the store, so a
collection can be forgotten at any time.
"""

from __future__ import annotations

from typing import Final

from broker.packet.enums import Version
from broker.session.delivery import Delivery
from broker.session.disk_queue import DiskQueue
from broker.session.paged_entries import BACKLOG, RunMerger, run_values
from broker.session.record import StoredRun
from broker.session.runs import QueuedRun
from broker.session.session import Session
from broker.store.base import Row, Table
from broker.store.journal import Journal

MAX_COLLECTIONS: Final = 128  # the least recently used one is forgotten
FULL_COLLECTION_COST: Final = 64 << 10
MIN_ROOM_BYTES: Final = 8 << 20  # joining writes before it deletes, so it needs room on the disk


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
        rows.append((BACKLOG, disk_queue.last_id))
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
        journal.put(BACKLOG, disk_queue.last_id, Row, values, new=True)
