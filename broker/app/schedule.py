"""Decide which messages a handler gets next, and what a failure means. This module does no I/O.

Messages wait in lanes, and lanes take turns. Each lane is in one state:

    ready     it waits for a free call
    running   its first messages are in a call
    resting   its first message is to blame for a failure, has used an attempt, and waits for its own timer
    stalled   an outage is to blame, so no attempt is used

Stalled lanes share one timer, which lets one of them *probe*. If that succeeds, all are ready again. The
success of another lane does not show that the outage is over, because it may not have used the dependency.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import islice

from broker.app.failures import Fault, describe_error, find_fault
from broker.app.handler import Options
from broker.app.sessions import Delivery
from broker.app.timers import Timers
from broker.config.schema import Default
from broker.errors import Reject, Unavailable
from broker.queues.handler_reports import WINDOW_PLACES
from broker.queues.storage.lanes import lane_name
from broker.runtime.backoff import Backoff

RETRY_DELAYS = Backoff(first=1.0, maximum=30.0)
BROKEN_SECONDS = 90.0  # slower messages cannot pile up, so they get all attempts
PROBE = "probe"


@dataclass(eq=False, slots=True)
class Lane:
    name: str
    deliveries: deque[Delivery] = field(default_factory=deque)
    # These describe the first message:
    error_type: type[BaseException] | None = None
    attempts: int = 0
    probes: int = 0
    is_stalled: bool = False
    successes_before: int = 0  # the handler's count when it first failed


Item = tuple[Lane, Delivery]


class Schedule:
    """*on_ready* is called when a timer has made `take` worth calling."""

    def __init__(self, options: Options, timers: Timers, on_ready: Callable[[], None]) -> None:
        self._options = options
        self._timers = timers
        self._on_ready = on_ready
        self.size = 0  # of all lanes
        self._lanes: dict[str, Lane] = {}
        self._ready: deque[Lane] = deque()
        self._stalled: dict[Lane, None] = {}
        self._failing: Counter[type[BaseException]] = Counter()  # lanes, by their error
        self._working: set[str] = set()  # the lanes that have succeeded since another began to fail
        self._successes = 0
        # The lanes whose previous message died of an error while other lanes worked, and when. The same error
        # then gets no retry, or a broken device would fill the queue.
        self._broken: dict[str, tuple[type[BaseException], float]] = {}
        self._probes = 0
        self._is_suspended = False  # by Unavailable, so that only probes start
        self._may_probe = False
        self._outage_error = ""

    @property
    def has_ready(self) -> bool:
        return bool(self._ready) and (self._may_probe or not self._is_suspended)

    @property
    def outage(self) -> str:
        """The latest error of an outage that has outlasted a probe, or ""."""
        return self._outage_error if self._stalled and (self._probes or self._is_suspended) else ""

    def can_fill(self, count: int) -> bool:
        """Return True if waiting would not make the next call larger."""
        if self._is_suspended or self._ready[0].error_type is not None:
            return True
        return (
            self.size >= count and sum(len(lane.deliveries) for lane in islice(self._ready, count)) >= count
        )

    def deliveries(self) -> list[Delivery]:
        return [delivery for lane in self._lanes.values() for delivery in lane.deliveries]

    def add(self, delivery: Delivery) -> None:
        name = lane_name(delivery.message.topic_name, self._options.order)
        lane = self._lanes.get(name)
        if lane is None:
            lane = self._lanes[name] = Lane(name)
            self._ready.append(lane)
        lane.deliveries.append(delivery)
        self.size += 1

    def take(self, limit: int) -> list[Item]:
        """Return the messages of the next call, if any. Pass each of their lanes to `release` afterwards.

        A message that has failed, or may have crashed a worker, gets a call of its own.
        """
        items: list[Item] = []
        while self.has_ready and len(items) < limit:
            lane = self._ready.popleft()
            while lane.deliveries and lane.deliveries[0].discard_if_outdated():
                self.remove_first(lane)
            if not lane.deliveries:
                self.release(lane)
            elif lane.error_type is not None or lane.deliveries[0].crashes or self._is_suspended:
                if items:
                    self._ready.appendleft(lane)
                self._may_probe = False
                return items or [(lane, lane.deliveries[0])]
            else:
                for index, delivery in enumerate(islice(lane.deliveries, limit - len(items))):
                    if index and (delivery.crashes or delivery.is_outdated):
                        break
                    items.append((lane, delivery))
        return items

    def release(self, lane: Lane) -> None:
        """Give a running lane its next state."""
        if not lane.deliveries:
            del self._lanes[lane.name]
        elif lane.error_type is None:
            self._ready.append(lane)
        elif lane.is_stalled:
            self._stalled[lane] = None
        else:
            self._timers.start(lane, RETRY_DELAYS.full_delay(lane.attempts), partial(self._wake, lane))
        self._plan_probe()

    def _wake(self, lane: Lane) -> None:
        self._ready.append(lane)
        self._on_ready()

    # ---- outcomes

    def remove_first(self, lane: Lane) -> None:
        lane.deliveries.popleft()
        self.size -= 1
        if lane.error_type is not None:
            self._failing -= Counter([lane.error_type])
            lane.error_type = None
            lane.attempts = lane.probes = 0
            lane.is_stalled = False
            if not (self._failing or self._is_suspended):
                self._end_outage()

    def record_success(self, lane: Lane) -> None:
        """Remove the lane's first message, which has been handled."""
        if lane.is_stalled and not self._is_suspended:
            self._end_outage()
        self._successes += 1
        self._broken.pop(lane.name, None)
        self.remove_first(lane)
        if self._failing and len(self._working) < WINDOW_PLACES:
            self._working.add(lane.name)

    def record_failure(self, lane: Lane, error: BaseException) -> bool:
        """Return True if the lane's first message is to be tried again. Otherwise the caller removes it."""
        if isinstance(error, Reject):
            return False
        fault = find_fault(error)
        if lane.error_type is None:
            lane.successes_before = self._successes
            if fault is not Fault.MESSAGE:
                self._working.clear()
        else:
            self._failing -= Counter([lane.error_type])
        lane.error_type = type(error)
        self._failing[type(error)] += 1
        lane.is_stalled = self.is_outage(error, fault)
        if lane.is_stalled:
            self._outage_error = describe_error(error)
            if isinstance(error, Unavailable) and error.stops_all:
                self._suspend(error.retry_after)
            return True
        lane.attempts += 1
        if not isinstance(self._options.attempts, Default):
            return lane.attempts < self._options.attempts
        is_broken = fault is Fault.MESSAGE and self._update_broken(lane, type(error))
        return lane.attempts < self._options.attempts and not is_broken

    def _update_broken(self, lane: Lane, error_type: type[BaseException]) -> bool:
        now = self._timers.clock()
        known_type, died_at = self._broken.pop(lane.name, (None, 0.0))
        has_died_alone = lane.attempts >= self._options.attempts and self._successes > lane.successes_before
        if not (has_died_alone or (known_type is error_type and now - died_at < BROKEN_SECONDS)):
            return False
        self._broken[lane.name] = (error_type, now)
        if len(self._broken) > WINDOW_PLACES:
            del self._broken[next(iter(self._broken))]
        return True

    # ---- outages

    def is_outage(self, error: BaseException, fault: Fault) -> bool:
        if not isinstance(self._options.attempts, Default):
            return isinstance(error, Unavailable)
        if fault is Fault.UNKNOWN:
            return self._failing[type(error)] > max(1, len(self._working))
        return fault is Fault.DEPENDENCY

    @property
    def is_suspended(self) -> bool:
        """True while a call that starts is the probe of a declared outage."""
        return self._is_suspended

    def resume(self) -> None:
        """End a declared outage, because its probe has succeeded."""
        self._is_suspended = False
        self._end_outage()

    def repeat_probe(self) -> None:
        """Probe again at once if a bad message has left it open whether a declared outage is over."""
        if self._is_suspended:
            self._probe()

    def _suspend(self, seconds: float | None) -> None:
        if seconds and (self._probes or not self._is_suspended or seconds > self._timers.remaining(PROBE)):
            self._timers.start(PROBE, seconds, self._probe)
        self._is_suspended = True
        self._may_probe = False

    def _plan_probe(self) -> None:
        if (self._stalled or self._is_suspended) and PROBE not in self._timers:
            self._timers.start(PROBE, RETRY_DELAYS.full_delay(self._probes + 1), self._probe)

    def _probe(self) -> None:
        self._probes += 1
        self._may_probe = True
        if self._stalled and not (self._is_suspended and self._ready):
            lane = min(self._stalled, key=lambda each: each.probes)
            lane.probes += 1
            del self._stalled[lane]
            self._ready.append(lane)
        if self._lanes:
            self._plan_probe()  # this one may hang
        self._on_ready()

    def _end_outage(self) -> None:
        for lane in self._stalled:
            lane.is_stalled = False  # so that its success does not wake the lanes that stall again
        self._ready += self._stalled
        self._stalled.clear()
        self._probes = 0
        self._timers.cancel(PROBE)
