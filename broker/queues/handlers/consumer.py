"""Share the lanes of a handler's queue among its workers, and find the message that crashes them.

A lane belongs to the worker with the highest hash of both, so only a worker's own share moves when it comes
or goes. A lane that moves waits until its former worker has answered the messages that it holds.

Recording every call would cost a write for each. So only the messages that were waiting when a worker ended
are marked `suspect`. For a while, a worker reports its calls with those before it makes them.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections import OrderedDict, defaultdict

from broker.errors import Conflict, QuotaExceeded
from broker.packet.message import Message
from broker.queues.consumer import MAX_SKIPS_PER_TAKE, Assignment, BaseConsumer, ConsumerContext, Member
from broker.queues.handlers.held_room import count_held_bytes, holds_much
from broker.queues.handlers.lane_window import Lane, LaneWindow
from broker.queues.handlers.reports import (
    CROWDING,
    LANE_PLACES,
    RECALL,
    REJECT_UP_TO,
    HandlerCounts,
    WorkerReport,
)
from broker.queues.messages import handler_message, with_stamp
from broker.queues.names import QUEUE
from broker.queues.policy import QueuePolicy
from broker.queues.storage import Cursor, Lease, Record
from broker.queues.storage.copies import without_expiry
from broker.queues.storage.handler_cursor import HandlerCursor
from broker.queues.storage.lanes import UNORDERED
from broker.runtime.diagnostics import quote

CROWDED_SHARE = 0.9  # of the window, or of a remote worker's session
WIDENING_SHARE = 0.25  # of a remote worker's session, which working lanes need too
DEAD_FIELDS_BYTES = 4096  # more than a dead letter adds to its message


class HandlerConsumer(BaseConsumer):
    cursor: HandlerCursor
    _backlog: LaneWindow

    def __init__(self, context: ConsumerContext, cursor: Cursor, lease: Lease, policy: QueuePolicy) -> None:
        super().__init__(context, cursor, lease, policy, is_stream=False)
        self.workers: list[Member] = []  # the members that can take messages
        self._turns: defaultdict[Member, OrderedDict[Lane, None]] = defaultdict(OrderedDict)
        self._running: dict[Member, set[int]] = {}
        self._recalls: dict[Member, dict[int, Assignment]] = {}  # not sent yet, by offset
        self._counts = context.handler_counts.setdefault(self.log.name, HandlerCounts())
        self.suspect_waiting()

    def make_backlog(self) -> LaneWindow:
        return LaneWindow(self.cursor, self.lease, self.is_assigned, self._offer)

    @property
    def window(self) -> LaneWindow:
        return self._backlog

    def suspect_waiting(self) -> None:
        """Note that one of the messages so far may have crashed a worker."""
        self._last_suspect = self.log.newest
        self._incident = os.urandom(4).hex()

    # ---- workers

    def add(self, member: Member) -> None:
        is_new = member not in self.members
        super().add(member)
        self._context.watched[self] = None
        if (report := member.report) is not None:
            if is_new:
                order = None if report.order is None else tuple(report.order)
                self.cursor.configure(order, bool(report.drops_oldest), report.origin)
                self._backlog.lane_places = max(LANE_PLACES, 2 * report.batch)
                self._backlog.refresh()
            self.apply_report(member, report)
        self._update_workers()

    def remove(self, member: Member) -> None:
        self._recalls.pop(member, None)
        running = self._running.pop(member, set())
        if self._core.router.is_stopping:  # the calls have not crashed their worker
            for offset in running & member.assigned.keys():
                self.cursor.set_crashes(offset, max(0, self.cursor.lanes.crashes.get(offset, 0) - 1))
        elif member.assigned:
            self.suspect_waiting()
        super().remove(member)
        self._update_workers()

    def apply_report(self, member: Member, report: WorkerReport) -> None:
        member.report = report
        self._counts.calls += report.calls
        self._counts.failures += report.failures
        self._counts.microseconds += report.microseconds
        if report.calls or report.error:
            member.is_failing = report.failures >= report.calls
        if report.error:
            self._context.handler_errors[self.log.name] = (report.error, self._core.clock())
        # A member that rejoins brings its report again.
        report.calls = report.failures = report.microseconds = 0
        report.error = ""
        if report.searched_offset in member.assigned and member.measure_use(0) < WIDENING_SHARE:
            self._backlog.widen(report.searched_offset)
        before = self._running.get(member, set())
        running = self._running[member] = member.assigned.keys() & report.running
        for offset in running - before:
            self.cursor.set_crashes(offset, self.cursor.lanes.crashes.get(offset, 0) + 1)
        for offset in before - running:
            self.cursor.set_crashes(offset, 0)

    def _update_workers(self) -> None:
        workers = [each for each in self.members if each.may_read(self.log.name) and not each.is_draining]
        if set(workers) != set(self.workers):
            self.workers = workers
            waits_ms = (each.report.batch_wait_ms if each.report else 0 for each in workers)
            self.log.reader_wait_seconds = min(waits_ms, default=0) / 1000
            self._turns.clear()
            self.cursor.claim()
            for lane in self._backlog.lanes.values():
                self._offer(lane)

    def wake(self) -> None:
        self._update_workers()
        super().wake()

    def sweep(self, now: float) -> None:
        self.wake()
        origins = {each.report.origin for each in self.members if each.report and each.report.origin}
        if len(origins) > 1:
            self._context.report(
                "clash", self.log.name,
                f"different functions, in {' and '.join(map(quote, sorted(origins)))}, each get only a part "
                f"of the messages in {self.log.name}; separate them with RemoteBroker(service=...)",
            )  # fmt: skip

    def describe_held_room(self) -> str:
        """Return a problem if the oldest unfinished message keeps many finished ones stored, or else ""."""
        offset = self.cursor.ack_floor + 1
        if offset not in self._backlog.records or not holds_much(self.cursor, offset):
            return ""
        topic = quote(self._backlog.records[offset][1].message.topic_name)
        mebibytes = count_held_bytes(self.cursor, offset) / 2**20
        return (
            f"the unfinished message on {topic} keeps {mebibytes:.1f} MiB "
            f"of finished ones in the queue {self.log.name.removeprefix(QUEUE)}, which count against "
            "queues.maximum_total_bytes; let its handler finish or reject it"
        )

    # ---- delivering

    def _offer(self, lane: Lane) -> None:
        if self.workers and self._backlog.peek(lane) is not None:
            worker = self.workers[0]
            if len(self.workers) > 1:
                worker = max(self.workers, key=lambda each: hash(f"{each.client_id} {lane.key}"))
            self._turns[worker][lane] = None
            worker.wake(worker)

    def take(self, member: Member) -> Assignment | None:
        if member.is_draining or not member.may_read(self.log.name):
            self._update_workers()
            return None
        if recalls := self._recalls.get(member):
            return recalls.popitem()[1]
        turns = self._turns[member]
        for _ in range(MAX_SKIPS_PER_TAKE):
            if not turns or self.room(member) <= 0:
                return None
            lane = next(iter(turns))
            record = self._backlog.peek(lane)
            if record is None or (lane.held and next(iter(lane.held)) not in member.assigned):
                del turns[lane]
                continue
            if member.assigned and self._must_go_alone(member, record):
                return None
            turns.move_to_end(lane)
            lane.held.add(record.offset)
            if assignment := self._assign(member, record):
                return assignment
        asyncio.get_running_loop().call_soon(self.wake)
        return None

    def _build(self, member: Member, record: Record, earlier: int) -> Message:
        pairs = [("redelivered", str(earlier))] if earlier else []
        if record.offset <= self._last_suspect:
            pairs.append(("suspect", self._incident))
        if crashes := self.cursor.lanes.crashes.get(record.offset):
            pairs.append(("crashes", str(crashes)))
            if not 0 < self._settings.maximum_deliveries <= crashes + 2:  # it would outlast another crash
                pairs.append(("may-share", "true"))
        if member.report and max(self._backlog.used_share, member.measure_use(record.size)) > CROWDED_SHARE:
            pairs.append((CROWDING, "true"))
        if record.message.expires_at is not None and member.report and member.report.keeps_expired:
            record = record._replace(message=without_expiry(record.message))
        return handler_message(self.log, record, member.qos, pairs)

    def _must_go_alone(self, member: Member, record: Record) -> bool:
        return member.report is None and super()._must_go_alone(member, record)

    def _dead_reason(self, assignment: Assignment) -> str:
        if assignment.member.report is None:
            return super()._dead_reason(assignment)
        crashes = self.cursor.lanes.crashes.get(assignment.record.offset, 0)
        if not (
            crashes and 0 < self._settings.maximum_deliveries <= crashes + 1
        ):  # the first is not recorded
            return ""
        assignment.error = f"the handler's process ended during {crashes} calls in a row with this message"
        return "maximum_deliveries"

    def _unassign(self, offset: int) -> None:
        super()._unassign(offset)
        if offset in self._backlog.records:
            lane = self._backlog.records[offset][0]
            lane.held.discard(offset)
            if not lane.held:
                self._offer(lane)

    # ---- recalling

    def recall(self, offset: int) -> Assignment | None:
        """Ask the worker to reject a message. Return None if no worker holds it. Raise Conflict."""
        assignment = self._assigned.get(offset)
        if assignment is None or (report := assignment.member.report) is None:
            return None
        if not (report.takes_rejections or report.takes_recalls):
            raise Conflict(f"the worker that holds message {offset} is too old to reject it; upgrade it")
        first = min(self._backlog.records[offset][0].held) if offset in self._backlog.records else offset
        if offset not in (first, report.waiting_offset) and report.order != [UNORDERED]:
            raise Conflict(f"message {offset} has not had its turn, because it waits behind message {first}")
        self._send_recall(assignment, [])
        return assignment

    def recall_failing(self, member: Member) -> bool:
        """Ask a worker to reject each message so far that fails once more. Return False if it holds none."""
        if not (member.assigned and member.report and member.report.takes_rejections):
            return False
        self._send_recall(next(iter(member.assigned.values())), [(REJECT_UP_TO, str(self.log.newest))])
        return True

    def _send_recall(self, held: Assignment, pairs: list[tuple[str, str]]) -> None:
        """Send a delivery without a payload. It belongs to no generation, so its answer settles nothing."""
        member = held.member
        record = held.record
        empty = without_expiry(record.message).with_(topic_name=held.message.topic_name, payload=b"")
        pairs = [(RECALL, "true"), *pairs]
        message = handler_message(self.log, record._replace(message=empty), member.qos, pairs)
        recall = Assignment(self, member, record, message, redelivered=0, dropped=None, generation=-1)
        self._recalls.setdefault(member, {})[record.offset] = recall
        member.wake(member)

    # ---- settling

    def dead_letter(self, assignment: Assignment, reason: str) -> None:
        if not self._context.attempts.get(self.cursor, assignment.record.offset).dead_reason:
            self._counts.dead_letters += 1
        record = assignment.record
        assignment.record = record._replace(message=with_stamp(self.log, record))
        super().dead_letter(assignment, reason)

    def _handle_failed_move(
        self, assignment: Assignment, log_name: str, error: BaseException, retry_delay: float
    ) -> None:
        """Drop the message if the dead letters are full and may not be deleted, so that others go on."""
        record = assignment.record
        is_full = self._context.logs.would_exceed(log_name, record.size + DEAD_FIELDS_BYTES, share=1)
        if not (is_full and isinstance(error, QuotaExceeded)):
            super()._handle_failed_move(assignment, log_name, error, retry_delay)
            return
        self._context.logs.clients.on_unread_deleted(self.log, 1, self.cursor.client_name)
        self._context.report("full", log_name, f"{log_name} is full, so new dead letters are discarded")
        self._context.attempts.forget(self.cursor, record.offset)
        self.ack(assignment)

    def _report_dead_letter(self, dead_log: str, text: str) -> None:
        """Leave the problem list to `WaitingDeadLetters`, whose entry ends with a retry."""
        self._context.warnings.log(logging.WARNING, "dead", dead_log, "%s", text)

    def discard_dropped(self) -> None:
        oldest = self.log.oldest
        if oldest != self._known_oldest:
            self._known_oldest = oldest
            for offset in [each for each in self._assigned if each < oldest]:
                dropped = self._assigned[offset]
                if dropped.member.report and dropped.member.report.takes_recalls:
                    self._send_recall(dropped, [])  # or the worker would retry its own copy for ever
                self._unassign(offset)
                self.cursor.ack(self.lease, offset)
            self._backlog.refresh()
