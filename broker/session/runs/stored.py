"""A run is stored once, as a `StoredRun`. Each recipient refers to a range of it with a `StoredRunPart`."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Any

from broker.packet.message import Message
from broker.packet.raw import measure_publish
from broker.session.delivery import QUEUED, Delivery
from broker.session.runs.memory import PUBLISHER_SEPARATOR, QueuedRun, decode_publishes, publishers_of
from broker.store.base import Row, Table
from broker.store.journal import ALL_CHANGES, Journal
from broker.store.rows import new_row

if TYPE_CHECKING:
    from broker.session.record import SessionRecord


class StoredRun:
    """The row with the packets of a QoS 1 run, shared by all its recipients."""

    __slots__ = (
        "client_id", "count", "id", "is_v5", "journal", "packet_id_offset", "packet_size", "packets",
        "paged", "parts", "references",
    )  # fmt: skip

    def __init__(self, journal: Journal, run: QueuedRun, row_id: int = 0) -> None:
        """*run* must not have been split. Pass *row_id* for a run that was read from the store."""
        self.journal = journal
        self.packets = run.packets
        self.count = run.count
        self.client_id = run.client_id
        self.is_v5 = run.is_v5
        self.packet_size = run.packet_size
        self.packet_id_offset = run.packet_id_offset
        self.references = 0
        self.parts: list[StoredRunPart] = []  # each recipient's original part, for `revoke`
        self.paged: list[Any] = []  # likewise, the RecentEntry of each recipient whose queue is on disk
        self.id = row_id or journal.new_id()
        if not row_id:
            journal.put(Table.RUN, self.id, run_row, self, new=True)
            journal.disk.unwritten_bytes += len(run.packets)

    def revoke(self) -> list[Message]:
        """Cancel the unsent deliveries after a failed write. Return all messages of the run."""
        for part in (*self.parts, *self.paged):
            part.revoke()
        return self.decode()

    def decode(self) -> list[Message]:
        packets = decode_publishes(self.packets, self.is_v5)
        return [Message(packet.topic_name, packet.payload, 1, client_id=self.client_id) for packet in packets]

    def remove_reference(self, keep_row: bool = False) -> None:
        """Record that a part was deleted. The rest is as in `Journal.remove_reference`."""
        self.references -= 1
        if self.references == 0:
            if self.journal.referenced:
                self.journal.referenced.pop(self.id, None)
            if not keep_row:
                self.journal.delete(Table.RUN, self.id)


class StoredRunPart:
    """The row that assigns *count* messages of a StoredRun to one session. Implements RunRecorder.

    A part reserves one row ID per message, so it keeps its place in the order when it is split or expanded.
    """

    __slots__ = (
        "_numbering_batch", "_successors", "batch", "count", "first_index", "packet_id", "record", "row_id",
        "stored_run",
    )  # fmt: skip

    def __init__(
        self,
        record: SessionRecord,
        stored_run: StoredRun,
        row_id: int,
        first_index: int,
        count: int,
        packet_id: int,
        batch: int,
    ) -> None:
        self.record = record
        self.stored_run = stored_run
        self.row_id = row_id
        self.first_index = first_index  # of the first message within the run
        self.count = count
        self.packet_id = packet_id  # of the first message, or 0 until it is numbered or sent
        self._numbering_batch = 0  # which a numbered part waits for
        self.batch = batch  # the batch that stores the messages, or 0 if they were restored
        # Parts and deliveries made from this part before the commit. `revoke` must reach them too.
        self._successors: list[StoredRunPart | Delivery] = []
        stored_run.references += 1

    @property
    def can_send_as_run(self) -> bool:
        """False if the run was restored under an fsync policy that does not support runs."""
        return self.record.supports_runs

    def save(self, new: bool = False) -> None:
        self.record.journal.put(Table.PART, self.row_id, part_row, self, new=new)

    def split(self, count: int) -> StoredRunPart:
        """Keep the first *count* messages, and return a new queued part with the rest."""
        rest = StoredRunPart(
            self.record,
            self.stored_run,
            self.row_id + count,
            self.first_index + count,
            self.count - count,
            packet_id=self.packet_id + count if self.packet_id else 0,
            batch=self.batch,
        )
        rest._numbering_batch = self._numbering_batch
        rest.save(new=True)
        if self.batch > self.record.journal.committed_batch:
            self._successors.append(rest)
        self.count = count
        self.save()
        return rest

    def number(self, packet_id: int, batch: int) -> None:
        """Like `SessionRecord.number_delivery`, for consecutive packet IDs."""
        self.packet_id = packet_id
        self._numbering_batch = batch
        self.save()

    def mark_sent(self, packet_id: int) -> int:
        """Store the first packet ID. Return the batch to wait for; see `SessionRecord.update_delivery`."""
        if packet_id == self.packet_id:
            return self.record.awaited_batch(self._numbering_batch)
        journal = self.record.journal
        self.packet_id = packet_id
        self.save()
        if self.batch == journal.open_batch or journal.failure is not None:
            return 0
        journal.close_soon()
        return journal.require_commit(ALL_CHANGES)

    def mark_acknowledged(self, count: int) -> None:
        """Remove the first *count* messages."""
        if count == self.count:
            self.delete()
            stored_run = self.stored_run
            if not stored_run.references and not any(part._successors for part in stored_run.parts):
                stored_run.parts.clear()  # nothing is left to revoke, and this ends a reference cycle
            return
        self.first_index += count
        self.packet_id += count
        self.count -= count
        self.save()

    def delete(self) -> None:
        self.record.journal.delete(Table.PART, self.row_id)
        self.stored_run.remove_reference()

    def replace_with_deliveries(self, deliveries: list[Delivery]) -> None:
        """Replace this row with one row per delivery, at the same place in the session's order."""
        journal = self.record.journal
        batch = self.batch if self.batch == journal.open_batch else 0
        if self.batch > journal.committed_batch:
            self._successors += deliveries
        self.delete()
        for row_id, delivery in enumerate(deliveries, self.row_id):
            journal.add_reference(delivery.message)
            delivery.record = self.record
            delivery.row_id = row_id
            delivery.batch = batch
            if self.packet_id and delivery.state is QUEUED:
                delivery.packet_id = self.packet_id + row_id - self.row_id
                delivery.batch = self._numbering_batch
            self.record.put_new_row(delivery)

    def revoke(self) -> None:
        """Cancel the unsent messages after a failed write."""
        backlog = self.record.session.backlog
        if backlog is not None:
            backlog.revoke_run(self)
        for successor in self._successors:
            successor.revoke()


