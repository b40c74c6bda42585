"""Decide which messages a handler gets next. Its `FailurePolicy` says what a failure means.

Messages wait in lanes, and lanes take turns. Each lane is in one state:

    ready     it waits for a free call
    running   its first messages are in a call
    resting   its first message has failed, and waits until the policy wakes it
    stalled   it waits for the end of an `Outage`, and uses no attempt

A failed batch is not repeated at once. Its lanes are put into smaller groups, and wait for their `Turns`.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice

from broker.app.batch_size import BatchSize
from broker.app.failures import describe_error
from broker.app.handler import Handler
from broker.app.outage import Outage
from broker.app.sessions import Delivery
from broker.app.timers import Timers
from broker.app.turns import STALLED, Half, Lane, Turns
from broker.errors import Unavailable
from broker.queues.storage.lanes import UNORDERED, lane_name
from broker.runtime.backoff import Backoff

RETRY_DELAYS = Backoff(first=1.0, maximum=30.0)
WAKE = "wake"

Item = tuple[Lane, Delivery]


class LaneObserver:
    """The events that a schedule reports to its failure policy."""

    def release(self, lane: Lane) -> None:
        """Note that the lane's turn has ended. If the lane is resting, arrange to wake it."""

    def record_arrival(self, lane: Lane, is_new: bool) -> None:
        """Note that the lane has got a message."""

    def end_rest(self, lane: Lane) -> None:
        """Wake the lane now, if it has been released and is resting."""

    def record_success(self, lanes: list[Lane]) -> None:
        """Note a successful call, before its messages leave their lanes."""

    def forget(self, lane: Lane) -> None:
        """Note that a message which had failed has left the lane."""


class Schedule:
    """*on_ready* is called when a timer has made `take` worth calling."""

    def __init__(self, handler: Handler, timers: Timers, on_ready: Callable[[], None]) -> None:
        options = self._options = handler.options
        self.timers = timers
        self._on_ready = on_ready
        self.size = 0  # of all lanes
        self._lanes: dict[str, Lane] = {}
        self._ready = Turns()
        self.retry_delay = RETRY_DELAYS.full_delay
        self.outage = Outage(self._ready, timers, self.retry_delay, on_ready)
        self.batch = BatchSize(options.batch or 1)
        self.observer = LaneObserver()
        self.outage_type: type[BaseException] | None = None  # of the latest error that has stalled a lane
        self.last_rejectable_offset = 0  # up to here, an operator has made the next failure final

    @property
    def has_ready(self) -> bool:
        return bool(self._ready) and (self.outage.may_probe or not self.outage.is_suspended)

    def can_fill(self, count: int) -> bool:
        """Return True if waiting would not make the next call larger."""
        if self.outage.is_suspended or self._ready.next_group() is not None:
            return True
        lanes = islice(self._ready.lanes(None), count)
        return self.size >= count and sum(len(lane.deliveries) for lane in lanes) >= count

    def deliveries(self) -> list[Delivery]:
        return [delivery for lane in self._lanes.values() for delivery in lane.deliveries]

    def list_failed(self) -> list[Lane]:
        """Return the lanes whose first message has failed."""
        return [lane for lane in self._lanes.values() if lane.has_failed and lane.deliveries[0].error]

    def add(self, delivery: Delivery) -> None:
        order = self._options.order
        name = str(delivery.message.id) if order == (UNORDERED,) else lane_name(delivery.message, order)
        lane = self._lanes.get(name)
        if delivery.is_recall:
            if delivery.last_rejectable_offset:
                self._retry_all(delivery.last_rejectable_offset)
            elif lane is not None:
                self._recall(lane, delivery.offset)
            delivery.ack()
            return
        is_new = lane is None
        if lane is None:
            lane = self._lanes[name] = Lane(name)
        lane.deliveries.append(delivery)
        self.size += 1
        self.observer.record_arrival(lane, is_new)
        if is_new:
            self._ready.add(lane)

    def _recall(self, lane: Lane, offset: int) -> None:
        """Have a message rejected now, or else at its turn. A call that is running may still succeed."""
        for delivery in lane.deliveries:
            if delivery.offset == offset:
                delivery.is_recalled = True
                self._reject_recalled(lane)
                return

    def _reject_recalled(self, lane: Lane) -> None:
        if not lane.deliveries[0].is_recalled:
            return
        self.observer.end_rest(lane)
        if lane in self.outage:
            self.outage.free([lane])
        if lane in self._ready and lane.deliveries[0].discard_if_unwanted():
            self.remove_first(lane)

    def _retry_all(self, last_rejectable_offset: int) -> None:
        self.last_rejectable_offset = last_rejectable_offset
        for lane in self.list_failed():
            self.observer.end_rest(lane)
        self.outage.end()

    def take(self) -> list[Item]:
        """Return the messages of the next call, if any. Pass each of their lanes to `release` afterwards.

        A probe gets a call of its own. Messages that may have crashed a worker share none with others.
        """
        items: list[Item] = []
        if not self.has_ready:
            return items
        group = self._ready.start_turn()
        while len(items) < self.batch.limit and (lane := next(iter(self._ready.lanes(group)), None)):
            while lane.deliveries and lane.deliveries[0].discard_if_unwanted():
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
                if delivery.crashes != first.crashes or delivery.is_outdated or delivery.is_recalled:
                    break
                items.append((lane, delivery))
        return items

    def release(self, lane: Lane) -> None:
        """Give a running lane its next state."""
        if not lane.deliveries:
            del self._lanes[lane.name]
        elif not (lane.is_resting or lane.is_stalled):
            self._ready.add(lane)
        self.outage.release(lane)
        self.observer.release(lane)
        if lane.has_failed:  # a recall may have come during the call
            self._reject_recalled(lane)

    def wake(self, lane: Lane) -> None:
        """End the rest of a lane that has been released."""
        lane.is_resting = False
        self._ready.add(lane)
        self.timers.start(WAKE, 0, self._on_ready)  # the caller may be in the middle of `take`

    # ---- outcomes

    def remove_first(self, lane: Lane) -> None:
        lane.deliveries.popleft()
        self.size -= 1
        if lane.has_failed or lane.attempts:
            lane.forget_failures()
            self.observer.forget(lane)

    def record_success(self, lanes: list[Lane]) -> None:
        """Remove the messages of a call that has succeeded. *lanes* has the lane of each."""
        self.observer.record_success(lanes)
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
            first.tried_alone_at = self.timers.clock()
        if is_outage and (not first.has_failed or first.is_stalled):
            for lane in lanes:
                lane.group = lane.group or STALLED
        elif len(lanes) == 1:
            first.isolate(first.limit if is_outage else max(1, count // 2))
        else:
            halves = [Half(is_nested=isinstance(first.group, Half)) for _ in range(2)]
            for index, lane in enumerate(lanes):
                lane.group = halves[2 * index // len(lanes)]

    def rest(self, lane: Lane, error: BaseException) -> None:
        """Let the lane's first message wait for a retry, in a call of its own."""
        lane.deliveries[0].error = describe_error(error)
        lane.is_resting = True
        lane.is_stalled = False
        lane.isolate(1)

    def stall(self, lane: Lane, error: BaseException) -> None:
        """Let the lane wait for the end of an outage."""
        lane.deliveries[0].error = describe_error(error)
        lane.error_type = self.outage_type = type(error)
        lane.is_resting = False
        lane.is_stalled = True
        if isinstance(error, Unavailable) and error.stops_all:
            self.outage.suspend(error.retry_after)

    def reject_first(self, lane: Lane, error: str) -> None:
        lane.deliveries[0].reject(error)
        self.remove_first(lane)
