"""The data of the report's plots of decoded values: each series along its own event times."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from spark.gold.columns import Row, read
from spark.gold.decoding import SPAN, VALUE_KEYS, measurements
from spark.gold.rows import added, best
from spark.gold.timeline import Buckets
from spark.silver.scan import row_groups
from spark.silver.values import MAX_EXACT_INTEGER
from spark.storage import Location

FEATURED_SERIES = 6
CANDIDATES_PER_RULE = 200
MAX_SERIES = 5000  # of one page
PAGE_BUCKETS = 150_000  # shared by its series
MAX_SERIES_BUCKETS = 1000
MAX_NAME_CHARACTERS = 200
# With more than this, plots come from the intervals of gold/values instead of silver/points.
DETAILED_POINTS = 4_000_000
DETAILED_FILES = 2000
CLOCK_FIELD = re.compile(
    r"(^|[./])(ts[it]?|time|timestamp|last_seen|uptime\w*|bdseq|seq|(message_?)?id)$", re.IGNORECASE
)
BY_FREQUENCY = [
    ("count", "descending"),
    ("series", "ascending"),
    ("field", "ascending"),
    ("rule", "ascending"),
]


def key_of(row: Row) -> tuple[str, ...]:
    return tuple(row[name] for name in VALUE_KEYS)


def choose_featured(totals: pa.Table) -> list[Row]:
    """Prefer values that change and are not clocks, then a variety of rules and fields, then frequency."""
    ranked = []
    for rule in totals["rule"].unique().to_pylist():
        fields: Counter[str] = Counter()
        ranks: Counter[tuple[bool, int]] = Counter()
        for row in best([totals.filter(pc.field("rule") == rule)], BY_FREQUENCY, CANDIDATES_PER_RULE):
            varies = 0 < row["max"] - row["min"] < MAX_EXACT_INTEGER  # beyond that: an outlier or an ID
            is_dull = not varies or CLOCK_FIELD.search(row["field"]) is not None
            tier = (is_dull, fields[row["field"]])
            ranked.append(((tier, ranks[tier], -row["count"], rule), row))
            fields[row["field"]] += not is_dull
            ranks[tier] += 1
    ranked.sort(key=lambda each: each[0])
    return [row for _, row in ranked[:FEATURED_SERIES]]


class Plots:
    """Up to *limit* of the series in the files *values* whose names contain each word of *search*."""

    def __init__(
        self, values: Sequence[Location], points: Sequence[Location], search: str, limit: int
    ) -> None:
        self.values = values
        self.points = points
        self.total = 0
        self.series: list[Row] = []  # the featured ones first
        merges = SPAN | {"topic": "min"}
        for totals in added(read(values, [*VALUE_KEYS, *merges]), VALUE_KEYS, merges):
            for word in search.split():
                totals = totals.filter(pc.match_substring(_joined(totals), word, ignore_case=True))
            self.total = len(totals)
            candidates = [*choose_featured(totals), *best([totals], BY_FREQUENCY, limit)]
            self.series = list({key_of(row): row for row in candidates}.values())[:limit]
        if self.series:
            self._add_buckets()

    def _source(self) -> Iterator[pa.Table]:
        if len(self.points) <= DETAILED_FILES:
            groups = row_groups(self.points, ())
            if sum(group.rows for group in groups) <= DETAILED_POINTS:
                return measurements(groups)
        return read(self.values, [*VALUE_KEYS, *SPAN])

    def _add_buckets(self) -> None:
        """Give each series `buckets`: the columns of SPAN for equal parts of its own time span."""
        length = min(MAX_SERIES_BUCKETS, PAGE_BUCKETS // len(self.series))
        chosen = pa.Table.from_pylist(self.series)
        keys = _joined(chosen).combine_chunks()
        widths = pc.add(pc.divide(pc.subtract(chosen["last"], chosen["first"]), length), 1)

        def numbered(rows: pa.Table) -> pa.Table:
            index = pc.index_in(_joined(rows), value_set=keys)
            bucket = pc.divide(pc.subtract(rows["first"], chosen["first"].take(index)), widths.take(index))
            rows = rows.select(list(SPAN)).append_column("index", index).append_column("bucket", bucket)
            return rows.filter((pc.field("bucket") >= 0) & (pc.field("bucket") < length))

        for series in self.series:
            series["buckets"] = {name: [] for name in SPAN}
        for table in added(map(numbered, self._source()), ["index", "bucket"], SPAN):
            groups = table.sort_by("bucket").group_by("index", use_threads=False)
            for row in groups.aggregate([(name, "list") for name in SPAN]).to_pylist():
                self.series[row["index"]]["buckets"] = {name: row[f"{name}_list"] for name in SPAN}

    def featured(self) -> dict[str, Any]:
        """Return the first few series on one time axis, as `values` of the JSON report."""
        featured = self.series[:FEATURED_SERIES]
        if not featured:
            return {"total": 0, "at": [], "series": []}
        axis = Buckets.covering(min(row["first"] for row in featured), max(row["last"] for row in featured))
        result = []
        for series in featured:
            merged: dict[int, list[tuple[int, float, float, float]]] = {}
            columns = (series["buckets"][name] for name in ("first", "count", "sum", "min", "max"))
            for first, count, total, low, high in zip(*columns, strict=True):
                number = min(max((first - axis.start) // axis.width, 0), axis.length - 1)
                merged.setdefault(number, []).append((count, total, low, high))
            row = {name: series[name] for name in ("rule", "topic", "series", "field", "count", "min", "max")}
            row |= {name: [None] * axis.length for name in ("means", "lows", "highs")}
            for number, parts in merged.items():
                counts, totals, lows, highs = zip(*parts, strict=True)
                row["means"][number] = _mean(sum(counts), sum(totals), min(lows), max(highs))
                row["lows"][number] = min(lows)
                row["highs"][number] = max(highs)
            result.append(row)
        return {"total": self.total, "at": axis.milliseconds(), "series": result}

    def explorer(self) -> dict[str, Any]:
        """Return all series for the page's script. `at` counts milliseconds from `start`."""
        result = []
        for series in self.series:
            buckets = series["buckets"]
            row: Row = {name: _shortened(series[name]) for name in VALUE_KEYS}
            row |= {name: series[name] for name in ("count", "min", "max")}
            row["start"] = series["first"] // 1000
            row["at"] = [first // 1000 - row["start"] for first in buckets["first"]]
            row["means"] = list(map(_mean, *(buckets[name] for name in ("count", "sum", "min", "max"))))
            if buckets["min"] != buckets["max"]:
                row |= {"lows": buckets["min"], "highs": buckets["max"]}
            result.append(row)
        return {"total": self.total, "featured": FEATURED_SERIES, "series": result}


def _joined(rows: pa.Table) -> pa.ChunkedArray:
    return pc.binary_join_element_wise(*(rows[name] for name in VALUE_KEYS), "\0")


def _shortened(name: str) -> str:
    half = MAX_NAME_CHARACTERS // 2
    return name if len(name) <= MAX_NAME_CHARACTERS else f"{name[:half]}…{name[-half:]}"


def _mean(count: int, total: float, low: float, high: float) -> float:
    return min(high, max(low, float(f"{total / count:.12g}")))  # the sum may overflow
