"""The data of the report's plots of decoded values."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Callable
from datetime import timedelta
from functools import reduce
from itertools import pairwise
from operator import and_
from typing import Any, NamedTuple

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from spark.gold.intervals import IS_MISMATCH
from spark.gold.readings import SERIES, SERIES_HASH
from spark.gold.values import INTERVAL_SECONDS, IS_MEASUREMENT, SPAN_MERGES
from spark.silver.times import CURRENT_SECONDS, EPOCH
from spark.silver.values import MAX_EXACT_INTEGER
from spark.tables.base import Table
from spark.tables.guest import checkpointed
from spark.wording import MISMATCH_ADVICE, mismatch

SECOND = 1_000_000
FEATURED_SERIES = 6
CANDIDATES_PER_RULE = 200
MAX_SERIES = 5000  # of one page
PAGE_BUCKETS = 150_000  # shared by its series
MAX_SERIES_BUCKETS = 1000
MAX_METERS = 200  # whose consumption is plotted
MAX_HOURLY_BARS = 8 * 24
MAX_AXIS_BUCKETS = 120
MAX_NAME_CHARACTERS = 200
DETAILED_POINTS = 4_000_000  # with more, plots come from the intervals of gold/values
GAP_FACTOR = 5  # a pause this many times the usual one interrupts a line
TIME_FIELD = r"(?i)(^|[./])(ts[it]?|time|timestamp|last_seen)$"  # not listed if its values are times
CLOCK_FIELD = re.compile(
    r"(^|[./])(ts[it]?|time|timestamp|last_seen|uptime\w*|bdseq|seq|(message_?)?id)$", re.IGNORECASE
)

Row = dict[str, Any]


class Axis(NamedTuple):
    """Consecutive intervals of equal width, in microseconds."""

    start: int
    width: int
    length: int

    @classmethod
    def covering(cls, first: int, last: int) -> Axis:
        """Divide a period evenly, so that no interval is partly empty. Each lasts a second or more."""
        span = max(last - first + 1, SECOND)
        length = min(span // SECOND, MAX_AXIS_BUCKETS)
        return cls(first, -(-span // length), length)

    def milliseconds(self) -> list[int]:
        return [(self.start + number * self.width) // 1000 for number in range(self.length)]


class Bucket(NamedTuple):
    """Consecutive values of one series. Times are in microseconds."""

    first: int
    last: int
    size: int
    sum: float
    min: float
    max: float

    @property
    def mean(self) -> float:
        return min(self.max, max(self.min, float(f"{self.sum / self.size:.12g}")))  # the sum may overflow


def choose_featured(candidates: list[Row]) -> list[Row]:
    """Prefer values that change and are not clocks, then longer ones, then variety, then frequency."""
    ranked = []
    fields: Counter[tuple[str, str]] = Counter()
    ranks: Counter[tuple[str, bool, bool, int]] = Counter()
    for row in candidates:
        rule = row["rule"]
        varies = 0 < row["max"] - row["min"] < MAX_EXACT_INTEGER  # beyond that: an outlier or an ID
        is_dull = not varies or CLOCK_FIELD.search(row["field"]) is not None
        is_brief = row["last"] - row["first"] < INTERVAL_SECONDS * SECOND
        tier = (is_dull, is_brief, fields[rule, row["field"]])
        ranked.append(((tier, ranks[rule, *tier], -row["count"], rule), row))
        fields[rule, row["field"]] += not is_dull
        ranks[rule, *tier] += 1
    ranked.sort(key=lambda each: each[0])
    return [row for _, row in ranked[:FEATURED_SERIES]]


def find_gaps(buckets: list[Bucket]) -> list[int]:
    """Return the indexes of the buckets that follow an unusually long silence."""
    pauses = [after.first - one.last for one, after in pairwise(buckets)]
    usual = [(pause, 1) for pause in pauses]
    usual += [
        ((each.last - each.first) // (each.size - 1), each.size - 1) for each in buckets if each.size > 1
    ]
    usual = sorted(each for each in usual if each[0])  # repeated times say nothing about the pace
    remaining = sum(weight for _, weight in usual) / 2
    for pace, weight in usual:
        remaining -= weight
        if remaining <= 0:
            limit = max(GAP_FACTOR * pace, (buckets[-1].last - buckets[0].first) // MAX_AXIS_BUCKETS)
            return [index for index, pause in enumerate(pauses, 1) if pause > max(limit, SECOND)]
    return []


class Plots:
    """Up to *limit* of the series in *values* whose names contain each word of *search*."""

    def __init__(
        self, values: DataFrame | None, points: Callable[[], DataFrame | None], search: str, limit: int
    ) -> None:
        """*values* is of gold/values. *points* returns the same period of gold/readings, if it is small."""
        self.total = 0
        self.series: list[Row] = []  # the featured ones first
        if values is None:
            return
        names = F.lower(F.concat_ws("\0", *SERIES))
        self._is_match = reduce(and_, map(names.contains, search.lower().split()), F.lit(True))
        values = values.withColumns({name: F.unix_micros(name) for name in ("first", "last")})
        totals = values.groupBy(*SERIES).agg(*map(F.expr, (*SPAN_MERGES, "min(topic) AS topic")))
        is_clock = F.col("field").rlike(TIME_FIELD) & (F.col("max") >= CURRENT_SECONDS[0])
        with checkpointed(totals.where(~is_clock).selectExpr("*", f"{SERIES_HASH} AS hash")) as totals:
            self._choose(totals, values, points, limit)

    def _choose(
        self,
        totals: DataFrame,
        values: DataFrame,
        points: Callable[[], DataFrame | None],
        limit: int,
    ) -> None:
        [(self.total, point_count)] = totals.agg(F.count_if(self._is_match), F.sum("count")).collect()
        if not self.total:
            return
        totals = totals.where(self._is_match)
        rank = F.expr("row_number() OVER (PARTITION BY rule ORDER BY count DESC, series, field)")
        candidates = totals.withColumn("rank", rank).where(f"rank <= {CANDIDATES_PER_RULE}").collect()
        featured = choose_featured([row.asDict() for row in sorted(candidates, key=lambda row: row["rank"])])
        frequent = totals.orderBy(F.desc("count"), "series", "field", "rule").limit(limit)
        rows = (*featured, *(row.asDict() for row in frequent.collect()))
        self.series = list({_key(row): row for row in rows}.values())[:limit]
        detailed = points() if point_count <= DETAILED_POINTS else None
        if detailed is not None:
            same = ("number AS sum", "number AS min", "number AS max")
            times = ("unix_micros(time) AS first", "unix_micros(time) AS last")
            values = detailed.where(IS_MEASUREMENT).selectExpr(*SERIES, "1L AS count", *same, *times)
        is_featured = F.col("hash").isin([row["hash"] for row in featured])
        self._add_buckets(values, frequent.union(totals.where(is_featured)).distinct())

    def _add_buckets(self, values: DataFrame, chosen: DataFrame) -> None:
        """Divide the time span of each series into equal parts."""
        length = min(MAX_SERIES_BUCKETS, PAGE_BUCKETS // len(self.series))
        chosen = chosen.selectExpr("hash", "first AS start", f"(last - first) DIV {length} + 1 AS width")
        rows = values.withColumn("hash", F.expr(SERIES_HASH)).join(chosen.hint("broadcast"), "hash")
        buckets = rows.groupBy("hash", F.expr("(first - start) DIV width")).agg(*map(F.expr, SPAN_MERGES))
        names = ("first", "last", "count", "sum", "min", "max")
        lists = buckets.repartition("hash").groupBy("hash").agg(F.collect_list(F.struct(*names)).alias("all"))
        # Python receives lists of numbers much faster than lists of rows.
        columns = lists.selectExpr("hash", *(f"all.{name}" for name in names)).collect()
        found = {row[0]: sorted(map(Bucket, *row[1:])) for row in columns}
        for series in self.series:
            series["buckets"] = found.get(series["hash"], [])

    def featured(self) -> dict[str, Any]:
        """Return the first few series, as `values` of the JSON report."""
        featured = self.series[:FEATURED_SERIES]
        if not featured:
            return {"total": 0, "at": [], "series": []}
        axis = Axis.covering(min(row["first"] for row in featured), max(row["last"] for row in featured))
        result = []
        for series in featured:
            merged: dict[int, list[Bucket]] = {}
            for bucket in series["buckets"]:
                number = min(max((bucket.first - axis.start) // axis.width, 0), axis.length - 1)
                merged.setdefault(number, []).append(bucket)
            row = {name: series[name] for name in ("rule", "topic", "series", "field", "count", "min", "max")}
            row |= {name: [None] * axis.length for name in ("means", "lows", "highs")}
            for number, parts in merged.items():
                _, _, sizes, sums, lows, highs = zip(*parts, strict=True)
                row["means"][number] = Bucket(0, 0, sum(sizes), sum(sums), min(lows), max(highs)).mean
                row["lows"][number] = min(lows)
                row["highs"][number] = max(highs)
            result.append(row)
        return {"total": self.total, "at": axis.milliseconds(), "series": result}

    def explorer(self, intervals: Table | None = None) -> dict[str, Any]:
        """Return all series for the page's script. `at` counts milliseconds from `start`.

        With gold/intervals, each declared meter also gets a series of its consumption.
        """
        result = []
        for series in self.series:
            buckets: list[Bucket] = series["buckets"]
            row: Row = {name: _shortened(series[name]) for name in SERIES}
            row |= {name: series[name] for name in ("count", "min", "max")}
            row["start"] = series["first"] // 1000
            row["at"] = [bucket.first // 1000 - row["start"] for bucket in buckets]
            row["means"] = [bucket.mean for bucket in buckets]
            if any(bucket.min != bucket.max for bucket in buckets):
                row |= {"lows": [each.min for each in buckets], "highs": [each.max for each in buckets]}
            if gaps := find_gaps(buckets):
                row["gaps"] = gaps
            result.append(row)
        increases = self._increases(intervals) if intervals is not None and self.series else []
        series_list = [*increases[:1], *result, *increases[1:]]
        return {"total": self.total + len(increases), "featured": FEATURED_SERIES, "series": series_list}

    def _increases(self, intervals: Table) -> list[Row]:
        """Return the increases of meters by hour, or by day for a long period. Lifetime totals come first."""
        plotted = {_key(row) for row in self.series if not CLOCK_FIELD.search(row["field"])}
        first = min(row["first"] for row in self.series) // SECOND
        last = max(row["last"] for row in self.series) // SECOND
        unit, width = ("hour", 3600) if last - first <= MAX_HOURLY_BARS * 3600 else ("day", 86_400)
        since, until = (f"{EPOCH + timedelta(seconds=each):%Y-%m-%dT%H}" for each in (first, last + 3600))
        if (rows := intervals.find(intervals.partitions(since, until))) is None:
            return []
        rows = rows.where("meter IN ('total', 'counter') AND increase IS NOT NULL")
        rows = rows.withColumn("bar", F.expr(f"floor(unix_seconds(event_time) / {width})"))
        rows = rows.where(f"bar BETWEEN {first // width} AND {last // width}").where(self._is_match)
        measures = ("sum(increase) AS increase", "sum(unexplained) AS unexplained", "max(meter) AS meter")
        bars = rows.groupBy(*SERIES, "bar").agg(*map(F.expr, measures))
        meters = bars.groupBy(*SERIES).agg(
            F.expr("sort_array(collect_list(struct(bar, increase))) AS bars"), *map(F.expr, measures)
        )
        ranked = meters.where("size(bars) > 1").orderBy(F.desc("meter"), F.size("bars").desc(), *SERIES)
        result = []
        columns = (*SERIES, "bars.bar", "bars.increase", f"if({IS_MISMATCH}, unexplained, NULL)")
        for *key, numbers, sums, unexplained in ranked.limit(MAX_METERS).selectExpr(*columns).collect():
            if tuple(key) in plotted and math.isfinite(sum(sums)):
                row: Row = dict(zip(SERIES, map(_shortened, key), strict=True))
                row["field"] += f": increase per {unit}"
                row |= {"count": len(sums), "min": min(sums), "max": max(sums), "sum": sum(sums)}
                row |= {"start": numbers[0] * width * 1000, "bar": width * 1000, "means": sums}
                row["at"] = [(number - numbers[0]) * width * 1000 for number in numbers]
                if unexplained is not None:
                    row["mismatch"] = f"The pipeline {mismatch(sum(sums), unexplained)}. {MISMATCH_ADVICE}"
                result.append(row)
        return result


def _key(row: Row) -> tuple[str, ...]:
    return tuple(row[name] for name in SERIES)


def _shortened(name: str) -> str:
    half = MAX_NAME_CHARACTERS // 2
    return name if len(name) <= MAX_NAME_CHARACTERS else f"{name[:half]}…{name[-half:]}"
