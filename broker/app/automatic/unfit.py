"""Keep the payloads that do not fit a handler's annotations, until it is known whether others do."""

from __future__ import annotations

from broker.app.automatic.blame import SEVERAL_LANES, Blame, Verdict
from broker.app.timers import Timers
from broker.app.turns import Lane

BRIEF_SECONDS = 1.0
DEPLOY_SECONDS = 90.0  # as long as the retries of other failures take


class UnfitLanes:
    """Each of these lanes rests on its own timer, which new evidence ends early.

    Attributes:
        is_redeployed: True if the handler had messages before this start, so its annotations may be new.
    """

    def __init__(self, blame: Blame, timers: Timers, has_one_lane: bool) -> None:
        self._has_one_lane = has_one_lane
        self._blame = blame
        self._timers = timers
        self.lanes: dict[Lane, None] = {}
        self.is_redeployed = False
        self._known_lanes: set[str] = set()  # some of those that have had messages
        self._has_waited = False  # since the latest success

    @property
    def is_patient(self) -> bool:
        """True after a deploy, until a call succeeds."""
        return self.is_redeployed and not self._blame.successes

    @property
    def is_deciding(self) -> bool:
        """True during a brief wait for the messages of other lanes, or if new evidence has come."""
        is_brief = self in self._timers and not self.is_patient
        is_waiting = is_brief and not self._blame.is_handler_failing
        return any(is_waiting or not lane.is_resting for lane in self.lanes)

    def judge(self, lane: Lane, error: BaseException) -> Verdict:
        has_worked = self._blame.successes > 0
        has_few_lanes = self._has_one_lane or (has_worked and len(self._known_lanes) < SEVERAL_LANES)
        verdict = self._blame.judge_unfit(lane, error, may_wait=not (self._has_waited or has_few_lanes))
        if verdict is Verdict.UNPROVEN:
            self.lanes[lane] = None
            lane.is_resting = True
            lane.is_stalled = False
            if not (self._has_waited or self in self._timers):
                seconds = DEPLOY_SECONDS if self.is_patient else BRIEF_SECONDS
                self._timers.start(self, seconds, self._end_wait)
        return verdict

    def record_arrival(self, lane: Lane) -> None:
        if not self._known_lanes:
            self.is_redeployed = lane.deliveries[0].has_predecessors
        if len(self._known_lanes) < SEVERAL_LANES:
            self._known_lanes.add(lane.name)
        if lane in self.lanes:
            self._wake(lane)

    def record_success(self) -> None:
        if self._has_waited or self in self._timers:
            self._timers.cancel(self)
            self._end_wait()
            self._has_waited = False

    def _end_wait(self) -> None:
        self._has_waited = True
        for lane in self.lanes:
            self._wake(lane)

    def _wake(self, lane: Lane) -> None:
        lane.is_resting = False  # its call may not have ended yet
        self._timers.hasten(lane)
