"""Hand out the records of one cursor, and apply acknowledgements, rejections and dead-lettering."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice

from broker.core.state import Core
from broker.diagnostics import LogLimiter
from broker.errors import MqttError
from broker.packet.message import Message
from broker.queue_storage import Cursor, Lease, Logs, Record
from broker.queues.backlog import Backlog
from broker.queues.messages import MessageBuilder, dead_letter
from broker.queues.names import QUEUE, Target, dead_log_name
from broker.queues.policy import QueuePolicy

MAX_SKIPS_PER_TAKE = 256  # expired or refused records passed over before the event loop gets a turn
DEAD_LETTER_RETRY_SECONDS = 1.0


@dataclass(eq=False, slots=True)
class Member:
    """One subscription. It has a consumer only while its subscriber is connected."""

    target: Target
    client_id: str
    wake: Callable[[Member], None]  # tells the feed that `take` may succeed again
    qos: int = 1
    in_flight: int | None = None  # as requested
    ack_wait: float = 0
    consumer: Consumer | None = None
    cursor: Cursor | None = None  # the last one used; a stream's position exists only here
    window: int = 0
    is_draining: bool = False  # unsubscribed, but acknowledgements may still arrive
    mark: int | None = None  # if this offset is skipped, the subscriber is told
    assigned: dict[int, Assignment] = field(default_factory=dict)
    may_receive: Callable[[str], bool] | None = None  # takes a topic; None if nothing is restricted
    is_barred: bool = False  # it may not take part in its group

    def may_read(self, topic_name: str) -> bool:
        return self.may_receive is None or (self.may_receive(topic_name) and not self.is_barred)


@dataclass(eq=False, slots=True)
class Assignment:
    """One delivery of a record to a member."""

    consumer: Consumer
    member: Member
    record: Record
    message: Message
    redelivered: int  # earlier deliveries
    dropped: tuple[int, int] | None
    generation: int
    dead_reason: str = ""  # set once the record is bound for the dead-letter queue

    @property
    def is_current(self) -> bool:
        """False once it is settled, given back, or outdated by a seek."""
        return self.member.assigned.get(self.record.offset) is self


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class ConsumerContext:
    """What all consumers of a broker share."""

    core: Core
    logs: Logs
    warnings: LogLimiter
    deadlines: dict[Assignment, float] = field(default_factory=dict)  # when to call `Consumer.time_out`


class Consumer:
    """Gives each record of a cursor to one member at a time, until it is acknowledged."""

    def __init__(
        self, context: ConsumerContext, cursor: Cursor, lease: Lease, policy: QueuePolicy, is_stream: bool
    ) -> None:
        self._context = context
        self._core = context.core
        self._settings = context.core.config.queues
        self._policy = policy
        self._is_stream = is_stream
        self.log = cursor.log
        self.cursor = cursor
        self.lease = lease
        self.members: dict[Member, None] = {}  # the least recently served comes first
        self._assigned: dict[int, Assignment] = {}
        self._builder = MessageBuilder(cursor.log, self._settings.properties)
        self._backlog = self._new_backlog()
        self._is_exhausted = False  # the backlog has run empty since it last reported new records
        self._known_oldest = 0
        self._generation = 0  # grows when earlier assignments can no longer be acknowledged

    def _new_backlog(self) -> Backlog:
        return Backlog(self.cursor, self.lease, self._assigned, self._core.budget, self._wake_enough)

    # ---- members

    def add(self, member: Member) -> None:
        member.consumer = self
        member.cursor = self.cursor
        member.window = min(member.in_flight or self._settings.in_flight, self._policy.in_flight)
        self.members[member] = None
        member.wake(member)

    def remove(self, member: Member) -> None:
        """Remove *member* and offer its unacknowledged records to the others."""
        del self.members[member]
        member.consumer = None
        if member.assigned:
            for offset in tuple(member.assigned):
                self._unassign(offset)
                self._backlog.put_back(offset)
            self.wake()

    def wake(self) -> None:
        for member in self.members:
            member.wake(member)

    def _wake_enough(self) -> None:
        """Wake one member for each new record, so that a message costs no more in a large group."""
        wanted = self.log.newest + 2 - self.cursor.next_offset  # the extra member finds the backlog empty
        if wanted >= len(self.members):
            self.wake()
            return
        self._is_exhausted = False
        for member in islice((each for each in self.members if len(each.assigned) < each.window), wanted):
            member.wake(member)
        asyncio.get_running_loop().call_soon(self._wake_unless_exhausted)  # runs after those members

    def _wake_unless_exhausted(self) -> None:
        if not self._is_exhausted:
            self.wake()

    def close(self) -> None:
        self._generation += 1
        self._backlog.close()

    # ---- delivering

    def take(self, member: Member) -> Assignment | None:
        """Return the member's next message, or None if there is none yet or its window is full."""
        if not member.may_read(self.log.name):
            return None  # the records wait for another member, or for the permission to return
        if self._known_oldest != self.log.oldest:
            self.discard_dropped()
        for _ in range(MAX_SKIPS_PER_TAKE):
            if len(member.assigned) >= member.window or member.is_draining:
                return None
            record = self._backlog.pop()
            if record is None:
                self._is_exhausted = True
                return None
            assignment = self._assign(member, record)
            if assignment is not None:
                return assignment
        asyncio.get_running_loop().call_soon(self.wake)
        return None

    def retake(self, member: Member, record: Record) -> Assignment | None:
        """Assign a record that a resumed session has in flight. Return None if it must not be resent."""
        self.discard_dropped()
        if not member.may_read(self.log.name):
            return None
        if record.offset in self._assigned or record.offset not in self.cursor.outstanding:
            return None
        return self._assign(member, record)

    def _assign(self, member: Member, record: Record) -> Assignment | None:
        core = self._core
        offset = record.offset
        earlier = self.cursor.deliver(self.lease, offset) - 1
        dropped = self._backlog.dropped
        built = self._builder.build(record, member.qos, earlier, dropped)
        is_readable = member.may_read(built.topic_name)
        if built.expires_at is not None and built.expires_at <= core.clock():
            core.dropped(member.client_id, built, "expired")
            message = None
        elif not is_readable:
            core.dropped(member.client_id, built, "not_authorized")
            message = built if member.target.group else None  # skipping would lose it for the whole group
        elif core.hooks.inspects_delivery:
            built.changed()  # drops the preset encoding, since a hook may modify the message
            message = core.router.apply_delivery_hooks(member.client_id, built)
        else:
            message = built
        if message is None and offset == member.mark:
            pairs = [("offset", str(offset)), ("epoch", self.log.epoch), ("skipped", "true")]
            message = Message(self.log.name, b"", member.qos, False, {"user_property": pairs})
        if message is None:
            self.cursor.ack(self.lease, offset)
            return None
        assignment = Assignment(self, member, record, message, earlier, dropped, self._generation)
        self._assigned[offset] = member.assigned[offset] = assignment
        if not is_readable and member.target.group:
            self.dead_letter(assignment, "not_authorized")
            return None
        if 0 < self._settings.maximum_deliveries <= earlier and not self._is_stream:
            self.dead_letter(assignment, "maximum_deliveries")
            return None
        self._backlog.dropped = None
        if member.ack_wait:
            self._context.deadlines[assignment] = core.clock() + member.ack_wait
        if len(self.members) > 1:
            del self.members[member]
            self.members[member] = None
        return assignment

    def _unassign(self, offset: int) -> None:
        assignment = self._assigned.pop(offset, None)
        if assignment is not None:
            member = assignment.member
            del member.assigned[offset]
            self._context.deadlines.pop(assignment, None)
            if len(member.assigned) + 1 >= member.window:
                member.wake(member)

    # ---- settling

    def ack(self, assignment: Assignment) -> bool:
        """Acknowledge the record, even if it was redelivered since. Return False if not outstanding."""
        if assignment.generation != self._generation:
            return False
        offset = assignment.record.offset
        self._unassign(offset)
        was_outstanding = self.cursor.ack(self.lease, offset)
        if self._policy.write_every_ack:
            self._context.logs.clients.flush()
        return was_outstanding

    def ack_all(self, assignment: Assignment) -> None:
        """Acknowledge every record up to this one. In a group, only the member's own records count."""
        if assignment.generation != self._generation:
            return
        last = assignment.record.offset
        if not assignment.member.target.group:
            self.cursor.ack_all(self.lease, last)
        for offset, earlier in tuple(assignment.member.assigned.items()):
            if offset < last:
                self.ack(earlier)
        self.ack(assignment)

    def requeue(self, assignment: Assignment, delay: float) -> None:
        """Deliver the record again after *delay* seconds. It occupies the member's window until then."""
        if delay:
            self._context.deadlines[assignment] = self._core.clock() + delay
        else:
            self._unassign(assignment.record.offset)
            self._backlog.put_back(assignment.record.offset)
            self.wake()

    def reject(self, assignment: Assignment, requeue: bool) -> bool:
        """Redeliver or dead-letter the record. Return False if the member no longer holds it."""
        if not assignment.is_current:
            return False
        if requeue and not self._is_stream:
            self.requeue(assignment, self._settings.reject_delay)
        else:
            self.dead_letter(assignment, "rejected")
        return True

    def dead_letter(self, assignment: Assignment, reason: str) -> None:
        """Copy the record to the dead-letter queue and acknowledge it. A stream just skips it."""
        logs = self._context.logs
        queue = self.log.name.removeprefix(QUEUE)
        dead_log = dead_log_name(queue)
        if self._is_stream or dead_log == self.log.name:
            self.ack(assignment)
            return
        message = dead_letter(queue, assignment.record, reason)
        assignment.dead_reason = reason
        try:
            logs.check_append([dead_log], message)
        except MqttError as error:
            self._retry_dead_letter(assignment, dead_log, error)
        else:
            self._move(assignment, dead_log, message)

    def _retry_dead_letter(self, assignment: Assignment, dead_log: str, error: BaseException) -> None:
        text = "cannot move a message to %s, retrying: %s"
        self._context.warnings.log(logging.WARNING, "dead letter", dead_log, text, dead_log, error)
        self.requeue(assignment, DEAD_LETTER_RETRY_SECONDS)

    def _move(self, assignment: Assignment, dead_log: str, message: Message) -> None:
        logs = self._context.logs
        logs.append([dead_log], message, owned=True)
        self.ack(assignment)
        logs.clients.flush()  # the copy and the acknowledgement commit together

    def time_out(self, assignment: Assignment) -> None:
        """Handle the end of `ack_wait` or of a delay."""
        if assignment.dead_reason:
            self.dead_letter(assignment, assignment.dead_reason)
        else:
            self.requeue(assignment, 0)

    # ---- jumps

    def seek(self, offset: int) -> None:
        """Forget everything outstanding and continue at *offset*."""
        self.cursor.seek(self.lease, offset)
        self.restart()

    def restart(self) -> None:
        """Forget all assignments, because the cursor has jumped."""
        for assigned in tuple(self._assigned):
            self._unassign(assigned)
        self.close()
        self._backlog = self._new_backlog()
        self.wake()

    def discard_dropped(self) -> None:
        """Forget the outstanding records that retention has deleted.

        A stream keeps them, because it also delivers records that it read ahead of retention.
        """
        oldest = self.log.oldest
        if oldest == self._known_oldest:
            return
        self._known_oldest = oldest
        if self._is_stream:
            return
        for offset in self.cursor.outstanding:
            if offset >= oldest:
                break
            if offset not in self._assigned:
                self._backlog.note_dropped(offset, offset)
            self._unassign(offset)
        self.cursor.discard_dropped()
