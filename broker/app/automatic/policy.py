"""Carry out the verdicts of `Blame`, and make the extra calls that give it evidence."""

from __future__ import annotations

from collections import OrderedDict
from functools import partial
from itertools import islice, takewhile
from math import inf
from operator import attrgetter
from typing import Any

from broker.app.automatic.blame import BRIEF_ATTEMPTS, Blame, Verdict
from broker.app.automatic.shared_errors import SharedErrors
from broker.app.conversion import InvalidValue
from broker.app.failures import FailureLog, describe_error
from broker.app.handler import Handler
from broker.app.middleware import SKIPPED
from broker.app.policy import Caller, Entry, Failure, FailurePolicy
from broker.app.schedule import Schedule
from broker.app.sessions import Delivery
from broker.app.turns import Lane
from broker.errors import DestinationInDoubt, Reject
from broker.queues.handlers.reports import printable
from broker.runtime.look_ahead import BRIEF_RETRIES, LookAhead
from broker.runtime.outages import is_from_dependency
from broker.runtime.timing import monotonic

FAILING = "fails on several topics and succeeds on none, so it keeps its messages until it works again"
BRIEF_DELAY_SHARE = 0.25  # of the usual delays, so that the brief retries take less than a second
LOOK_AHEAD_PROBES = 5  # half a minute


