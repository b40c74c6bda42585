"""Decide which messages a handler gets next, and what a failure means. This module does no I/O.

Messages wait in lanes, and lanes take turns. Each lane is in one state:

    ready     it waits for a free call
    running   its first messages are in a call
    resting   its first message is to blame for a failure, has used an attempt, and waits for its own timer
    stalled   an outage is to blame, so no attempt is used

Stalled lanes share one timer, which lets one of them *probe*. If that succeeds, all are ready again. The
success of another lane does not show that the outage is over, because it may not have used the dependency.
It only earns an extra probe.

A failed batch is not repeated at once. Its lanes are put into smaller groups, and wait for their `Turns`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from itertools import islice
from math import inf
from operator import attrgetter

from broker.app.failures import Fault, describe_error, find_fault
from broker.app.handler import Options
from broker.app.sessions import Delivery
from broker.app.timers import Timers
from broker.app.turns import STALLED, Half, Lane, Turns
from broker.config.schema import Default
from broker.errors import Reject, Unavailable
from broker.queues.handlers.reports import WINDOW_PLACES
from broker.queues.storage.lanes import lane_name
from broker.runtime.backoff import Backoff

RETRY_DELAYS = Backoff(first=1.0, maximum=30.0)
BROKEN_SECONDS = 90.0  # slower messages cannot pile up, so they get all attempts
RECENT_SECONDS = 60.0  # lanes that begin to fail this close together probably have the same cause
OVERDUE_SECONDS = 30.0  # the least time between two extra probes of one lane
PROBE = "probe"
EXTRA_PROBE = "extra probe"

Item = tuple[Lane, Delivery]


class Schedule:
    """*on_ready* is called when a timer has made `take` worth calling."""

    def __init__(self, options: Options, timers: Timers, on_ready: Callable[[], None]) -> None:
        self._options = options
        self._timers = timers
        self._on_ready = on_ready
        self.size = 0  # of all lanes
        self._lanes: dict[str, Lane] = {}
        self._ready = Turns()
        self._stalled: dict[Lane, None] = {}
        self._failing: Counter[type[BaseException]] = Counter()  # lanes, by their error
        self._working: set[str] = set()  # the lanes that have succeeded since another began to fail
        self._successes = 0
        # The lanes whose previous message died of an error while other lanes worked, and when. The same error
        # then gets no retry, or a broken device would fill the queue.
        self._broken: dict[str, tuple[type[BaseException], float]] = {}
        self._probes = 0
        self._extra_probe: Lane | None = None  # until its call has ended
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
        if self._is_suspended or self._ready.next_group() is not None:
            return True
        lanes = islice(self._ready.lanes(None), count)
        return self.size >= count and sum(len(lane.deliveries) for lane in lanes) >= count

    def deliveries(self) -> list[Delivery]:
        return [delivery for lane in self._lanes.values() for delivery in lane.deliveries]

    def add(self, delivery: Delivery) -> None:
        name = lane_name(delivery.message.topic_name, self._options.order)
        lane = self._lanes.get(name)
        if lane is None:
            lane = self._lanes[name] = Lane(name)
            if name in self._broken:
                lane.isolate(1)
            self._ready.add(lane)
        lane.deliveries.append(delivery)
        self.size += 1

    def take(self, limit: int) -> list[Item]:
        """Return the messages of the next call, if any. Pass each of their lanes to `release` afterwards.

        A probe, or a message that may have crashed a worker, gets a call of its own.
        """
        items: list[Item] = []
        if not self.has_ready:
            return items
        group = self._ready.start_turn()
        while len(items) < limit and (lane := next(iter(self._ready.lanes(group)), None)):
            while lane.deliveries and lane.deliveries[0].discard_if_outdated():
                self.remove_first(lane)
            if not lane.deliveries:
                self._ready.remove(lane, group)
                self.release(lane)
            elif lane.is_stalled or lane.deliveries[0].crashes or self._is_suspended:
                if items:
                    break
                self._ready.remove(lane, group)
                self._may_probe = False
                return [(lane, lane.deliveries[0])]
            else:
                self._ready.remove(lane, group)
                count = min(limit - len(items), lane.limit or limit)
                for index, delivery in enumerate(islice(lane.deliveries, count)):
                    if index and (delivery.crashes or delivery.is_outdated):
                        break
                    items.append((lane, delivery))
        return items

    def release(self, lane: Lane) -> None:
        """Give a running lane its next state."""
        if lane is self._extra_probe:
            self._extra_probe = None
        if not lane.deliveries:
            del self._lanes[lane.name]
        elif lane.is_stalled:
            self._stalled[lane] = None
        elif lane.is_resting:
            self._timers.start(lane, RETRY_DELAYS.full_delay(lane.attempts), partial(self._wake, lane))
        else:
            self._ready.add(lane)
        self._plan_probe()

    def _wake(self, lane: Lane) -> None:
        lane.is_resting = False
        self._ready.add(lane)
        self._on_ready()

    # ---- outcomes

    def remove_first(self, lane: Lane) -> None:
        lane.deliveries.popleft()
        self.size -= 1
        if lane.error_type is not None:
            self._failing -= Counter([lane.error_type])
            lane.error_type = None
            lane.attempts = 0
            lane.tried_alone_at = -inf
            lane.is_stalled = lane.is_resting = False
            if not (self._failing or self._is_suspended):
                self._end_outage()

    def record_success(self, lane: Lane) -> None:
        """Remove the lane's first message, which has been handled."""
        if lane.is_stalled and not self._is_suspended:
            self._end_outage()
        if self._stalled and EXTRA_PROBE not in self._timers:
            self._timers.start(EXTRA_PROBE, RETRY_DELAYS.full_delay(1), self._probe_overdue)
        if lane.limit is None or lane.error_type is not None:
            lane.group = lane.limit = None
        else:  # it has had a bad message, so it stays apart until it is empty, and its calls double in size
            lane.limit += 1
        self._successes += 1
        self._broken.pop(lane.name, None)
        self.remove_first(lane)
        if self._failing and len(self._working) < WINDOW_PLACES:
            self._working.add(lane.name)

    def regroup(self, lanes: list[Lane], count: int, is_outage: bool) -> None:
        """Narrow down the cause of a failed call with *count* messages. Call this before `record_failure`.

        An outage casts no suspicion, except on lanes that fail again after it has ended for another.
        """
        first = lanes[0]
        if len(lanes) == 1:
            first.tried_alone_at = self._timers.clock()
        if is_outage and (first.error_type is None or first.is_stalled):
            for lane in lanes:
                lane.group = lane.group or STALLED
        elif len(lanes) == 1:
            first.isolate(first.limit if is_outage else max(1, count // 2))
        else:
            halves = [Half(is_nested=isinstance(first.group, Half)) for _ in range(2)]
            for index, lane in enumerate(lanes):
                lane.group = halves[2 * index // len(lanes)]

    def record_failure(self, lane: Lane, error: BaseException) -> bool:
        """Return True if the lane's first message is to be tried again. Otherwise the caller removes it."""
        if isinstance(error, Reject):
            return False
        fault = find_fault(error)
        if lane.error_type is None:
            lane.successes_before = self._successes
            lane.failing_since = self._timers.clock()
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
        lane.is_resting = True
        lane.isolate(1)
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
            # Lanes that have long been failing by themselves must not use up the probes of a later outage.
            boundary = max(lane.failing_since for lane in self._stalled) - RECENT_SECONDS
            recent = [lane for lane in self._stalled if lane.failing_since > boundary]
            earlier = [lane for lane in self._stalled if lane.failing_since <= boundary]
            for lanes in [recent + earlier] if self._is_suspended or not earlier else [recent, earlier]:
                self._start_probe(min(lanes, key=attrgetter("tried_alone_at")))
        if self._lanes:
            self._plan_probe()  # this one may hang
        self._on_ready()

    def _probe_overdue(self) -> None:
        """Probe a lane that has waited for as long as it had been failing, so its extra probes get rarer."""
        if self._is_suspended or self._extra_probe is not None:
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
        del self._stalled[lane]
        self._ready.add(lane)

    def _end_outage(self) -> None:
        for lane in self._stalled:
            lane.is_stalled = False  # so that its success does not wake the lanes that stall again
            self._ready.add(lane)
        self._stalled.clear()
        self._probes = 0
        self._timers.cancel(PROBE)
        self._timers.cancel(EXTRA_PROBE)
