"""The consumption of each meter by local hour, day and month, as the report shows it.

A figure is the sum of `increase` in gold/intervals. It is None if one of its intervals has a doubtful step.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta, tzinfo
from typing import Any, NamedTuple

from pyspark.sql import Column
from pyspark.sql import functions as F

from spark.gold.glitches import RESET_FRACTION
from spark.gold.intervals import IS_MISMATCH
from spark.gold.quantities import HOUSEKEEPING, QUANTITY
from spark.gold.readings import SERIES
from spark.silver.times import EPOCH, zone_offsets
from spark.tables.base import Table
from spark.wording import MISMATCH_ADVICE, mismatch

MAX_METERS = 200
MAX_HOURLY_BARS = 8 * 24
MAX_LISTED_DAYS = 62  # the newest of each meter
DAY_SECONDS = 86_400

Row = dict[str, Any]


class Part(NamedTuple):
    """The increase of a meter on one local day, or in one hour of that day."""

    day: int  # counted from 1970
    hour: int | None  # its start, in Unix seconds
    increase: float | None


@dataclass(frozen=True)
class Meter:
    names: Row  # by the columns of SERIES
    kind: str | None
    parts: list[Part]
    mismatch: str | None


class Consumption:
    """The meters in the local months that the Unix seconds from *first* to *last* touch.

    *is_chosen* selects rows of *intervals*. An undeclared series among those must also rise like a meter.
    """

    def __init__(self, intervals: Table, zone: tzinfo, first: int, last: int, is_chosen: Column) -> None:
        self._zone = zone
        self._first = first
        self._last = last
        self._is_hourly = last - first <= MAX_HOURLY_BARS * 3600
        self._meters = list(self._query(intervals, is_chosen))

    def _day_of(self, second: int) -> date:
        return (EPOCH + timedelta(seconds=second)).astimezone(self._zone).date()

    def _start_of(self, day: date) -> int:
        return int(datetime.combine(day, time(), self._zone).timestamp())

    def _query(self, intervals: Table, is_chosen: Column) -> Iterable[Meter]:
        start = self._start_of(self._day_of(self._first).replace(day=1))
        end = self._start_of((self._day_of(self._last).replace(day=1) + timedelta(days=31)).replace(day=1))
        since, until = (f"{EPOCH + timedelta(seconds=each):%Y-%m-%dT%H}" for each in (start, end + 3600))
        if (rows := intervals.find(intervals.partitions(since, until))) is None:
            return
        second = "unix_seconds(event_time)"
        changes = reversed(zone_offsets(self._zone, start, end))
        local = f"{second} + CASE {' '.join(f'WHEN {second} >= {at} THEN {by}' for at, by in changes)} END"
        hour = f"{second} - pmod({local}, 3600)"
        is_plotted = f"{self._is_hourly} AND {hour} BETWEEN {self._first - 3599} AND {self._last}"
        keys = (f"floor(({local}) / {DAY_SECONDS}) AS day", f"if({is_plotted}, {hour}, NULL) AS hour")
        measures = (
            *(
                f"sum({name}) AS {name}"
                for name in ("increase", "unexplained", "steady_increase", "small_falls")
            ),
            *(f"max({name}) AS {name}" for name in ("meter", "doubtful_step", "last_nonzero")),
        )
        rows = rows.where(is_chosen).where(f"{second} >= {start} AND {second} < {end}")
        parts = rows.groupBy(*SERIES, *map(F.expr, keys)).agg(*map(F.expr, measures))
        part = "struct(day, hour, if(doubtful_step IS NULL, increase, NULL) AS increase)"
        has_number = "coalesce(increase, doubtful_step) IS NOT NULL"
        listed = F.expr(f"collect_list(if({has_number}, {part}, NULL)) AS parts")
        meters = parts.groupBy(*SERIES).agg(listed, *map(F.expr, measures))
        is_meter = f"meter IS NOT NULL OR small_falls <= {RESET_FRACTION} * steady_increase"
        meters = meters.where(f"last_nonzero IS NOT NULL AND ({is_meter}) AND {QUANTITY} != {HOUSEKEEPING}")
        ranked = meters.orderBy(F.desc("meter"), *SERIES).limit(MAX_METERS)
        columns = ("meter", "increase", f"if({IS_MISMATCH}, unexplained, NULL) AS unexplained")
        # Python receives lists of numbers much faster than lists of rows.
        for row in ranked.selectExpr(
            *SERIES, *columns, "parts.day", "parts.hour", "parts.increase"
        ).collect():
            note = (
                row.unexplained
                and f"The pipeline {mismatch(row.increase, row.unexplained)}. {MISMATCH_ADVICE}"
            )
            names = {name: row[name] for name in SERIES}
            yield Meter(names, row.meter, list(map(Part, *row[-3:])), note or None)

    def figures(self) -> list[Row]:
        """Return `consumption` of the JSON report. Lifetime totals come first."""
        result = []
        for meter in self._meters:
            days = [(str(_date(part.day)), part.increase) for part in meter.parts]
            row = meter.names | {"meter": meter.kind, "mismatch": meter.mismatch}
            row["months"] = _sums((day[:7], increase) for day, increase in days)
            row["days"] = dict(list(_sums(days).items())[-MAX_LISTED_DAYS:])
            result.append(row)
        return result

    def bars(self) -> list[Row]:
        """Return a series for the page's script for each meter: by hour, or by day for a long period."""
        unit, width = ("hour", 3600) if self._is_hourly else ("day", DAY_SECONDS)
        result = []
        for meter in self._meters:
            sums = _sums((start, part.increase) for part in meter.parts if (start := self._bar_of(part)))
            known = [each for each in sums.values() if each is not None]
            if len(sums) > 1 and known:
                row = meter.names | {"field": f"{meter.names['field']}: increase per {unit}"}
                row |= {
                    "count": len(sums),
                    "min": min(known),
                    "max": max(known),
                    "sum": _total(sums.values()),
                }
                row |= {"start": min(sums) * 1000, "bar": width * 1000, "means": list(sums.values())}
                row["at"] = [start * 1000 - row["start"] for start in sums]
                result.append(row | {"mismatch": meter.mismatch})
        return result

    def _bar_of(self, part: Part) -> int | None:
        if self._is_hourly:
            return part.hour
        day = _date(part.day)
        return self._start_of(day) if self._day_of(self._first) <= day <= self._day_of(self._last) else None


def _date(day: int) -> date:
    return EPOCH.date() + timedelta(days=day)


def _sums(amounts: Iterable[tuple[Any, float | None]]) -> dict[Any, float | None]:
    groups = defaultdict(list)
    for key, amount in amounts:
        groups[key].append(amount)
    return {key: _total(groups[key]) for key in sorted(groups)}


def _total(amounts: Iterable[float | None]) -> float | None:
    total = sum(math.nan if each is None else each for each in amounts)
    return round(total, 9) if math.isfinite(total) else None
