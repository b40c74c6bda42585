"""The data of the report's plots over time, at a resolution that suits the period."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from spark.gold.decoding import SERIES, STATISTICS, measurements, merge_statistics
from spark.gold.rows import added, best, pieces
from spark.silver.scan import read_chunks, row_groups, topic_in
from spark.silver.times import EPOCH, MICROSECOND
from spark.silver.values import MAX_EXACT_INTEGER
from spark.storage import Location
from spark.tables import hour_in

SECOND = 1_000_000
HOUR = 3600 * SECOND
MAX_BUCKETS = 120
PLOTTED_SERIES = 6
CANDIDATES_PER_RULE = 200
HOURLY_FROM = 12 * HOUR  # longer periods are plotted from gold/series instead of silver/points
CLOCK_FIELD = re.compile(r"(^|[./])(ts|time|timestamp|last_seen|uptime\w*|bdseq)$", re.IGNORECASE)


class Buckets(NamedTuple):
    """Consecutive intervals of equal width, in microseconds."""

    start: int
    width: int
    length: int

    @classmethod
    def covering(cls, first: int, last: int) -> Buckets:
        """Divide a period evenly, so that no bucket is partly empty. Each lasts a second or more."""
        span = max(last - first + 1, SECOND)
        length = min(span // SECOND, MAX_BUCKETS)
        return cls(first, -(-span // length), length)

    def numbers(self, times: pa.ChunkedArray) -> pa.ChunkedArray:
        return pc.divide(pc.subtract(times.cast(pa.int64()), self.start), self.width)

    def milliseconds(self) -> list[int]:
        return [(self.start + number * self.width) // 1000 for number in range(self.length)]


def microseconds(text: str) -> int:
    return (datetime.fromisoformat(text).replace(tzinfo=UTC) - EPOCH) // MICROSECOND


def between(first: int, last: int) -> pc.Expression:
    received = pc.field("received_at").cast(pa.int64())
    return (received >= first) & (received <= last)


def detailed_rates(bronze: Sequence[Location], first: int, last: int, roots: Sequence[str]) -> dict[str, Any]:
    """Count messages in buckets shorter than the minutes of gold/rates. The last root takes the rest."""
    buckets = Buckets.covering(first, last)

    def counted(rows: pa.Table) -> pa.Table:
        root = pc.list_element(pc.split_pattern(rows["topic"], "/", max_splits=1), 0)
        bucket = buckets.numbers(rows["received_at"])
        return pa.table({"bucket": bucket, "root": root, "n": pa.repeat(1, len(rows)), "bytes": rows["size"]})

    where = pc.field("topic").is_valid() & between(first, last)
    chunks = read_chunks(row_groups(bronze), ["received_at", "topic", "size"], where)
    points: list[dict[str, Any]] = [
        {"at": at, "messages": dict.fromkeys(roots, 0), "bytes": 0} for at in buckets.milliseconds()
    ]
    for totals in added(map(counted, chunks), ["bucket", "root"], ["n", "bytes"]):
        for row in totals.to_pylist():
            point = points[row["bucket"]]
            point["messages"][row["root"] if row["root"] in roots else roots[-1]] += row["n"]
            point["bytes"] += row["bytes"] or 0
    return {"step_seconds": buckets.width / SECOND, "points": points}


def choose_series(totals: pa.Table) -> list[dict[str, Any]]:
    """Prefer values that change and are not clocks, then a variety of rules and fields, then frequency."""
    order = [("count", "descending"), ("topic", "ascending"), ("field", "ascending")]
    ranked = []
    for rule in totals["rule"].unique().to_pylist():
        fields: Counter[str] = Counter()
        ranks: Counter[tuple[bool, int]] = Counter()
        for row in best([totals.filter(pc.field("rule") == rule)], order, CANDIDATES_PER_RULE):
            varies = 0 < row["max"] - row["min"] < MAX_EXACT_INTEGER  # beyond that: an outlier or an ID
            is_dull = not varies or CLOCK_FIELD.search(row["field"]) is not None
            tier = (is_dull, fields[row["field"]])
            ranked.append(((tier, ranks[tier], -row["count"], rule), row))
            fields[row["field"]] += not is_dull
            ranks[tier] += 1
    ranked.sort(key=lambda each: each[0])
    return [row for _, row in ranked[:PLOTTED_SERIES]]


def decoded_values(
    hourly: Sequence[Location], points: Sequence[Location], first: int, last: int
) -> dict[str, Any]:
    """Return the mean, minimum and maximum of a few series in each bucket, by time of arrival."""
    totals = merge_statistics(pieces(hourly, *SERIES, *STATISTICS), SERIES)
    if not totals:
        return {"total": 0, "at": [], "series": []}
    chosen = {tuple(row[name] for name in SERIES): row for row in choose_series(totals[0])}
    topics = {topic for _, topic, _ in chosen}
    where = topic_in(topics) & pc.field("field").isin([field for _, _, field in chosen])
    if last - first >= HOURLY_FROM:
        hours = last // HOUR - first // HOUR + 1
        step = math.ceil(hours / MAX_BUCKETS)
        buckets = Buckets(first - first % HOUR, step * HOUR, math.ceil(hours / step))
        chunks = hourly_rows(hourly, where)
    else:
        buckets = Buckets.covering(first, last)
        groups = [group for group in row_groups(points, ["topic"]) if group.may_contain("topic", topics)]
        chunks = measurements(groups, where & between(first, last))
    for series in chosen.values():
        del series["sum"]
        series.update({name: [None] * buckets.length for name in ("means", "lows", "highs")})
    numbered = (rows.append_column("bucket", buckets.numbers(rows["received_at"])) for rows in chunks)
    for merged in merge_statistics(numbered, [*SERIES, "bucket"]):
        for row in merged.to_pylist():
            found = chosen.get(tuple(row[name] for name in SERIES))
            if found is not None and 0 <= row["bucket"] < buckets.length:
                mean = min(row["max"], max(row["min"], row["sum"] / row["count"]))  # the sum may overflow
                found["means"][row["bucket"]] = mean
                found["lows"][row["bucket"]] = row["min"]
                found["highs"][row["bucket"]] = row["max"]
    return {"total": len(totals[0]), "at": buckets.milliseconds(), "series": list(chosen.values())}


def hourly_rows(files: Sequence[Location], where: pc.Expression) -> Iterator[pa.Table]:
    for file in files:
        date, hour = hour_in(file)
        start = microseconds(date) + hour * HOUR
        for rows in pieces([file], *SERIES, *STATISTICS):
            yield rows.append_column("received_at", pa.repeat(start, len(rows))).filter(where)
