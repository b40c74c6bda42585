"""Decide whether missing offsets could have held rows that pass Spark's pushed-down filters."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable
from typing import Any

from spark.log.plan import Hole

COMPARISONS: dict[str, Callable[[Any, Any], bool]] = {  # by class name, since Spark 4.0 lacks the classes
    "EqualTo": operator.eq,
    "GreaterThan": operator.gt,
    "GreaterThanOrEqual": operator.ge,
    "LessThan": operator.lt,
    "LessThanOrEqual": operator.le,
    "In": lambda value, values: value in values,
}


def may_match(hole: Hole, filters: Iterable[Any]) -> bool:
    """A hole has no date and hour, so any filter on those excludes it."""
    place = {"node": hole.node, "epoch": hole.epoch, "date": None, "hour": None}
    for each in filters:
        compare = COMPARISONS.get(type(each).__name__)
        if compare and (column := ".".join(each.attribute)) in place:
            value = place[column]
            if value is None or not compare(value, each.value):
                return False
    return True
