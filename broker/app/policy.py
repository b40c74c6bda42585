"""What a handler does after a failure: the interface, and the policies that a programmer can state."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import OrderedDict
from functools import partial
from operator import attrgetter
from typing import Any, NamedTuple, Protocol

from broker.app.conversion import InvalidValue
from broker.app.failures import FailureLog, describe_error, quote_topic
from broker.app.handler import Handler
from broker.app.paced_retries import PacedRetries
from broker.app.schedule import LaneObserver, Schedule
from broker.app.sessions import Delivery
from broker.app.turns import Lane
from broker.errors import Reject, Unavailable
from broker.packet.message import Message
from broker.queues.handlers.reports import HOLDUP_SECONDS

WAIT_REMEDY = (
    'to set such messages aside, remove on_failure="wait"; or run the `pybroker ctl dead ... --reject` '
    "command that `pybroker ctl status` shows, which needs http.listen"
)


class Entry(NamedTuple):
    lane: Lane
    delivery: Delivery
    message: Message  # the copy for this call, so that a retry does not see its changes
    arguments: dict[str, Any]


class Caller(Protocol):
    """The part of `Calls` with which a policy can try further messages."""

    worked_at: float

    async def try_alone(
        self, lane: Lane, delivery: Delivery
    ) -> tuple[Entry | None, Any, BaseException | None]: ...

    async def finish(self, entries: list[Entry], result: Any) -> None: ...


class Failure(NamedTuple):
    """A call that has raised an exception, or has timed out."""

    lanes: list[Lane]
    message_count: int
    error: BaseException


class Holdup(NamedTuple):
    problem: str
    offset: int = 0  # of the message that an operator can reject


class FailurePolicy(LaneObserver, ABC):
    """Decides whether a failed message rests, stalls or becomes a dead letter."""

    def __init__(self, handler: Handler, log: FailureLog, schedule: Schedule) -> None:
        self._handler = handler
        self._log = log
        self._schedule = schedule
        self._timers = schedule.timers

    @abstractmethod
    async def handle_failure(self, calls: Caller, failure: Failure) -> None: ...

    @abstractmethod
    async def handle_unfit(self, calls: Caller, lane: Lane, error: Exception) -> None:
        """Decide about the lane's first message, for which the function cannot be called."""

    def give_up(self, lane: Lane, error: BaseException) -> None:
        """Make the lane's first message a dead letter."""
        self._log.report_dead_letter(lane, error, self._handler.options.attempts)
        self._schedule.reject_first(lane, describe_error(error))

    def end_rest(self, lane: Lane) -> None:
        if lane in self._timers:
            self._timers.cancel(lane)
            self._schedule.wake(lane)

    def find_holdup(self) -> Holdup | None:
        """Return the entry for the problem list, if messages wait for a dependency or for a retry.

        It names the longest wait. During an outage, that is the longest with the outage's present error.
        """
        schedule = self._schedule
        failed = schedule.list_failed()
        stalled = [lane for lane in failed if lane.is_stalled and schedule.outage.is_confirmed]
        lanes = [lane for lane in stalled if lane.error_type is schedule.outage_type] or stalled or failed
        if (lane := min(lanes, key=attrgetter("failing_since"), default=None)) is None:
            return None
        first = lane.deliveries[0]
        if stalled:
            return Holdup(self._describe_outage(lane), first.offset)
        if self._timers.clock() - lane.failing_since < HOLDUP_SECONDS:
            return None
        text = f"handler {self._handler.name} retries a message, and its topic waits: {first.error}"
        return Holdup(text, first.offset)

    def find_searched_offset(self) -> int:
        """Return a waiting message if all that the worker holds behind it have failed too, or else 0."""
        return 0

    # ---- for subclasses

    def _describe_outage(self, lane: Lane) -> str:
        error = lane.deliveries[0].error
        return f"handler {self._handler.name} keeps its messages until an outage ends: {error}"

    def _shrink_batches(self, failure: Failure, is_outage: bool) -> None:
        may_be_too_large = is_outage or isinstance(failure.error, TimeoutError)
        if may_be_too_large and self._schedule.batch.record_outage(failure.message_count, failure.error):
            self._log.report_smaller_batches(failure.message_count)


class StatedPolicy(FailurePolicy):
    """Judges each message by its own calls. A failed batch is split until the message is alone."""

    async def handle_failure(self, calls: Caller, failure: Failure) -> None:
        is_outage = isinstance(failure.error, Unavailable)
        self._schedule.regroup(failure.lanes, failure.message_count, is_outage)
        if failure.message_count > 1:
            self._shrink_batches(failure, is_outage)
            if not is_outage:
                self._log.report_batch(failure.message_count, failure.error)
                return
        for lane in failure.lanes:
            self._judge(lane, failure.error)

    async def handle_unfit(self, calls: Caller, lane: Lane, error: Exception) -> None:
        self._judge(lane, error)

    def _judge(self, lane: Lane, error: BaseException) -> None:
        lane.record_failure(self._timers.clock())
        if isinstance(error, Reject):
            self.give_up(lane, error)
        elif isinstance(error, Unavailable):
            self._schedule.stall(lane, error)
            self._log.report_outage(lane, error)
        else:
            lane.attempts += 1
            self._handle_attempt(lane, error)

    @abstractmethod
    def _handle_attempt(self, lane: Lane, error: BaseException) -> None: ...


class DeadLetterPolicy(StatedPolicy):
    def _handle_attempt(self, lane: Lane, error: BaseException) -> None:
        attempts = self._handler.options.attempts
        if isinstance(error, InvalidValue) or lane.attempts >= attempts:
            self.give_up(lane, error)
        else:
            self._schedule.rest(lane, error)
            self._log.report_retry(lane, error, attempts)

    def release(self, lane: Lane) -> None:
        if lane.is_resting:
            seconds = self._schedule.retry_delay(lane.attempts)
            self._timers.start(lane, seconds, partial(self._schedule.wake, lane))


class WaitPolicy(StatedPolicy):
    def __init__(self, handler: Handler, log: FailureLog, schedule: Schedule) -> None:
        super().__init__(handler, log, schedule)
        self._retries = PacedRetries(schedule, places=max(1, handler.options.concurrency // 2))
        self._waiting: OrderedDict[Lane, None] = OrderedDict()  # the longest wait comes first

    def _handle_attempt(self, lane: Lane, error: BaseException) -> None:
        self._waiting[lane] = None
        self._schedule.rest(lane, error)
        self._log.report_problem(lane, error, f"{self._describe(lane)}; {WAIT_REMEDY}")

    def _describe(self, lane: Lane) -> str:
        count = len(self._waiting)
        extent = "its topic waits" if count == 1 else f"{count} topics wait"
        return (
            f"handler {self._handler.name} retries the message on {quote_topic(lane)} until it succeeds, "
            f"and {extent}: {lane.deliveries[0].error}"
        )

    def find_holdup(self) -> Holdup | None:
        if self._schedule.outage.is_suspended or not self._waiting:
            return super().find_holdup()
        lane = next(iter(self._waiting))
        return Holdup(self._describe(lane), lane.deliveries[0].offset)

    def release(self, lane: Lane) -> None:
        self._retries.release(lane)

    def end_rest(self, lane: Lane) -> None:
        self._retries.wake_now(lane)

    def forget(self, lane: Lane) -> None:
        self._waiting.pop(lane, None)
