"""Recognize the outage of an unknown dependency by the number of lanes that wait with the same error.

Suppose an API answers 500 for twenty devices, while a heartbeat that needs no API succeeds. That success says
nothing about the twenty messages.
"""

from __future__ import annotations

from collections import Counter

from broker.app.turns import Lane
from broker.errors import DestinationSuspected
from broker.queues.handlers.reports import WINDOW_PLACES
from broker.runtime.outages import is_unrecognized


def may_be_shared(lane: Lane, error: BaseException) -> bool:
    """Return True if the failures of other lanes can make *error* an outage.

    Messages that wait on this guess must leave room for later ones, since only those can prove it wrong.
    """
    is_crowding = lane.deliveries[0].is_crowding and not isinstance(
        error, TimeoutError | DestinationSuspected
    )
    return is_unrecognized(error) and not is_crowding


class SharedErrors:
    def __init__(self) -> None:
        self._errors: dict[Lane, type[BaseException]] = {}  # of each lane's first message
        self._counts: Counter[type[BaseException]] = Counter()
        self._from_data: set[type[BaseException]] = set()
        self._working: set[str] = set()  # the lanes that have succeeded while others wait

    def is_outage(self, lane: Lane) -> bool:
        """Return True if other lanes have this lane's error too, and fewer lanes succeed."""
        kind = self._errors.get(lane)
        if kind is None or kind in self._from_data:
            return False
        return self._counts[kind] > max(1, len(self._working))

    def record_failure(self, lane: Lane, error: BaseException) -> None:
        kind = type(error) if may_be_shared(lane, error) else None
        if kind is self._errors.get(lane):
            return
        self.forget(lane)
        if kind is not None:
            self._errors[lane] = kind
            self._counts[kind] += 1
            self._working.discard(lane.name)

    def record_success(self, lanes: list[Lane]) -> None:
        if self._errors and len(self._working) < WINDOW_PLACES:
            self._working.update(lane.name for lane in lanes)

    def blame_data(self, lane: Lane) -> None:
        """Note that a later message of the lane has succeeded, so its error is no outage in any lane."""
        if lane in self._errors:
            self._from_data.add(self._errors[lane])

    def forget(self, lane: Lane) -> None:
        if (kind := self._errors.pop(lane, None)) is None:
            return
        self._counts[kind] -= 1
        if not self._counts[kind]:
            del self._counts[kind]
            self._from_data.discard(kind)
        if not self._errors:
            self._working.clear()
