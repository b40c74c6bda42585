"""Decide from the other calls of a handler whether a message is to blame for its failure.

A misspelt attribute and a reading without a key can raise the same exception. Only the other messages tell
them apart: if those succeed, the message is bad, and if several lanes fail and none succeeds, the handler is.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from math import inf
from typing import NamedTuple

from broker.app.failures import identify_error
from broker.app.shared_errors import SharedErrors
from broker.app.turns import Lane
from broker.config.schema import Default
from broker.errors import DestinationSuspected, Reject, Unavailable
from broker.queues.handlers.reports import WINDOW_PLACES
from broker.runtime.outages import is_from_dependency

SEVERAL_LANES = 3
WORKING_SECONDS = 120.0  # a success shows for this long that the handler works; it outlasts all retries
RECURRING_SECONDS = 3600.0  # for which a lane remembers the error of its dead letter


class Verdict(Enum):
    OUTAGE = auto()  # the message waits until a probe succeeds
    UNPROVEN = auto()  # nothing shows that the handler works, so the message waits until any call succeeds
    RETRY = auto()  # the message has used an attempt
    GIVE_UP = auto()


class DeadError(NamedTuple):
    successes: int  # the handler's count when the error first occurred in the lane
    seen_at: float


class Blame:
    """The evidence about one handler, since its start."""

    def __init__(self, attempts: int, clock: Callable[[], float]) -> None:
        self._attempts = attempts
        self._has_stated_attempts = not isinstance(attempts, Default)
        self._clock = clock
        self.shared = SharedErrors()
        self.successes = 0
        self._worked_at = -inf
        self._failing: set[str] = set()  # some of the lanes that have failed since the latest success
        self._broken: set[str] = set()
        self._dead_errors: dict[tuple[str, object], DeadError] = {}  # by lane and error, oldest first

    @property
    def is_handler_failing(self) -> bool:
        return len(self._failing) >= SEVERAL_LANES

    def is_broken(self, lane_name: str) -> bool:
        """Return True if the lane's latest message became a dead letter, so its next could fail a batch."""
        return lane_name in self._broken

    def record_success(self, lanes: list[Lane]) -> None:
        if self._broken:
            self._broken.difference_update(lane.name for lane in lanes)
        self.shared.record_success(lanes)
        self.successes += 1
        self._worked_at = self._clock()
        self._failing.clear()

    def find_excuse(self, error: BaseException) -> Verdict | None:
        """Return why the messages of a failed call should wait, or None if one of them may be bad."""
        if self._has_stated_attempts or isinstance(error, Reject):
            return Verdict.OUTAGE if isinstance(error, Unavailable) else None
        if is_from_dependency(error):
            return Verdict.OUTAGE
        return Verdict.UNPROVEN if self.is_handler_failing or isinstance(error, TimeoutError) else None

    def judge(self, lane: Lane, error: BaseException) -> Verdict:
        """Judge a failed call that had only the lane's first message."""
        if isinstance(error, Reject):
            return Verdict.GIVE_UP
        self.shared.record_failure(lane, error)
        if self.shared.is_outage(lane) and not self._has_stated_attempts:
            return Verdict.OUTAGE if self.record_failure(lane) else Verdict.UNPROVEN
        is_recurring = self._is_recurring(lane, error)
        have_others_worked = is_recurring or self.record_failure(lane)
        excuse = self.find_excuse(error)
        if isinstance(error, DestinationSuspected):
            excuse = Verdict.UNPROVEN
        if excuse is Verdict.OUTAGE or (excuse and not have_others_worked):
            return excuse
        lane.attempts += 1
        return Verdict.GIVE_UP if is_recurring or lane.attempts >= self._attempts else Verdict.RETRY

    def judge_unfit(self, lane: Lane, error: BaseException, may_wait: bool) -> Verdict:
        """Judge a payload that does not fit the annotations. A retry cannot help, but evidence may come."""
        if self._has_stated_attempts or self._is_recurring(lane, error) or self.record_failure(lane):
            return Verdict.GIVE_UP
        return Verdict.UNPROVEN if may_wait or self.is_handler_failing else Verdict.GIVE_UP

    def record_failure(self, lane: Lane) -> bool:
        """Return True if a call has succeeded since the previous failure of the lane's first message."""
        previous = lane.successes_at_failure
        lane.successes_at_failure = self.successes
        if previous is None:
            lane.successes_before = self.successes
            lane.failing_since = self._clock()
        elif previous < self.successes:
            return True
        if not self.is_handler_failing:
            self._failing.add(lane.name)
        return False

    def record_dead_letter(self, lane: Lane, error: BaseException) -> None:
        if self._has_stated_attempts or isinstance(error, Reject):
            return
        key = (lane.name, identify_error(error))
        known = self._dead_errors.pop(key, None)
        successes = lane.successes_before if known is None else known.successes
        self._dead_errors[key] = DeadError(successes, self._clock())
        self._broken.add(lane.name)
        if len(self._dead_errors) > WINDOW_PLACES:
            oldest = next(iter(self._dead_errors))
            del self._dead_errors[oldest]
            self._broken.discard(oldest[0])

    def _is_recurring(self, lane: Lane, error: BaseException) -> bool:
        """Return True if retries have not cured this error in this lane, and the handler works otherwise."""
        known = self._dead_errors.get((lane.name, identify_error(error)))
        if known is None or known.successes == self.successes or is_from_dependency(error):
            return False
        now = self._clock()
        return now - known.seen_at < RECURRING_SECONDS and now - self._worked_at < WORKING_SECONDS
