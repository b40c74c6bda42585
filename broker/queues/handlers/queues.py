"""Keep the queues of handlers short, move their backlogs, and report those that nobody reads."""

from __future__ import annotations

import asyncio
import logging
import shlex
from collections.abc import Callable, Container, Coroutine, Iterable, Iterator
from itertools import islice
from typing import Any

from broker.core.forward_backlog import ForwardBacklog
from broker.core.service import Name, Problem
from broker.errors import Conflict, MqttError, NotFound, StoreUnavailable
from broker.queues.handlers.consumer import HandlerConsumer
from broker.queues.handlers.former import WORKERS, FormerQueues
from broker.queues.handlers.holdups import describe_holdups, find_waiting
from broker.queues.handlers.lateness import Lateness
from broker.queues.handlers.names import (
    EMBEDDED,
    embedded_log_name,
    forward_name,
    handler_filter,
    handler_name,
    sibling_log_name,
)
from broker.queues.handlers.reports import WorkerReport
from broker.queues.handlers.waiting_dead import WaitingDeadLetters
from broker.queues.membership import Membership
from broker.queues.names import QUEUE, dead_log_name
from broker.queues.storage import Log, Logs
from broker.queues.storage.handler_cursor import HandlerCursor
from broker.topic.match import filters_overlap

logger = logging.getLogger("broker.queues")

CHECK_SECONDS = 5.0
STUCK_SECONDS = 60.0  # a queue with waiting messages and no progress for this long is reported
WARNING_SHARE = 0.5  # of a queue's size limit
DEPLOY_SECONDS = 3600.0  # the longest that the old and new workers of a deploy run together
REMIND_SECONDS = 3600.0
MAX_SUCCESSORS = 100  # a client names them, and each moved message is compared with all
SPEED_ADVICE = (
    "make its calls quicker, use `batch`, or raise `concurrency`, which is 1 for a plain function unless you "
    "set it. More `concurrency` or workers help only with several topics, or with order_by=False"
)
NO_HANDLER = "this program no longer has that handler, so new messages are no longer kept for it"