class AutomaticPolicy(FailurePolicy):
    def __init__(self, handler: Handler, log: FailureLog, schedule: Schedule) -> None:
        super().__init__(handler, log, schedule)
        self._outage = schedule.outage
        self._shared = SharedErrors()
        self._blame = Blame(handler.options.attempts, self._shared, self._timers.clock)
        self._verdicts: dict[Lane, Verdict] = {}  # the latest about each lane's first message
        self._unproven: OrderedDict[Lane, None] = OrderedDict()  # some may have left the outage since
        self._searches: dict[Lane, LookAhead] = {}  # each until its lane succeeds or is empty

    # ---- events of the schedule

    def record_arrival(self, lane: Lane, is_new: bool) -> None:
        if is_new and self._blame.is_broken(lane.name):
            lane.isolate(1)
        if len(lane.deliveries) == 2 and self._verdicts.get(lane) is Verdict.UNPROVEN:
            lane.tried_alone_at = -inf  # it probes next, because the new message may succeed

    def record_success(self, lanes: list[Lane]) -> None:
        self._blame.record_success(lanes)
        if self._searches:
            for lane in lanes:
                self._searches.pop(lane, None)
        unproven = self._unproven
        while unproven and next(iter(unproven)) not in self._outage:
            unproven.popitem(last=False)
        if unproven and not (self._outage.is_suspended or self._shared.is_outage(next(iter(unproven)))):
            self._outage.free([lane for lane in unproven if lane in self._outage])

    def release(self, lane: Lane) -> None:
        verdict = self._verdicts.get(lane)
        self._unproven.pop(lane, None)
        if self._searches and not lane.deliveries:
            self._searches.pop(lane, None)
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
        lanes, count, error = failure
        excuse = self._blame.find_excuse(lanes[0], error)
        self._schedule.regroup(lanes, count, is_outage=excuse is not None)
        if count == 1:
            self._carry_out(calls, lanes[0], self._blame.judge(lanes[0], error), error)
            if self._should_look_ahead(lanes[0], error):
                await self._look_ahead(calls, lanes[0])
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
            await self._look_ahead(calls, lane)

    def give_up(self, lane: Lane, error: BaseException) -> None:
        self._blame.record_dead_letter(lane, error)
        super().give_up(lane, error)

    def _carry_out(self, calls: Caller, lane: Lane, verdict: Verdict, error: BaseException) -> None:
        if verdict is Verdict.GIVE_UP:
            if isinstance(error, DestinationInDoubt):
                _pass_on_failure_time(lane)
            self.give_up(lane, error)
            return
        self._verdicts[lane] = verdict
        if verdict in (Verdict.RETRY, Verdict.BRIEF_RETRY):
            self._schedule.rest(lane, error)
            attempts = self._handler.options.attempts if verdict is Verdict.RETRY else BRIEF_ATTEMPTS
            self._log.report_retry(lane, error, attempts)
            return
        self._schedule.stall(lane, error)
        if self._give_up_for_room(calls, lane, error):
            return
        if verdict is Verdict.UNPROVEN and self._blame.is_handler_failing:
            self._log.report_problem(lane, error, self._describe_failing(lane))
        else:
            self._log.report_outage(lane, error)

    def _describe_failing(self, lane: Lane) -> str:
        return f"handler {self._handler.name} {FAILING}: {lane.deliveries[0].error}"

    def _describe_outage(self, lane: Lane) -> str:
        if self._verdicts.get(lane) is Verdict.UNPROVEN and self._blame.is_handler_failing:
            return self._describe_failing(lane)
        return super()._describe_outage(lane)

    def _give_up_for_room(self, calls: Caller, lane: Lane, error: BaseException) -> bool:
        """Reject a message that endangers the queues, if others succeeded between its failures.

        A message in doubt must not fill its own queue either, which would admit no further evidence.
        """
        delivery = lane.deliveries[0]
        have_others_worked = delivery.failed_at < calls.worked_at
        if have_others_worked and delivery.endangers_queues:
            reason = "the queues are half full"
        elif have_others_worked and isinstance(error, DestinationInDoubt) and delivery.fills_queue:
            reason = "its queue is nearly full"
            self._blame.record_dead_letter(lane, error)
        else:
            delivery.failed_at = monotonic()
            return False
        reason = f"it kept failing while many later messages succeeded, and {reason}"
        _pass_on_failure_time(lane)
        self._schedule.reject_first(lane, printable(f"{reason}: {describe_error(error)}"))
        return True

    # ---- later messages as evidence

    def find_searched_offset(self) -> int:
        searches = ((lane, search) for lane, search in self._searches.items() if lane.is_stalled)
        lanes = (lane for lane, search in searches if search.has_tried(_number(lane.deliveries[-1])))
        latest = max(lanes, key=attrgetter("tried_alone_at"), default=None)
        return 0 if latest is None else latest.deliveries[0].offset

    def _should_look_ahead(self, lane: Lane, error: BaseException) -> bool:
        """Return True if the messages behind a failed probe should be tried too.

        If most lanes share the error, that is only at the 5th, 10th, 20th probe and so on. A dependency
        that fails most calls would soon give a false witness.
        """
        if not lane.is_stalled or is_from_dependency(error) or self._blame.is_in_doubt(lane, error):
            return False
        rounds, rest = divmod(self._outage.probes, LOOK_AHEAD_PROBES)
        if self._shared.is_outage(lane):
            return not rest and rounds.bit_count() == 1
        return rounds > 0 or self._blame.is_last_attempt(lane)

    async def _look_ahead(self, calls: Caller, lane: Lane) -> None:
        """Try the messages behind a failed one, so that bad first messages cannot pass for an outage."""
        behind = takewhile(lambda each: not each.crashes, islice(lane.deliveries, 1, None))
        later = {_number(each): each for each in behind if not (each.is_outdated or each.is_recalled)}
        successes: list[tuple[Entry, Any]] = []

        async def call(number: int) -> BaseException | None:
            entry, result, error = await calls.try_alone(lane, later[number])
            if entry is not None and error is None and result is not SKIPPED:
                successes.append((entry, result))
                return None
            return error or Reject("skipped")  # which is no success, because the function has not run

        search = self._searches.setdefault(lane, LookAhead())
        await search.find_witness(list(later), call)
        for witness, result in successes:
            if await self._clear_way(calls, lane, witness.delivery, search.count_checks()):
                await calls.finish([witness], result)

    async def _clear_way(self, calls: Caller, lane: Lane, witness: Delivery, checks: int) -> bool:
        """Make dead letters of the messages before *witness*. Return False if one turns out to be good."""
        while (first := lane.deliveries[0]) is not witness:
            if first.discard_if_unwanted():
                self._schedule.remove_first(lane)
                continue
            for _ in range(checks):
                entry, result, error = await calls.try_alone(lane, first)
                if entry is None or error is None or isinstance(error, Reject):
                    break
                if is_from_dependency(error):
                    self._carry_out(calls, lane, self._blame.judge(lane, error), error)
                    return False
                if isinstance(error, TimeoutError):  # each takes long, and may leave a thread behind
                    break
            checks = BRIEF_RETRIES
            if error is not None:
                self._blame.record_witness(lane)
                if not self._outage.is_suspended:
                    self._outage.end()
                self.give_up(lane, error)
            elif entry is not None:
                await calls.finish([entry], result)
                if result is not SKIPPED:
                    return False
        return True


def _pass_on_failure_time(lane: Lane) -> None:
    """Let the next message inherit the evidence, so that one probe can free the room of many."""
    if len(lane.deliveries) > 1:
        lane.deliveries[1].failed_at = lane.deliveries[0].failed_at


def _number(delivery: Delivery) -> int:
    return delivery.offset or id(delivery)  # another broker states no offset
