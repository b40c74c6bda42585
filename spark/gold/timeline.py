"""The data of the report's plot of rates, at a resolution that suits the period."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from spark.gold.rows import added
from spark.silver.scan import read_chunks, row_groups
from spark.silver.times import EPOCH, MICROSECOND
from spark.storage import Location

SECOND = 1_000_000
MAX_BUCKETS = 120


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