class HandlerQueues:
    """Knows which handlers' queues exist, and which of them are fed."""

    def __init__(
        self, logs: Logs, membership: Membership, is_cluster: bool, on_rules: Callable[[], None]
    ) -> None:
        self._membership = membership
        self._on_rules = on_rules
        self._moving = asyncio.Lock()
        self._unfed: list[str] = []  # one side of the move in progress
        self._read_at: dict[str, float] = {}  # when each queue was last seen with a worker
        self._logs = logs
        self._is_cluster = is_cluster
        self._existing: dict[str, str] = {}  # the Topic Filters, by log name
        self._embedded: dict[str, str] = {}  # the same for the handlers of this program
        self._forward_logs: dict[str, set[str]] = {}  # those of them that belong to each forward
        self._left_over: set[str] = set()  # found at the start, and without an embedded handler since
        self._progress: dict[str, tuple[int, float]] = {}  # the count of settled messages, and since when
        self._lateness: dict[str, Lateness] = {}
        self._problems: dict[str, str] = {}
        self._warned_at: dict[str, float] = {}
        self._due = 0.0
        self.dead_letters = WaitingDeadLetters(logs)
        self.former = FormerQueues(logs, membership, self._existing)

    def add_embedded(self, log_name: str) -> None:
        self._embedded[log_name] = handler_filter(log_name) or ""
        self._left_over.discard(log_name)
        if name := forward_name(log_name):
            self._forward_logs.setdefault(name, set()).add(log_name)

    def keep_embedded(self, log_names: Iterable[str]) -> None:
        """Forget the program's other handlers."""
        if removed := self._embedded.keys() - log_names:
            for log_name in removed:
                del self._embedded[log_name]
                self._forward_logs.get(forward_name(log_name), set()).discard(log_name)
            self._on_rules()

    def log_changed(self, log_name: str) -> bool:
        """Note that a log was defined or deleted. Return True if it belongs to a handler."""
        topic_filter = handler_filter(log_name)
        if topic_filter is None:
            return False
        if log_name in self._logs:
            self._existing[log_name] = topic_filter
        else:
            for table in (self._existing, self._progress, self._problems, self._warned_at, self._read_at):
                table.pop(log_name, None)
            self._lateness.pop(log_name, None)
            self.dead_letters.forget(log_name)
            self.former.names.pop(log_name, None)
        return True

    def rules(self) -> list[tuple[str, str]]:
        """Return the Topic Filter and the name of each queue that is fed."""
        shared = {name: each for name, each in self._existing.items() if not name.startswith(EMBEDDED)}
        return [
            (each, name.removeprefix(QUEUE))
            for name, each in (shared | self._embedded).items()
            if name not in self._unfed
        ]

    def by_name(self) -> dict[str, list[str]]:
        """Return the queues of each handler. One with several filters has several."""
        queues: dict[str, list[str]] = {}
        for log_name in sorted(self._existing | self._embedded):
            queues.setdefault(handler_name(log_name), []).append(log_name.removeprefix(QUEUE))
        return queues

    async def load(self) -> None:
        self._left_over = self._existing.keys() - self._embedded
        self.former.refresh()
        await self.dead_letters.refresh(tuple(self._existing))

    def find_end(self, log_name: str) -> int:
        """Return the offset behind the newest message."""
        log = self._logs.get(log_name)
        return 1 if log is None else log.newest + 1

    def count_waiting(self, log_name: str, end: int = 0) -> int:
        """Return the number of messages that the handler has not settled, or of those below offset *end*."""
        log = self._logs.get(log_name)
        if log is None:
            return 0
        end = end or log.newest + 1
        cursor = self._logs.clients.get_cursor(WORKERS, log_name)
        if cursor is None or cursor.log is not log:
            return max(0, end - log.oldest)
        return cursor.count_unread(end)

    def forward_logs(self, names: Container[str]) -> set[str]:
        return {log_name for name, logs in self._forward_logs.items() if name in names for log_name in logs}

    def describe_forward(self, name: str, now: float) -> ForwardBacklog:
        log_name = min(self._forward_logs.get(name, ()), default="")
        if (log := self._logs.get(log_name)) is None:
            return ForwardBacklog()
        waiting = self.count_waiting(log_name)
        size = log.size * waiting // max(1, log.newest + 1 - log.oldest)
        uses = ((waiting, log.retention.maximum_messages), (size, log.retention.maximum_bytes))
        settled, since = self._progress.get(log_name, (-1, now))
        return ForwardBacklog(
            queue=log_name.removeprefix(QUEUE),
            waiting=waiting,
            share=max(used / limit if limit else 0 for used, limit in uses),
            maximum_age=log.retention.maximum_age,
            is_held_up=any(each.problem for each in self._reports(log_name)),
            longest_wait=next(filter(None, map(find_waiting, self._membership.members_of(log_name))), None),
            is_stuck=settled == log.newest - waiting and now - since >= STUCK_SECONDS,
            is_late=waiting > 0 and self._is_late(log_name),
            held_room=self._describe_held_room(log_name),
            dead_letters=self.dead_letters.count(log_name),
            dead_details=tuple(self.dead_letters.details(log_name)),
        )

    def read_forward_note(self, name: str, key: str) -> str:
        """Return what a forward has stored with its queue, or ""."""
        log_name = min(self._forward_logs.get(name, ()), default="")
        return self._logs.clients.read_note(WORKERS, log_name, key)

    async def write_forward_note(self, name: str, key: str, value: str) -> None:
        for log_name in tuple(self._forward_logs.get(name, ())):
            await self._logs.clients.write_note(WORKERS, log_name, key, value)

    def problems(self, forwards: Container[str]) -> Iterator[Problem]:
        """Leave out the *forwards*, which report their own."""
        skipped = self.forward_logs(forwards)
        for log_name in self._existing:
            if log_name not in skipped:
                yield from self._find_problems(log_name)

    def _find_problems(self, log_name: str) -> Iterator[Problem]:
        names = (Name("queue", log_name.removeprefix(QUEUE)),)
        if text := self._problems.get(log_name):
            yield Problem(text, "queues", names, is_shared=True)
        elif self._is_late(log_name):
            yield Problem(_describe_late(log_name), "queues", names, is_shared=True)
        yield from dict.fromkeys(describe_holdups(self._membership, log_name))
        if text := self.dead_letters.describe(log_name):
            yield Problem(text, "queues", names, is_shared=True)

    def _reports(self, log_name: str) -> list[WorkerReport]:
        return [each.report for each in self._membership.members_of(log_name) if each.report]

    # ---- moving backlogs

    async def move(self, source: str, target: str) -> int:
        """Implement `Queues.move_backlog`, for the names of logs."""
        for name in (source, target):
            if name not in self._existing:
                raise NotFound(f"no handler has the queue {name.removeprefix(QUEUE)!r}")
        if source == target or not filters_overlap(self._existing[source], self._existing[target]):
            raise Conflict("the queues must belong to two handlers that have topics in common")
        if self._is_in_use(source):
            raise Conflict(f"the handler of {source.removeprefix(QUEUE)!r} still runs; stop it first")
        return await self._move(source, [target])

    async def adopt(self, target: str, report: WorkerReport, may_read: Callable[[str], bool]) -> None:
        """Give a starting handler the backlog that it had with another filter, or before `cluster import`.

        Only a new queue inherits from another filter. Two such queues that have long existed together belong
        to different handlers.
        """
        await self._review(target, report)
        imported = embedded_log_name(target)
        if self._is_cluster and imported != target and imported in self._existing and may_read(imported):
            await self._try_move(imported, [target])
        if self._logs.clients.get_cursor(WORKERS, target) is None:
            for source in filter(may_read, self._predecessors(target, report)):
                await self._try_move(source, self._successors(source, target, report, may_read))

    async def _review(self, log_name: str, report: WorkerReport) -> None:
        try:
            await self.former.review(log_name, report)
        except MqttError as error:
            logger.debug("cannot note the program of %s: %s", log_name, error)  # the next sweep tries again

    def find_heir(self, source: str) -> str | None:
        """Return the queue here that will take over the backlog of *source* once that has no workers."""
        for target in self._embedded | self._existing:
            for member in self._membership.members_of(target)[:1]:
                report = member.report
                if report and self._is_new(target) and source in self._former_queues(target, report):
                    return target
        return None

    def _is_in_use(self, log_name: str) -> bool:
        return log_name in self._embedded or self._membership.has_workers(log_name)

    def _predecessors(self, target: str, report: WorkerReport) -> list[str]:
        return [name for name in self._former_queues(target, report) if not self._is_in_use(name)]

    def _former_queues(self, target: str, report: WorkerReport) -> list[str]:
        """Return the queues that the same handler has had with other, overlapping filters."""
        prefix = "/".join(target.split("/")[:3]) + "/"
        prefixes = (prefix, embedded_log_name(prefix)) if self._is_cluster else (prefix,)
        found = []
        for name, topic_filter in self._existing.items():
            if name.startswith(prefixes) and name != target and topic_filter not in report.filters:
                cursor = self._logs.clients.get_cursor(WORKERS, name)
                is_same = isinstance(cursor, HandlerCursor) and cursor.lanes.origin == report.origin
                if is_same and filters_overlap(topic_filter, handler_filter(target) or ""):
                    found.append(name)
        return found

    def _successors(
        self, source: str, target: str, report: WorkerReport, may_read: Callable[[str], bool]
    ) -> list[str]:
        """Return *target*, and the queues of any other new filters into which that of *source* was split."""
        old_filter = handler_filter(source) or ""
        siblings = (
            sibling_log_name(target, each) for each in report.filters if filters_overlap(each, old_filter)
        )
        new = (name for name in siblings if name and self._is_new(name) and may_read(name))
        return list(dict.fromkeys([target, *islice(new, MAX_SUCCESSORS)]))

    def _is_new(self, log_name: str) -> bool:
        log = self._logs.get(log_name)
        return log is None or self._logs.time.now() - log.defined_at <= DEPLOY_SECONDS

    def _adopt_after_overlap(self, target: str, now: float) -> Iterator[Coroutine[Any, Any, None]]:
        """In a rolling deploy, the workers with the old filter leave after the new ones have started."""
        if target not in self._logs or not self._is_new(target):
            return
        for member in self._membership.members_of(target)[:1]:
            if (report := member.report) is None:
                return
            for source in self._predecessors(target, report):
                is_left = now - self._read_at.setdefault(source, now) >= STUCK_SECONDS
                if is_left and member.may_read(source) and not self._moving.locked():
                    yield self._try_move(source, self._successors(source, target, report, member.may_read))

    async def _try_move(self, source: str, targets: list[str]) -> None:
        try:
            await self._move(source, targets)
        except MqttError as error:
            logger.error("cannot move the backlog of %s to %s: %s", source, " and ".join(targets), error)

    async def _move(self, source: str, targets: list[str]) -> int:
        from broker.queues.handlers.moves import move_backlog

        async with self._moving, self._logs.claim(source):
            log = self._logs.get(source)
            if log is None:
                return 0
            missing = [name for name in targets if name not in self._logs and name not in self._embedded]
            if not self._is_cluster:  # the other nodes feed a queue as soon as it exists
                self._set_unfed(missing)  # new messages stay behind the backlog
            try:
                count = await move_backlog(self._logs, log, targets, lambda: self._set_unfed([source]))
            finally:
                self._set_unfed([])
        logger.warning(
            "moved %d waiting messages from the former %s to %s", count, source, " and ".join(targets)
        )
        return count

    def _set_unfed(self, log_names: list[str]) -> None:
        self._unfed = log_names
        self._on_rules()

    # ---- periodic work

    def sweep(self, now: float) -> Iterator[Coroutine[Any, Any, None] | None]:
        if changed := list(filter(self.dead_letters.is_outdated, self._existing)):
            yield self.dead_letters.refresh(changed)
        if now < self._due:
            return
        self._due = now + CHECK_SECONDS
        self.former.refresh()
        if self._existing:
            yield None  # the first step must not be a coroutine that relies on its check
        for log_name in tuple(self._existing):
            if self._membership.has_workers(log_name):
                self._read_at[log_name] = now
                for member in self._membership.members_of(log_name):
                    if member.report and member.report.queues:
                        yield self._review(log_name, member.report)
                yield from self._adopt_after_overlap(log_name, now)
            log = self._logs.get(log_name)
            if log is None:  # deleted since the previous step
                continue
            waiting = self.count_waiting(log_name)
            is_abandoned = log_name.startswith(EMBEDDED) and not self._is_in_use(log_name)
            if is_abandoned and (dead := self._logs.get(dead_log_name(log_name.removeprefix(QUEUE)))):
                waiting += dead.count
            if is_abandoned and not waiting:
                self._report(log_name, "", now)
                if not log.readers:
                    yield self._remove(log_name)
                continue
            if not self._is_cluster:  # there, finished messages go when NATS needs the room
                self._trim(log)
            self._record_lateness(log, waiting, now)
            texts = (self._describe_held_room(log_name), self._find_problem(log, waiting, is_abandoned, now))
            self._report(log_name, "; ".join(filter(None, texts)), now)

    def _record_lateness(self, log: Log, waiting: int, now: float) -> None:
        cursor = self._logs.clients.get_cursor(WORKERS, log.name)
        if cursor is None or not self._is_in_use(log.name):
            self._lateness.pop(log.name, None)
            return
        lateness = self._lateness.setdefault(log.name, Lateness())
        lateness.record(now, log.newest, waiting, cursor.ack_floor)
        if lateness.is_late and now - lateness.warned_at >= REMIND_SECONDS:
            lateness.warned_at = now
            logger.warning("%s", _describe_late(log.name))

    def _is_late(self, log_name: str) -> bool:
        return log_name in self._lateness and self._lateness[log_name].is_late

    def _describe_held_room(self, log_name: str) -> str:
        for member in self._membership.members_of(log_name):
            if isinstance(member.consumer, HandlerConsumer):
                return member.consumer.describe_held_room()
        return ""

    def _trim(self, log: Log) -> None:
        if (unread := self._logs.clients.first_unread(log)) is not None:
            log.trim_finished(unread.offset)

    async def _remove(self, log_name: str) -> None:
        try:
            if log_name in self._logs and log_name not in self._embedded:
                await self._logs.remove(log_name)
                if log_name in self._left_over and not forward_name(log_name):
                    logger.warning("deleted the empty queue %s: %s", log_name.removeprefix(QUEUE), NO_HANDLER)
        except StoreUnavailable as error:
            logger.debug("cannot delete %s: %s", log_name, error)  # the store reports its own failure

    def _find_problem(self, log: Log, waiting: int, is_abandoned: bool, now: float) -> str:
        queue = log.name.removeprefix(QUEUE)
        if is_abandoned and (name := forward_name(log.name)):
            return (
                f"{waiting} messages or dead letters are left from the former forward {name}; restore it, "
                f"or run `pybroker ctl move '{queue}' NEW` or `pybroker ctl delete queue '{queue}'`"
            )
        if is_abandoned:
            return (
                f"{waiting} messages wait in the queue {queue} or among its dead letters, but {NO_HANDLER}; "
                "if you have renamed it, keep its former name with "
                f"@broker.on(..., name={handler_name(log.name)!r}). Otherwise move them with "
                "broker.queues.move_backlog or `pybroker ctl move`, or delete the queue"
            )
        if log.name in self.former.names and not self.find_heir(log.name):
            return (
                f"{waiting} messages wait in the queue {queue}, but its program now runs without that "
                "handler, so the queue takes no more once it is full. If the handler was renamed, run "
                f"`pybroker ctl move {shlex.quote(queue)} NEW`; "
                f"if it was removed, `pybroker ctl delete queue {shlex.quote(queue)}`"
            )
        settled = log.newest - waiting
        known, since = self._progress.get(log.name, (-1, now))
        if settled != known or not waiting:
            self._progress[log.name] = (settled, now)
        elif now - since >= STUCK_SECONDS and not any(
            each.waiting_offset and each.takes_recalls for each in self._reports(log.name)
        ):
            advice = (
                "No worker is attached, so start one. If the handler was renamed, use `pybroker ctl move`; "
                "if it was removed, delete the queue"
            )
            if heir := self.find_heir(log.name):
                advice = f"They will move to {heir.removeprefix(QUEUE)} by themselves, so keep the queue"
            if self._is_in_use(log.name):
                advice = "A worker is attached, so look for an outage or a hanging call in its log"
            return (
                f"{waiting} messages wait in the queue {queue}, and its handler has finished none for "
                f"{now - since:.0f} s; publishers are refused when it is full, unless its overflow is "
                f"drop_oldest. {advice}"
            )
        size = log.size * waiting // max(1, log.newest + 1 - log.oldest)
        if limit := log.retention.exceeded_limit(int(waiting / WARNING_SHARE), int(size / WARNING_SHARE)):
            text = f"{waiting} messages wait in the queue {queue}, which is more than half full ({limit})"
            is_working = self._is_in_use(log.name) and not forward_name(log.name)
            return f"{text}; if its handler is too slow, {SPEED_ADVICE}" if is_working else text
        return ""

    def _report(self, log_name: str, text: str, now: float) -> None:
        if not text:
            self._problems.pop(log_name, None)
            self._warned_at.pop(log_name, None)
            return
        self._problems[log_name] = text
        if log_name not in self._warned_at or now - self._warned_at[log_name] >= REMIND_SECONDS:
            self._warned_at[log_name] = now
            logger.warning("%s", text)


def _describe_late(log_name: str) -> str:
    if name := forward_name(log_name):
        return f"the forward {name} is over a minute behind; the problem list says what to change"
    return (
        f"the handler of the queue {log_name.removeprefix(QUEUE)} is over a minute behind; unless it is "
        f"catching up, {SPEED_ADVICE}"
    )