class RestoredRun:
    """A stored run with an index of its packets, so that each part can be cut out without parsing again."""

    def __init__(self, journal: Journal, row_id: int, row: Row) -> None:
        (packets,) = row.blobs
        count, client_id, is_v5, packet_size, packet_id_offset = row.values
        self._offsets = [0]  # the start of each packet, then the end of the last
        self._sizes_before = [0]  # the total message size before each of those offsets
        for _ in range(count):
            end, message_size = measure_publish(packets, self._offsets[-1], bool(is_v5))
            self._offsets.append(end)
            self._sizes_before.append(self._sizes_before[-1] + message_size)
        run = QueuedRun(packets, count, bool(is_v5), client_id, 0, 0, packet_size, packet_id_offset)
        self.stored_run = StoredRun(journal, run, row_id)
        self.messages: list[Message] = []  # see SharedSentRun

    def to_queued_run(self, first_index: int, count: int, overhead: int) -> QueuedRun:
        """Return the *count* messages that start at *first_index*."""
        run = self.stored_run
        end_index = first_index + count
        packets = run.packets  # compiled code would copy even a whole slice, which sessions then cannot share
        if count < run.count:
            packets = packets[self._offsets[first_index] : self._offsets[end_index]]
        cost = self._sizes_before[end_index] - self._sizes_before[first_index] + count * overhead
        client_id = run.client_id
        if PUBLISHER_SEPARATOR in client_id:
            client_id = PUBLISHER_SEPARATOR.join(islice(publishers_of(client_id, first_index), count))
        return QueuedRun(
            packets, count, run.is_v5, client_id, cost, overhead, run.packet_size, run.packet_id_offset
        )


def run_row(run: StoredRun) -> Row:
    values = (run.count, run.client_id, int(run.is_v5), run.packet_size, run.packet_id_offset)
    return Row(values, (run.packets,))


def part_row(part: StoredRunPart) -> Row:
    values = (part.record.id, part.stored_run.id, part.first_index, part.count, part.packet_id)
    return new_row(Row, (values, ()))


def run_values(session_row_id: int, run: StoredRun, cost: int) -> tuple[object, ...]:
    """Return the columns of the `backlog` row for a whole run."""
    return (session_row_id, run.id, run.count, cost, 1, 0, 0, "", "", "", "", None)
