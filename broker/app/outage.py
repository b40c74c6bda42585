"""Keep the lanes that wait for a dependency, and choose which of them is tried next.

Stalled lanes share one timer, which lets one of them *probe*. If that succeeds, all are ready again. The
success of another lane shows that the handler works, but not that a dependency is back, because the call may
not have used it. So it earns the stalled lanes only an extra probe.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter

from broker.app.timers import Timers
from broker.app.turns import Lane, Turns

RECENT_SECONDS = 60.0  # lanes that begin to fail this close together probably have the same cause
OVERDUE_SECONDS = 30.0  # the least time between two extra probes of one lane
PROBE = "probe"
EXTRA_PROBE = "extra probe"


class Outage:
    """*delay* returns the seconds before the probe with a given number.

    Attributes:
        is_suspended: True after `Unavailable`, while only probes start.
    """

    def __init__(
        self,
        ready: Turns,
        timers: Timers,
        delay: Callable[[int], float],
        on_ready: Callable[[], None],
    ) -> None:
        self._ready = ready
        self._timers = timers
        self._delay = delay
        self._on_ready = on_ready
        self._stalled: dict[Lane, None] = {}
        self._probing: set[Lane] = set()  # until their calls have ended
        self._extra_probe: Lane | None = None
        self.probes = 0
        self.is_suspended = False
        self.may_probe = False

    @property
    def is_confirmed(self) -> bool:
        return bool(self._stalled or self._probing) and (self.probes > 0 or self.is_suspended)

    def __contains__(self, lane: Lane) -> bool:
        return lane in self._stalled

    def release(self, lane: Lane) -> None:
        """Note that the lane's call has ended, and keep the lane if it is stalled."""
        if lane.is_stalled:
            self._stalled[lane] = None
        if lane is self._extra_probe:
            self._extra_probe = None
        self._probing.discard(lane)
        if self._stalled or self.is_suspended:
            self._plan_probe()
        elif not self._probing and (self.probes or PROBE in self._timers):
            self.end()

    def record_success(self, lane: Lane) -> None:
        if self.is_suspended:
            return
        if lane.is_stalled:
            self.end()
        if self._stalled and EXTRA_PROBE not in self._timers:
            self._timers.start(EXTRA_PROBE, self._delay(1), self._probe_overdue)

    def suspend(self, seconds: float | None) -> None:
        if seconds and (self.probes or not self.is_suspended or seconds > self._timers.remaining(PROBE)):
            self._timers.start(PROBE, seconds, self._probe)
        self.is_suspended = True
        self.may_probe = False

    def repeat_probe(self) -> None:
        """Probe again at once if a bad message has left it open whether a declared outage is over."""
        if self.is_suspended:
            self._probe()

    def end(self) -> None:
        self.free(list(self._stalled))
        self.is_suspended = False
        self.probes = 0
        self._timers.cancel(PROBE)
        self._timers.cancel(EXTRA_PROBE)

    def free(self, lanes: list[Lane]) -> None:
        for lane in lanes:
            lane.is_stalled = False  # so that its success does not wake the lanes that stall again
            self._make_ready(lane)

    def _make_ready(self, lane: Lane) -> None:
        del self._stalled[lane]
        self._ready.add(lane)

    def _plan_probe(self) -> None:
        if PROBE not in self._timers:
            self._timers.start(PROBE, self._delay(self.probes + 1), self._probe)

    def _probe(self) -> None:
        self.probes += 1
        self.may_probe = True
        if self._stalled and not (self.is_suspended and self._ready):
            # Lanes that have long been failing by themselves must not use up the probes of a later outage.
            boundary = max(lane.failing_since for lane in self._stalled) - RECENT_SECONDS
            recent = [lane for lane in self._stalled if lane.failing_since > boundary]
            earlier = [lane for lane in self._stalled if lane.failing_since <= boundary]
            for lanes in [recent + earlier] if self.is_suspended or not earlier else [recent, earlier]:
                self._start_probe(min(lanes, key=attrgetter("tried_alone_at")))
        if self._stalled or (self.is_suspended and (self._ready or self._probing)):
            self._plan_probe()  # this one may hang
        self._on_ready()

    def _probe_overdue(self) -> None:
        """Probe a lane that has waited for as long as it had been failing, so its extra probes get rarer."""
        if self.is_suspended or self._extra_probe is not None:
            return
        now = self._timers.clock()
        overdue = [
            lane
            for lane in self._stalled
            if now - lane.tried_alone_at >= max(OVERDUE_SECONDS, lane.tried_alone_at - lane.failing_since)
        ]
        if overdue:
            self._extra_probe = max(overdue, key=attrgetter("failing_since"))
            self._start_probe(self._extra_probe)
            self._on_ready()

    def _start_probe(self, lane: Lane) -> None:
        lane.tried_alone_at = self._timers.clock()
        self._probing.add(lane)
        self._make_ready(lane)
