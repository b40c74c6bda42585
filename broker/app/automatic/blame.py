"""Decide from the other calls of a handler whether a message is to blame for its failure.

The error of a dependency is not the message's fault. For any other, only the other messages can tell: if
several lanes fail and none succeeds, the handler is at fault. But all messages that a worker holds may be
bad, so a wait on weaker evidence ends after `PATIENCE_SECONDS`.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from math import inf
from typing import NamedTuple

from broker.app.automatic.shared_errors import SharedErrors, may_be_shared
from broker.app.conversion import InvalidValue
from broker.app.turns import Lane
from broker.errors import DestinationInDoubt, DestinationSuspected, Reject
from broker.queues.handlers.reports import WINDOW_PLACES
from broker.runtime.look_ahead import BRIEF_RETRIES, PATIENCE_SECONDS, RECURRING_SECONDS, is_doubtful
from broker.runtime.outages import is_from_dependency, is_unrecognized

SEVERAL_LANES = 3
MANY_LANES = 20  # too many to look ahead in one after the other, at two lanes a minute
WORKING_SECONDS = 120.0  # a success shows for this long that the handler works; it outlasts all retries
BRIEF_ATTEMPTS = 1 + BRIEF_RETRIES


class Verdict(Enum):
    OUTAGE = auto()  # the message waits until a probe succeeds
    UNPROVEN = auto()  # nothing shows that the handler works, so the message waits until any call succeeds
    RETRY = auto()  # the message has used an attempt
    BRIEF_RETRY = auto()  # the same in a lane with a recent dead letter, which must not fall behind
    GIVE_UP = auto()


class DeadError(NamedTuple):
    successes: int  # the handler's count when the error first occurred in the lane
    seen_at: float


def _dead_error_key(lane: Lane, error: BaseException) -> tuple[str, object]:
    """All failed calls of a lane count as one error. Each field that does not fit counts as another."""
    return lane.name, error.path if isinstance(error, InvalidValue) else None


class Blame:
    """The evidence about one handler, since its start."""

    def __init__(self, attempts: int, shared: SharedErrors, clock: Callable[[], float]) -> None:
        self._attempts = attempts
        self._clock = clock
        self._shared = shared
        self.successes = 0
        self._worked_at = -inf
        self._witnessed_at = -inf  # when looking ahead last found a bad message
        self._failing_since = inf  # the first failure since the latest success
        self._failing: set[str] = set()  # some of the lanes that have failed since the latest success
        self._broken: dict[str, int] = {}  # by lane: the dead letters of failed calls since its last success
        self._successes_before: dict[Lane, int] = {}  # the count when the lane's message first failed
        self._successes_at_failure: dict[Lane, int] = {}  # the same for its latest failure
        self._dead_errors: dict[tuple[str, object], DeadError] = {}  # by lane and error, oldest first

    @property
    def is_handler_failing(self) -> bool:
        return len(self._failing) >= SEVERAL_LANES

    def is_broken(self, lane_name: str) -> bool:
        """Return True if the lane's latest message became a dead letter, so its next could fail a batch."""
        return lane_name in self._broken

    def must_keep(self, lane: Lane) -> bool:
        """Return True if giving up would destroy a message, while nothing shows that the handler works."""
        return not (self.successes or lane.deliveries[0].can_be_dead_letter)

    def forget(self, lane: Lane) -> None:
        self._successes_before.pop(lane, None)
        self._successes_at_failure.pop(lane, None)
        self._shared.forget(lane)

    def record_success(self, lanes: list[Lane]) -> None:
        if self._broken:
            for lane in lanes:
                self._broken.pop(lane.name, None)
        self._shared.record_success(lanes)
        self.successes += 1
        self._worked_at = self._clock()
        self._failing_since = inf
        self._failing.clear()

    def record_witness(self, lane: Lane) -> None:
        """Note that the lane's first message has failed again, after a later one has succeeded."""
        self._witnessed_at = self._clock()
        self._shared.blame_data(lane)

    def find_excuse(self, lane: Lane, error: BaseException) -> Verdict | None:
        """Return why a failed call that began with *lane* should wait, or None if a message may be bad."""
        if isinstance(error, Reject):
            return None
        if is_from_dependency(error):
            return Verdict.OUTAGE
        if isinstance(error, TimeoutError):
            return Verdict.UNPROVEN
        first = lane.deliveries[0]
        now = self._clock()
        is_last = self.is_last_attempt(lane)
        if self.is_handler_failing and (may_be_shared(lane, error) or not first.can_be_dead_letter):
            has_found_bad = now - self._witnessed_at < WORKING_SECONDS
            has_many_bad = has_found_bad and len(self._successes_before) > MANY_LANES
            return None if has_many_bad and not is_last else Verdict.UNPROVEN
        may_others_fail = self.is_handler_failing or len(lane.deliveries) > 1
        is_patient = not first.is_crowding and now - self._failing_since < PATIENCE_SECONDS
        return Verdict.UNPROVEN if is_last and may_others_fail and is_patient else None

    def is_last_attempt(self, lane: Lane) -> bool:
        return lane.attempts + 1 >= self._attempts

    def is_in_doubt(self, lane: Lane, error: BaseException) -> bool:
        """Return True if it is too early for other messages to say anything about a doubtful error."""
        if not is_doubtful(error) or self._find_dead_error(lane, error) is not None:
            return False
        return not lane.has_failed or self._clock() - lane.failing_since < PATIENCE_SECONDS

    def judge(self, lane: Lane, error: BaseException) -> Verdict:
        """Judge a failed call that had only the lane's first message."""
        if isinstance(error, Reject):
            return Verdict.GIVE_UP
        if isinstance(error, DestinationInDoubt) and self.is_in_doubt(lane, error):
            self.record_failure(lane)
            return Verdict.OUTAGE
        self._shared.record_failure(lane, error)
        if self._shared.is_outage(lane):
            return Verdict.OUTAGE if self.record_failure(lane) else Verdict.UNPROVEN
        is_recurring = self._is_recurring(lane, error)
        may_be_outage = isinstance(error, TimeoutError | DestinationSuspected)
        have_others_worked = (is_recurring and not may_be_outage) or self.record_failure(lane)
        excuse = self.find_excuse(lane, error)
        if isinstance(error, DestinationSuspected):
            excuse = Verdict.UNPROVEN
        if excuse is Verdict.OUTAGE or (excuse and not have_others_worked):
            return excuse
        lane.attempts += 1
        if is_recurring:
            is_always_bad = self._broken.get(lane.name, 0) > 1
            return (
                Verdict.GIVE_UP if is_always_bad or lane.attempts >= BRIEF_ATTEMPTS else Verdict.BRIEF_RETRY
            )
        if lane.attempts < self._attempts:
            return Verdict.RETRY
        return Verdict.UNPROVEN if self.must_keep(lane) else Verdict.GIVE_UP

    def judge_unfit(self, lane: Lane, error: BaseException) -> Verdict:
        """Judge a payload that does not fit the annotations. It waits only if giving up would destroy it."""
        if (
            lane.deliveries[0].can_be_dead_letter
            or self._is_recurring(lane, error)
            or self.record_failure(lane)
        ):
            return Verdict.GIVE_UP
        return Verdict.UNPROVEN if self.is_handler_failing or self.must_keep(lane) else Verdict.GIVE_UP

    def record_failure(self, lane: Lane) -> bool:
        """Return True if a call has succeeded since the previous failure of the lane's first message."""
        previous = self._successes_at_failure.get(lane)
        self._successes_at_failure[lane] = self.successes
        lane.record_failure(self._clock())
        if previous is None:
            self._successes_before[lane] = self.successes
        elif previous < self.successes:
            return True
        self._failing_since = min(self._failing_since, self._clock())
        if not self.is_handler_failing:
            self._failing.add(lane.name)
        return False

    def record_dead_letter(self, lane: Lane, error: BaseException) -> None:
        if isinstance(error, Reject):
            return
        key = _dead_error_key(lane, error)
        known = self._dead_errors.pop(key, None)
        successes = self._successes_before.get(lane, 0) if known is None else known.successes
        self._dead_errors[key] = DeadError(successes, self._clock())
        self._broken[lane.name] = self._broken.get(lane.name, 0) + (not isinstance(error, InvalidValue))
        if len(self._dead_errors) > WINDOW_PLACES:
            oldest = next(iter(self._dead_errors))
            del self._dead_errors[oldest]
            self._broken.pop(oldest[0], None)

    def _find_dead_error(self, lane: Lane, error: BaseException) -> DeadError | None:
        known = self._dead_errors.get(_dead_error_key(lane, error))
        return known if known and self._clock() - known.seen_at < RECURRING_SECONDS else None

    def _is_recurring(self, lane: Lane, error: BaseException) -> bool:
        """Return True if the lane has had such a dead letter recently, and this is no outage."""
        known = self._find_dead_error(lane, error)
        if known is None or is_from_dependency(error):
            return False
        now = self._clock()
        is_working = now - self._worked_at < WORKING_SECONDS
        if lane.deliveries[0].can_be_dead_letter and not is_unrecognized(error):
            has_waited = now - self._failing_since >= PATIENCE_SECONDS
            return is_working or has_waited or isinstance(error, InvalidValue)
        return is_working and known.successes < self.successes
