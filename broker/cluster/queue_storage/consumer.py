"""Consumers whose cursors are stored in NATS."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from broker.cluster.queue_storage.cursors import GroupCursor, OpenCursor
from broker.packet.message import Message
from broker.queue_storage import Lease, Record
from broker.queues.backlog import Backlog
from broker.queues.consumer import Assignment, Consumer, Member
from broker.store.budget import ByteBudget


class SharedConsumer(Consumer):
    cursor: OpenCursor

    def take(self, member: Member) -> Assignment | None:
        reservations = self.cursor.reservations
        if reservations and any(feed.wake == member.wake for feed in reservations):
            return None  # it is subscribing again, and the records after a seek must follow the SUBACK
        return super().take(member)

    def _new_backlog(self) -> Backlog:
        if isinstance(self.cursor, GroupCursor):
            return GroupBacklog(self.cursor, self.lease, self._core.budget, self.wake)
        return super()._new_backlog()

    def reject(self, assignment: Assignment, requeue: bool) -> bool:
        is_moving = assignment.record.offset in self.cursor.dead_letters
        return not is_moving and super().reject(assignment, requeue)

    def _move(self, assignment: Assignment, dead_log: str, message: Message) -> None:
        """Acknowledge the record only after its copy is stored, since the two cannot commit together."""
        cursor = self.cursor
        offset = assignment.record.offset

        def finish(stored: asyncio.Future[None]) -> None:
            if cursor.dead_letters.get(offset) is not stored:  # outdated by a seek
                return
            del cursor.dead_letters[offset]
            if not self.lease.is_held:
                return
            error = stored.exception()
            if error is None:
                self._unassign(offset)
                cursor.ack(self.lease, offset)  # even if this consumer has closed meanwhile
                self._context.logs.clients.flush()
            elif assignment.is_current:
                self._retry_dead_letter(assignment, dead_log, error)
            elif isinstance(cursor, GroupCursor):
                cursor.put_back(offset)
                self.wake()

        self._context.deadlines[assignment] = math.inf  # counts as rejected, and never times out
        stored = self._context.logs.append([dead_log], message).future
        assert stored is not None
        cursor.dead_letters[offset] = stored
        stored.add_done_callback(finish)


class GroupBacklog(Backlog):
    """Yields only the records that this node has claimed."""

    _cursor: GroupCursor

    def __init__(
        self, cursor: GroupCursor, lease: Lease, budget: ByteBudget, on_ready: Callable[[], None]
    ) -> None:
        def loaded() -> None:
            cursor.is_loading = False
            on_ready()

        super().__init__(cursor, lease, (), budget, loaded)

    def pop(self) -> Record | None:
        cursor = self._cursor
        if cursor.dropped is not None:
            self.note_dropped(*cursor.dropped)
            cursor.dropped = None
        while cursor.ready:
            offset = cursor.ready[-1]
            record = self._reread(offset) if offset in cursor.outstanding else None
            cursor.is_loading = record is None and offset in cursor.outstanding
            if cursor.is_loading:
                return None
            cursor.ready.pop()
            if record is not None:
                return record
        cursor.ask_for_more()
        cursor.log.watch(self._on_ready)
        return None

    def put_back(self, offset: int) -> None:
        self._cursor.put_back(offset)

    def close(self) -> None:
        self._cursor.log.unwatch(self._on_ready)
        super().close()
