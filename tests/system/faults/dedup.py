"""A producer whose repeated messages the broker must recognize."""

from __future__ import annotations

from tests.system.faults.killer import reachable

PLACES_OF_A_PUBLISH = (
    *("PUBLISH arrives", "append note", "append message", "append delivery", "route", "close batch"),
    *("commit", "release", "PUBACK leaves"),
)
POINTS = [
    point
    for place in PLACES_OF_A_PUBLISH
    for when in ("before", "after")
    if reachable(point := f"{place}: {when}")
]
