"""Keep the order in which a handler's lanes get their calls, and which of them may share a batch.

A batch has lanes of one *group*, so a lane that is under suspicion fails no call of the others:

    None       the lanes without a failure
    STALLED    those that have waited for an outage
    a Half     half of the lanes of a failed call
    the lane   a lane that has failed by itself
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from math import inf

from broker.app.sessions import Delivery

STALLED = "stalled"


@dataclass(eq=False, slots=True)
class Lane:
    name: str
    deliveries: deque[Delivery] = field(default_factory=deque)
    group: object = None
    limit: int | None = None  # of its messages in one call
    # These describe the first message:
    attempts: int = 0
    is_resting: bool = False
    is_stalled: bool = False
    has_failed: bool = False
    failing_since: float = 0.0
    error_type: type[BaseException] | None = None
    tried_alone_at: float = -inf

    def record_failure(self, now: float) -> None:
        if not self.has_failed:
            self.has_failed = True
            self.failing_since = now

    def forget_failures(self) -> None:
        self.has_failed = False
        self.attempts = 0
        self.tried_alone_at = -inf
        self.is_stalled = self.is_resting = False

    def isolate(self, limit: int | None) -> None:
        self.group = self
        self.limit = limit


@dataclass(eq=False, slots=True)
class Half:
    is_nested: bool  # in another half


class Turns:
    """The ready lanes. The one that has waited longest chooses the group of the next call.

    Halves wait apart, and get every other call. Nested ones go first, because only the failures of single
    lanes tell an outage from a bad message.
    """

    def __init__(self) -> None:
        self._groups: dict[object, OrderedDict[Lane, None]] = {}
        self._order: OrderedDict[Lane, object] = OrderedDict()  # with their groups
        self._halves: OrderedDict[object, None] = OrderedDict()
        self._was_half = False

    def __bool__(self) -> bool:
        return bool(self._groups)

    def __contains__(self, lane: Lane) -> bool:
        return lane in self._order or lane in self._groups.get(lane.group, ())

    def add(self, lane: Lane) -> None:
        group = lane if lane.is_stalled else lane.group  # a probe goes alone
        if group not in self._groups:
            self._groups[group] = OrderedDict()
        self._groups[group][lane] = None
        if isinstance(group, Half):
            self._halves[group] = None
            self._halves.move_to_end(group, last=not group.is_nested)
        else:
            self._order[lane] = group

    def remove(self, lane: Lane, group: object) -> None:
        self._order.pop(lane, None)
        del self._groups[group][lane]
        if not self._groups[group]:
            del self._groups[group]
            self._halves.pop(group, None)

    def lanes(self, group: object) -> Iterable[Lane]:
        return self._groups.get(group, ())

    def next_group(self) -> object:
        if self._halves and not (self._was_half and self._order):
            return next(iter(self._halves))
        return next(iter(self._order.values()))

    def start_turn(self) -> object:
        """Return the group whose turn it is."""
        group = self.next_group()
        self._was_half = isinstance(group, Half)
        return group
