"""Wake resting lanes at a bounded rate, however many there are.

Only failed retries count against the rate, so a handler catches up at full speed once it works again.
"""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from functools import partial

from broker.app.schedule import Schedule
from broker.app.turns import Lane

MAX_FAILURES_PER_SECOND = 20
PLACE_SECONDS = 60.0  # a retry that hangs for this long leaves its place to another
NEXT_SECOND = "next second"


class PacedRetries:
    """At most *places* retries run at once, so that slow ones leave calls for the other lanes."""

    def __init__(self, schedule: Schedule, places: int) -> None:
        self._schedule = schedule
        self._timers = schedule.timers
        self._places = places
        # By delay. Short ones go first, so that a brief failure does not wait behind all lasting ones.
        self._due: defaultdict[float, OrderedDict[Lane, None]] = defaultdict(OrderedDict)
        self._delays: dict[Lane, float] = {}  # of all lanes that have not been woken
        self._running: set[Lane] = set()
        self._failures = 0  # in this second

    def release(self, lane: Lane) -> None:
        """Note that the lane's turn has ended, and plan a retry if the lane is resting."""
        if lane in self._running:
            self._timers.cancel(lane)
            if lane.is_resting:
                self._failures += 1
                if NEXT_SECOND not in self._timers:
                    self._timers.start(NEXT_SECOND, 1, self._begin_second)
            self._free_place(lane)
        if lane.is_resting:
            self._delays[lane] = self._schedule.retry_delay(lane.attempts)
            self._timers.start(lane, self._delays[lane], partial(self._add_due, lane))

    def wake_now(self, lane: Lane) -> None:
        if lane in self._delays:
            self._timers.cancel(lane)
            self._due[self._delays.pop(lane)].pop(lane, None)
            self._schedule.wake(lane)

    def _add_due(self, lane: Lane) -> None:
        self._due[self._delays[lane]][lane] = None
        self._wake_due()

    def _free_place(self, lane: Lane) -> None:
        self._running.remove(lane)
        self._wake_due()

    def _begin_second(self) -> None:
        self._failures = 0
        self._wake_due()

    def _wake_due(self) -> None:
        while len(self._running) < min(self._places, MAX_FAILURES_PER_SECOND - self._failures):
            delays = [delay for delay, lanes in self._due.items() if lanes]
            if not delays:
                return
            lane, _ = self._due[min(delays)].popitem(last=False)
            del self._delays[lane]
            self._running.add(lane)
            self._timers.start(lane, PLACE_SECONDS, partial(self._free_place, lane))
            self._schedule.wake(lane)
