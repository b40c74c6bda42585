"""The newest messages of each disk queue, from the creation of their rows until they leave memory.

An entry stays until its row is committed, so that a failed write can still revoke it. A session that has
nearly caught up keeps its entries longer, and takes them without a read.

While the disk cannot take an entry, its row is postponed; see store/postponed.py.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from broker.packet.message import Message
from broker.session import queue_limits
from broker.session.context import SessionContext
from broker.session.delivery import Delivery
from broker.session.disk_queue import DiskQueue
from broker.session.inflight import NO_DELIVERIES
from broker.session.paged_entries import BACKLOG, MAX_MERGED_COST, EntryLoader, delivery_values
from broker.session.record import SessionRecord
from broker.session.runs.memory import QueuedRun
from broker.session.runs.merging import Compactor
from broker.session.runs.stored import StoredRun, StoredRunPart, run_values
from broker.session.session import Session
from broker.store.base import Row
from broker.store.journal import Journal, MessageRecord
from broker.store.rows import new_row

NO_BATCH: Final = 1 << 62  # the batch of a postponed entry, which is therefore never committed


class RecentEntry:
    """A delivery or a run that has a `backlog` row and is still in memory."""

    __slots__ = (
        "batch", "content", "cost", "count", "entry", "is_first_holder", "message", "owner", "qos", "row_id",
        "session", "successor", "was_connected",
    )  # fmt: skip

    def __init__(
        self,
        owner: RecentEntries,
        session: Session,
        entry: Delivery | QueuedRun,
        content: Message | StoredRun,
    ) -> None:
        self.owner = owner
        self.session = session
        # These two are None once the entry has left `DiskQueue.recent`.
        self.entry: Delivery | QueuedRun | None = entry
        self.content: Message | StoredRun | None = content
        self.successor: Delivery | StoredRunPart | None = None  # if it became resident before the commit
        self.is_first_holder = False
        self.was_connected = session.connected
        self.row_id = 0
        self.batch = NO_BATCH
        self.message: Message | None = None  # see `Journal.revoke`
        if isinstance(entry, Delivery):
            self.message = entry.message
            self.qos = entry.qos
            self.count = 1
            self.cost = entry.message.size + session.context.overhead
        else:
            self.qos = 1
            self.count = entry.count
            self.cost = entry.cost

    @property
    def data(self) -> bytes:
        """The bytes that the entry keeps in memory."""
        content = self.content
        assert content is not None
        return content.packets if isinstance(content, StoredRun) else content.payload

    def to_row(self) -> Row:
        disk_queue = disk_queue_of(self.session)
        assert disk_queue is not None
        if isinstance(self.entry, Delivery):
            values = delivery_values(disk_queue.session_row_id, self.entry, self.cost)
        else:
            assert isinstance(self.content, StoredRun)
            values = run_values(disk_queue.session_row_id, self.content, self.cost)
        return new_row(Row, (values, ()))

    def revoke(self) -> None:
        """Cancel the unsent messages after a failed write."""
        if self.successor is not None:
            self.successor.revoke()
        elif self.entry is not None:
            self.owner.revoke(self)


class PostponedEntries:
    """A session's recent entries that have no rows yet, oldest first. Implements `postponed.Holder`."""

    __slots__ = ("_owner", "entries")

    def __init__(self, owner: RecentEntries) -> None:
        self._owner = owner
        self.entries: deque[RecentEntry] = deque()

    def write_next(self) -> bool:
        return self._owner.write_postponed(self.entries[0])


