"""Decide from a segment's name whether it can hold rows that pass Spark's pushed-down filters."""

from __future__ import annotations

import datetime as dt
import operator
from collections.abc import Callable, Iterable
from typing import Any

from spark.log.plan import Hole, Step

COMPARISONS: dict[str, Callable[[Any, Any], bool]] = {  # by class name, since Spark 4.0 lacks the classes
    "EqualTo": operator.eq,
    "GreaterThan": operator.gt,
    "GreaterThanOrEqual": operator.ge,
    "LessThan": operator.lt,
    "LessThanOrEqual": operator.le,
    "In": lambda value, values: value in values,
}


def may_match(step: Step, filters: Iterable[Any]) -> bool:
    """A hole has no date and hour, so any filter on those excludes it."""
    place: dict[str, Any]
    if isinstance(step, Hole):
        place = {"node": step.node, "epoch": step.epoch, "date": None, "hour": None}
    else:
        date, hour = step.segment.hour
        place = {"node": step.segment.node, "epoch": step.segment.epoch}
        place |= {"date": dt.date.fromisoformat(date), "hour": hour}
    for each in filters:
        compare = COMPARISONS.get(type(each).__name__)
        if compare and (column := ".".join(each.attribute)) in place:
            value = place[column]
            if value is None or not compare(value, each.value):
                return False
    return True
