"""Carry out the verdicts of `Blame`, and make the extra calls that give it evidence."""

from __future__ import annotations

from collections import OrderedDict
from functools import partial
from itertools import islice
from math import inf

from broker.app.automatic.blame import BRIEF_ATTEMPTS, Blame, Verdict
from broker.app.automatic.shared_errors import SharedErrors
from broker.app.conversion import InvalidValue
from broker.app.failures import FailureLog, describe_error
from broker.app.handler import Handler
from broker.app.middleware import SKIPPED
from broker.app.policy import Caller, Failure, FailurePolicy
from broker.app.schedule import Schedule
from broker.app.turns import Lane
from broker.queues.handlers.reports import printable
from broker.runtime.outages import is_from_dependency
from broker.runtime.timing import monotonic

FAILING = "fails on several topics and succeeds on none, so it keeps its messages until it works again"
BRIEF_DELAY_SHARE = 0.25  # of the usual delays, so that the brief retries take less than a second
LOOK_AHEAD_PROBES = 5  # half a minute
LOOK_AHEAD_MESSAGES = 10
LOOK_AHEAD_SECONDS = 1.0  # an outage could end between slower calls, and good messages would get the blame


class AutomaticPolicy(FailurePolicy):
    def __init__(self, handler: Handler, log: FailureLog, schedule: Schedule) -> None:
        super().__init__(handler, log, schedule)
        self._outage = schedule.outage
        self._shared = SharedErrors()
        self._blame = Blame(handler.options.attempts, self._shared, self._timers.clock)
        self._verdicts: dict[Lane, Verdict] = {}  # the latest about each lane's first message
        self._unproven: OrderedDict[Lane, None] = OrderedDict()  # some may have left the outage since

    # ---- events of the schedule

    def record_arrival(self, lane: Lane, is_new: bool) -> None:
        if is_new and self._blame.is_broken(lane.name):
            lane.isolate(1)
        if len(lane.deliveries) == 2 and self._verdicts.get(lane) is Verdict.UNPROVEN:
            lane.tried_alone_at = -inf  # it probes next, because the new message may succeed

    def record_success(self, lanes: list[Lane]) -> None:
        self._blame.record_success(lanes)
        unproven = self._unproven
        while unproven and next(iter(unproven)) not in self._outage:
            unproven.popitem(last=False)
        if unproven and not (self._outage.is_suspended or self._shared.is_outage(next(iter(unproven)))):
            self._outage.free([lane for lane in unproven if lane in self._outage])

    def release(self, lane: Lane) -> None:
        verdict = self._verdicts.get(lane)
        self._unproven.pop(lane, None)
        if lane.is_resting:
            seconds = self._schedule.retry_delay(lane.attempts)
            if verdict is Verdict.BRIEF_RETRY:
                seconds *= BRIEF_DELAY_SHARE
            self._timers.start(lane, seconds, partial(self._schedule.wake, lane))
        elif lane.is_stalled and verdict is Verdict.UNPROVEN:
            self._unproven[lane] = None

    def forget(self, lane: Lane) -> None:
        self._blame.forget(lane)
        self._verdicts.pop(lane, None)

    # ---- failures

    async def handle_failure(self, calls: Caller, failure: Failure) -> None:
        lanes, count, error, started_at = failure
        excuse = self._blame.find_excuse(lanes[0], error)
        self._schedule.regroup(lanes, count, is_outage=excuse is not None)
        if count == 1:
            self._carry_out(calls, lanes[0], self._blame.judge(lanes[0], error), error)
            if self._should_look_ahead(lanes[0]):
                await self._look_ahead(calls, lanes[0], error, started_at)
            return
        self._shrink_batches(failure, is_outage=excuse is Verdict.OUTAGE)
        if excuse is None:
            self._log.report_batch(count, error)
            return
        for lane in lanes:
            self._blame.record_failure(lane)
            self._carry_out(calls, lane, excuse, error)

    async def handle_unfit(self, calls: Caller, lane: Lane, error: Exception) -> None:
        if not isinstance(error, InvalidValue):
            self._carry_out(calls, lane, self._blame.judge(lane, error), error)
            return
        self._carry_out(calls, lane, self._blame.judge_unfit(lane, error), error)
        if lane.is_stalled and self._blame.must_keep(lane):
            await self._look_ahead(calls, lane, error, monotonic())

    def give_up(self, lane: Lane, error: BaseException) -> None:
        self._blame.record_dead_letter(lane, error)
        super().give_up(lane, error)

    def _carry_out(self, calls: Caller, lane: Lane, verdict: Verdict, error: BaseException) -> None:
        if verdict is Verdict.GIVE_UP:
            self.give_up(lane, error)
            return
        self._verdicts[lane] = verdict
        if verdict in (Verdict.RETRY, Verdict.BRIEF_RETRY):
            self._schedule.rest(lane)
            attempts = self._handler.options.attempts if verdict is Verdict.RETRY else BRIEF_ATTEMPTS
            self._log.report_retry(lane, error, attempts)
            return
        self._schedule.stall(lane, error)
        if self._give_up_for_room(calls, lane, error):
            return
        if verdict is Verdict.UNPROVEN and self._blame.is_handler_failing:
            self._report_failing(lane, error)
        else:
            self._report_outage(lane, error)

    def _report_failing(self, lane: Lane, error: BaseException) -> None:
        self._problem = f"handler {self._handler.name} {FAILING}: {describe_error(error)}"
        self._log.report_problem(lane, error, self._problem)

    def _give_up_for_room(self, calls: Caller, lane: Lane, error: BaseException) -> bool:
        """Reject a message that endangers all queues, if others succeeded between its failures."""
        delivery = lane.deliveries[0]
        if not (delivery.failed_at < calls.worked_at and delivery.endangers_queues):
            delivery.failed_at = monotonic()
            return False
        reason = "it kept failing while many later messages succeeded, and the queues are half full"
        self._schedule.reject_first(lane, printable(f"{reason}: {describe_error(error)}"))
        if lane.deliveries:  # or a topic that always fails would advance by only one message for each probe
            lane.deliveries[0].failed_at = delivery.failed_at
        return True

    # ---- later messages as evidence

    def _should_look_ahead(self, lane: Lane) -> bool:
        """Return True if the messages behind a failed probe should be tried too.

        If a dependency seems to be down, spare it these calls, except at the 5th, 10th, 20th probe and so on.
        """
        rounds, rest = divmod(self._outage.probes, LOOK_AHEAD_PROBES)
        if self._shared.is_outage(lane):
            return lane.is_stalled and not rest and rounds.bit_count() == 1
        return lane.is_stalled and rounds > 0

    async def _look_ahead(self, calls: Caller, lane: Lane, first_error: BaseException, since: float) -> None:
        """Try the messages behind a failed one. If one succeeds, those before it are dead letters.

        Otherwise a bad message at the front of every lane would look like a failing handler for ever.
        """
        errors: list[BaseException | None] = [first_error]  # None for a message that was skipped
        end = None if self._blame.must_keep(lane) else 1 + LOOK_AHEAD_MESSAGES
        calls_left = LOOK_AHEAD_MESSAGES
        for delivery in list(islice(lane.deliveries, 1, end)):
            latest = errors[-1]
            is_outage = latest is not None and (
                isinstance(latest, TimeoutError) or is_from_dependency(latest)
            )
            is_over = not calls_left or monotonic() > since + LOOK_AHEAD_SECONDS
            if is_outage or is_over or delivery.crashes or delivery.is_outdated:
                return
            try:
                entries = [calls.prepare(lane, delivery)]
            except Exception as unfit:
                errors.append(unfit)
                continue
            calls_left -= 1
            result, error = await calls.try_call(entries)
            if error is None and result is not SKIPPED:
                self._shared.blame_data(lane)
                if not self._outage.is_suspended:
                    self._outage.end()
                for each in errors:
                    if each is None:
                        calls.skip(lane)
                    else:
                        self.give_up(lane, each)
                await calls.finish(entries, result)
                return
            errors.append(error)
