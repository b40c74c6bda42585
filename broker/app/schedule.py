"""Decide which messages a handler gets next. `Blame` says what a failure means. This module does no I/O.

Messages wait in lanes, and lanes take turns. Each lane is in one state:

    ready     it waits for a free call
    running   its first messages are in a call
    resting   its first message has failed, and waits for its own timer
    stalled   it waits for the end of an `Outage`, and uses no attempt

A failed batch is not repeated at once. Its lanes are put into smaller groups, and wait for their `Turns`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import islice
from math import inf

from broker.app.batch_size import BatchSize
from broker.app.blame import Blame, Verdict
from broker.app.handler import Handler
from broker.app.outage import Outage
from broker.app.sessions import Delivery
from broker.app.timers import Timers
from broker.app.turns import STALLED, Half, Lane, Turns
from broker.app.unfit import UnfitLanes
from broker.errors import Unavailable
from broker.queues.storage.lanes import UNORDERED, lane_name
from broker.runtime.backoff import MAX_GROWTH_STEPS, Backoff

RETRY_DELAYS = Backoff(first=1.0, maximum=30.0)

Item = tuple[Lane, Delivery]


class Schedule:
    """*on_ready* is called when a timer has made `take` worth calling."""

    def __init__(self, handler: Handler, timers: Timers, on_ready: Callable[[], None]) -> None:
        options = self._options = handler.options
        self._timers = timers
        self._on_ready = on_ready
        self.size = 0  # of all lanes
        self._lanes: dict[str, Lane] = {}
        self._ready = Turns()
        self.blame = Blame(options.attempts, timers.clock)
        self.outage = Outage(
            self._ready, timers, RETRY_DELAYS.full_delay, on_ready, self.blame.shared.is_outage
        )
        self.unfit = UnfitLanes(self.blame, timers, handler.has_one_lane)
        self.batch = BatchSize(options.batch or 1)

    @property
    def has_ready(self) -> bool:
        return bool(self._ready) and (self.outage.may_probe or not self.outage.is_suspended)

    @property
    def is_held_up(self) -> bool:
        """True if messages wait for a dependency or for a fix."""
        return self.outage.is_confirmed or (bool(self.unfit.lanes) and self.blame.is_handler_failing)

    def can_fill(self, count: int) -> bool:
        """Return True if waiting would not make the next call larger."""
        if self.outage.is_suspended or self._ready.next_group() is not None:
            return True
        lanes = islice(self._ready.lanes(None), count)
        return self.size >= count and sum(len(lane.deliveries) for lane in lanes) >= count

    def deliveries(self) -> list[Delivery]:
        return [delivery for lane in self._lanes.values() for delivery in lane.deliveries]

    def add(self, delivery: Delivery) -> None:
        order = self._options.order
        name = str(delivery.message.id) if order == (UNORDERED,) else lane_name(delivery.message, order)
        lane = self._lanes.get(name)
        if lane is None:
            lane = self._lanes[name] = Lane(name)
            if self.blame.is_broken(name):
                lane.isolate(1)
            self._ready.add(lane)
        lane.deliveries.append(delivery)
        self.size += 1
        self.unfit.record_arrival(lane)
        if lane.is_unproven and len(lane.deliveries) == 2:
            lane.tried_alone_at = -inf  # it probes next, because the new message may succeed

    def take(self) -> list[Item]:
        """Return the messages of the next call, if any. Pass each of their lanes to `release` afterwards.

        A probe gets a call of its own. Messages that may have crashed a worker share none with others.
        """
        items: list[Item] = []
        if not self.has_ready:
            return items
        group = self._ready.start_turn()
        while len(items) < self.batch.limit and (lane := next(iter(self._ready.lanes(group)), None)):
            while lane.deliveries and lane.deliveries[0].discard_if_outdated():
                self.remove_first(lane)
            if not lane.deliveries:
                self._ready.remove(lane, group)
                self.release(lane)
                continue
            first = lane.deliveries[0]
            is_alone = lane.is_stalled or first.is_last_chance or self.outage.is_suspended
            if items and (is_alone or first.crashes != items[0][1].crashes):
                break
            self._ready.remove(lane, group)
            if is_alone:
                self.outage.may_probe = False
                return [(lane, first)]
            if first.crashes and not items:
                self.batch.record_crashes(first.crashes)
            room = self.batch.limit - len(items)
            items.append((lane, first))
            for delivery in islice(lane.deliveries, 1, min(room, lane.limit or room)):
                if delivery.crashes != first.crashes or delivery.is_outdated:
                    break
                items.append((lane, delivery))
        return items

    def release(self, lane: Lane) -> None:
        """Give a running lane its next state."""
        if not lane.deliveries:
            del self._lanes[lane.name]
        elif lane.is_resting:
            seconds = RETRY_DELAYS.full_delay(lane.attempts or MAX_GROWTH_STEPS)  # an unfit one uses none
            self._timers.start(lane, seconds, partial(self._wake, lane))
        elif not lane.is_stalled:
            self._ready.add(lane)
        self.outage.release(lane)

    def _wake(self, lane: Lane) -> None:
        lane.is_resting = False
        self._ready.add(lane)
        self._on_ready()

    # ---- outcomes

    def remove_first(self, lane: Lane) -> None:
        lane.deliveries.popleft()
        self.size -= 1
        if lane.has_failed or lane.attempts:
            lane.forget_failures()
            self.blame.shared.forget(lane)
            self.unfit.lanes.pop(lane, None)

    def record_success(self, lanes: list[Lane]) -> None:
        """Remove the messages of a call that has succeeded. *lanes* has the lane of each."""
        self.blame.record_success(lanes)
        self.unfit.record_success()
        self.outage.record_success(lanes[0])
        self.batch.record_success(len(lanes))
        for lane in lanes:
            if lane.limit is None or lane.has_failed:
                lane.group = lane.limit = None
            else:  # it has had a bad message, so it stays apart until it is empty, and its calls double
                lane.limit += 1
            self.remove_first(lane)

    def regroup(self, lanes: list[Lane], count: int, is_outage: bool) -> None:
        """Narrow down the cause of a failed call with *count* messages. Call this before the verdict.

        An outage casts no suspicion, except on lanes that fail again after it has ended for another.
        """
        first = lanes[0]
        if len(lanes) == 1:
            first.tried_alone_at = self._timers.clock()
        if is_outage and (not first.has_failed or first.is_stalled):
            for lane in lanes:
                lane.group = lane.group or STALLED
        elif len(lanes) == 1:
            first.isolate(first.limit if is_outage else max(1, count // 2))
        else:
            halves = [Half(is_nested=isinstance(first.group, Half)) for _ in range(2)]
            for index, lane in enumerate(lanes):
                lane.group = halves[2 * index // len(lanes)]

    def postpone(self, lane: Lane, verdict: Verdict, error: BaseException) -> None:
        """Let the lane's first message wait for its next call."""
        self.unfit.lanes.pop(lane, None)
        lane.is_resting = verdict is Verdict.RETRY
        lane.is_stalled = not lane.is_resting
        lane.is_unproven = verdict is Verdict.UNPROVEN
        if lane.is_resting:
            lane.isolate(1)
        elif isinstance(error, Unavailable) and error.stops_all:
            self.outage.suspend(error.retry_after)