class RecentEntries:
    """Writes the `backlog` rows of all sessions, and accounts for their entries in memory."""

    def __init__(
        self, journal: Journal, context: SessionContext, loader: EntryLoader, wake: Callable[[Session], None]
    ) -> None:
        self._journal = journal
        self._context = context
        self._loader = loader
        self._wake = wake
        self.compactor = Compactor(journal)
        self.uncommitted: set[Session] = set()  # those with entries that wait for a commit

    def append_delivery(self, session: Session, delivery: Delivery, is_postponed: bool) -> None:
        journal = self._journal
        message = delivery.message
        journal.identify(message)
        if not message.qos:  # the router clears cached encodings only at QoS 1 and 2
            message = message.bare()
            delivery.message = message
        delivery.batch = 0 if journal.delivery_gate_batch else journal.open_batch  # as in `add_delivery`
        recent = RecentEntry(self, session, delivery, message)
        disk_queue = self._append(recent)
        if message.mark is not None or message.original is not None:
            self._loader.keep_unstorable(recent.row_id, delivery)
        if not is_postponed:
            self._write(recent)
            return
        if disk_queue.postponed is None:
            disk_queue.postponed = PostponedEntries(self)
        disk_queue.postponed.entries.append(recent)
        self._count_postponed(disk_queue, recent, 1)

    def append_run(self, session: Session, run: QueuedRun, stored: StoredRun | None) -> StoredRun:
        if stored is None:
            stored = StoredRun(self._journal, run)
        recent = RecentEntry(self, session, run, stored)
        self._append(recent)
        self._write(recent)
        stored.paged.append(recent)
        return stored

    def _append(self, recent: RecentEntry) -> DiskQueue:
        journal = self._journal
        session = recent.session
        recent.row_id = journal.new_id(2)  # the second is for the compactor
        disk_queue = disk_queue_of(session)
        if disk_queue is None:
            assert isinstance(session.state_recorder, SessionRecord)
            disk_queue = DiskQueue(session.state_recorder.id, recent.row_id - 1)
            session.ensure_backlog().disk = disk_queue
        if disk_queue.recent is NO_DELIVERIES:
            disk_queue.recent = deque()
        disk_queue.recent.append(recent)
        session.ensure_backlog().count_on_disk(recent.count, recent.cost, recent.qos)
        data = recent.data
        budget = self._context.budget
        budget.used += self._context.overhead + len(data) - budget.share(data, len(data))
        return disk_queue

    def _write(self, recent: RecentEntry) -> None:
        journal = self._journal
        content = recent.content
        assert content is not None
        if isinstance(content, StoredRun):
            content.references += 1
            journal.referenced[content.id] = content
        else:
            journal.referenced.setdefault(journal.add_reference(content), content)
        recent.is_first_holder = _record_of(content).references == 1
        recent.batch = journal.open_batch
        journal.put(BACKLOG, recent.row_id, RecentEntry.to_row, recent, new=True)
        self.uncommitted.add(recent.session)

    def write_postponed(self, recent: RecentEntry) -> bool:
        """Write the oldest postponed entry of a session. Return False if the disk cannot take it yet."""
        message = recent.message
        assert message is not None and isinstance(recent.entry, Delivery)
        journal = self._journal
        # A forgotten session must not fill the volume at a stop, or the next start would refuse its topics.
        may_use_headroom = journal.is_stopping and recent.was_connected and journal.has_room(message.size)
        if journal.failure is not None:
            return False
        if not (may_use_headroom or queue_limits.fits_disk(recent.session, message)):
            return False
        self._end_postponement(recent)
        recent.entry.batch = 0  # its publisher has been acknowledged
        self._write(recent)
        return True

    def discard_postponed(self, disk_queue: DiskQueue) -> None:
        """Remove the oldest postponed entry."""
        recent = disk_queue.postponed.entries[0]
        disk_queue.recent.remove(recent)  # it is among the oldest
        recent.session.ensure_backlog().count_on_disk(-1, -recent.cost, recent.qos)
        self._release(recent, keep_row=False)

    def _end_postponement(self, recent: RecentEntry) -> None:
        disk_queue = disk_queue_of(recent.session)
        assert disk_queue is not None
        disk_queue.postponed.entries.popleft()
        self._count_postponed(disk_queue, recent, -1)
        if not disk_queue.postponed.entries:
            disk_queue.postponed = None

    def _count_postponed(self, disk_queue: DiskQueue, recent: RecentEntry, sign: int) -> None:
        """Add or remove a postponed entry. It may stay for long, so its topic and properties count too."""
        size = recent.cost - self._context.overhead
        disk_queue.postponed_cost += sign * recent.cost
        self._context.budget.used += sign * (size - len(recent.data) + self._context.overhead)
        self._journal.postponed.adjust(disk_queue.postponed, sign, sign * size)

    def release_committed(self, session: Session, disk_queue: DiskQueue, may_compact: bool) -> None:
        """Free the entries whose rows are committed. From now on they must be read from the store."""
        entries = disk_queue.recent
        committed_batch = self._journal.committed_batch
        while entries and entries[0].batch <= committed_batch:
            recent: RecentEntry = entries.popleft()
            entry = recent.entry
            assert entry is not None and recent.content is not None
            disk_queue.last_id = recent.row_id
            if recent.message is not None and recent.message.expires_at is not None:
                session.ensure_backlog().expect_expiry_on_disk(recent.message.expires_at)
            record = _record_of(recent.content)
            self._release(recent, keep_row=True)
            is_only_holder = recent.is_first_holder and not record.references
            if may_compact and is_only_holder and recent.cost <= MAX_MERGED_COST:
                self.compactor.collect(session, disk_queue, entry, record.id)
            else:
                self.compactor.forget(session)
        if not entries:
            disk_queue.recent = NO_DELIVERIES
        elif entries[0].batch != NO_BATCH:
            self.uncommitted.add(session)

    def make_resident(self, session: Session, disk_queue: DiskQueue) -> None:
        """Append the oldest entry to the queue in memory. No older message may be on disk."""
        self.compactor.forget(session)
        recent: RecentEntry = disk_queue.recent.popleft()
        entry = recent.entry
        recorder = session.state_recorder
        session.ensure_backlog().count_on_disk(-recent.count, -recent.cost, recent.qos)
        disk_queue.read_to_id = recent.row_id
        disk_queue.last_id = recent.row_id
        if isinstance(entry, Delivery):
            session.reserve_delivery(entry)
            if isinstance(recorder, SessionRecord):
                batch = entry.batch
                recorder.add_delivery(entry, is_postponed=recent.batch == NO_BATCH)
                entry.batch = batch
            recent.successor = entry
            session.ensure_backlog().enqueue(entry)
        elif entry is not None:
            if isinstance(recorder, SessionRecord) and isinstance(recent.content, StoredRun):
                part = recorder.add_acknowledged_run(entry, recent.content)
                entry.stored_part = part
                if recent.batch > self._journal.committed_batch:
                    part.batch = recent.batch
                    recent.successor = part
            session.ensure_backlog().enqueue_run(entry, is_shared=True)
        self._release(recent, keep_row=False)

    def revoke(self, recent: RecentEntry) -> None:
        """Drop an entry whose content could not be stored."""
        session = recent.session
        disk_queue = disk_queue_of(session)
        entry = recent.entry
        assert disk_queue is not None and entry is not None
        for distance, other in enumerate(reversed(disk_queue.recent), 1):  # it is among the newest
            if other is recent:
                del disk_queue.recent[-distance]
                break
        session.ensure_backlog().count_on_disk(-recent.count, -recent.cost, recent.qos)
        self._release(recent, keep_row=False)
        self._context.flow.drained(session, recent.cost)
        for delivery in [entry] if isinstance(entry, Delivery) else entry.deliveries():
            self._context.dropped(session.client_id, delivery.message, "store_failed")
        self._wake(session)

    def _release(self, recent: RecentEntry, keep_row: bool) -> None:
        data = recent.data
        budget = self._context.budget
        budget.used -= self._context.overhead + len(data) - budget.unshare(data)
        if not keep_row:
            self._loader.forget_unstorable(recent.row_id)
        if recent.batch == NO_BATCH:
            self._end_postponement(recent)
        else:
            self._release_rows(recent, keep_row)
        recent.entry = None
        recent.content = None

    def _release_rows(self, recent: RecentEntry, keep_row: bool) -> None:
        if not keep_row:
            self._journal.delete(BACKLOG, recent.row_id)
        if isinstance(recent.content, StoredRun):
            recent.content.remove_reference(keep_row)
        elif recent.content is not None:
            self._journal.remove_reference(recent.content, keep_row)


def disk_queue_of(session: Session) -> DiskQueue | None:
    return None if session.backlog is None else session.backlog.disk


def _record_of(content: Message | StoredRun) -> MessageRecord | StoredRun:
    """Return the object with the row ID and the reference count."""
    record: MessageRecord | StoredRun = content if isinstance(content, StoredRun) else content.record
    return record
