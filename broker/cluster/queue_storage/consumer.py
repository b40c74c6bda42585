"""Consumers whose cursors are stored in NATS."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Container

from broker.cluster.queue_storage.cursors import GroupCursor, OpenCursor
from broker.cluster.queue_storage.handler_cursor import SharedHandlerCursor
from broker.packet.message import Message
from broker.queues.backlog import CursorBacklog
from broker.queues.consumer import DEAD_LETTER_RETRY_SECONDS, Assignment, BaseConsumer, Consumer, Member
from broker.queues.handlers.consumer import HandlerConsumer
from broker.queues.storage import Lease, Record
from broker.store.budget import ByteBudget


class NodeConsumer(BaseConsumer):
    """Moves records to other logs in two steps."""

    cursor: OpenCursor

    def reject(self, assignment: Assignment, requeue: bool, delay: float | None = None) -> bool:
        is_moving = assignment.record.offset in self.cursor.dead_letters
        return not is_moving and super().reject(assignment, requeue, delay)

    def move(self, assignment: Assignment, log_names: list[str], message: Message) -> None:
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
                self._context.delays.pop(assignment, None)
                self._handle_failed_move(assignment, log_names[0], error, DEAD_LETTER_RETRY_SECONDS)
            elif isinstance(cursor, GroupCursor):
                cursor.put_back(offset)
                self.wake()

        stored = self._context.logs.append(log_names, message, owned=True).future
        self._context.deadlines.pop(assignment, None)
        self._context.delays[assignment] = math.inf  # counts as answered, and never times out
        assert stored is not None
        cursor.dead_letters[offset] = stored
        stored.add_done_callback(finish)


class SharedHandlerConsumer(NodeConsumer, HandlerConsumer):
    cursor: SharedHandlerCursor


class SharedConsumer(NodeConsumer, Consumer):
    cursor: OpenCursor

    def take(self, member: Member) -> Assignment | None:
        reservations = self.cursor.reservations
        if reservations and any(feed.wake == member.wake for feed in reservations):
            return None  # it is subscribing again, and the records after a seek must follow the SUBACK
        return super().take(member)

    def peek_run(self, member: Member, limit: int) -> list[Record]:
        return [] if self.cursor.reservations else super().peek_run(member, limit)

    def make_backlog(self) -> CursorBacklog:
        if isinstance(self.cursor, GroupCursor):
            return GroupBacklog(self.cursor, self.lease, self._assigned, self._core.budget, self.wake)
        return super().make_backlog()

    def count_workers(self) -> int:
        """Assume that the other nodes have as many members as this one."""
        return len(self.members) * (self.cursor.node_count if isinstance(self.cursor, GroupCursor) else 1)


class GroupBacklog(CursorBacklog):
    """Yields only the records that this node has claimed."""

    _cursor: GroupCursor

    def __init__(
        self,
        cursor: GroupCursor,
        lease: Lease,
        assigned: Container[int],
        budget: ByteBudget,
        on_ready: Callable[[], None],
    ) -> None:
        def loaded() -> None:
            cursor.is_loading = False
            on_ready()

        super().__init__(cursor, lease, assigned, budget, loaded)

    @property
    def size(self) -> int:
        return self._cursor.count_unclaimed() + len(self._cursor.ready)

    @property
    def has_returned(self) -> bool:
        return self._cursor.is_loading

    def pop(self, only_returned: bool = False) -> Record | None:
        cursor = self._cursor
        if cursor.dropped is not None:
            self.note_dropped(*cursor.dropped)
            cursor.dropped = None
        while cursor.ready:
            offset = cursor.ready[-1]
            if offset in self._assigned:  # reclaimed by a member that was stalled
                cursor.ready.pop()
                continue
            record = self._reread(offset) if offset in cursor.outstanding else None
            cursor.is_loading = record is None and offset in cursor.outstanding
            if cursor.is_loading:
                return None
            cursor.ready.pop()
            if record is not None:
                return record
        if only_returned:
            return None
        cursor.ask_for_more()
        cursor.log.watch(self._on_ready)
        return None

    def peek_new(self, limit: int) -> list[Record]:
        return []

    def put_back(self, offset: int) -> None:
        self._cursor.put_back(offset)

    def close(self) -> None:
        self._cursor.log.unwatch(self._on_ready)
        super().close()
