"""Put new readings beside the few stored ones that they can affect.

The column `_was` is null in a new row. In a stored row, it has the results that the table holds, so that the
caller can tell whether appending the new rows is enough.
"""

from __future__ import annotations

from collections.abc import Collection

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from spark.gold import readings
from spark.gold.readings import IS_REPLACED, MAY_BE_LATEST, SERIES, SERIES_HASH, with_sql
from spark.gold.values import INTERVAL_NUMBER, INTERVAL_SECONDS

RESULTS = "struct(time, repeated)"
IS_NEW = "_was IS NULL"
IS_REVISED = f"_was IS NOT NULL AND _was != {RESULTS}"
MAX_RANGES = 20  # in one filter


def sharing(rows: DataFrame, others: DataFrame | None, key: str = SERIES_HASH) -> DataFrame:
    """Return those of *rows* whose *key* occurs in *others*, or all if *others* is None."""
    if others is None:
        return rows
    wanted = others.selectExpr(f"{key} AS _wanted").hint("broadcast")
    return rows.join(wanted, F.expr(f"{key} = _wanted"), "left_semi")


def in_intervals(column: str, numbers: Collection[int]) -> str:
    """Return SQL that selects the times in these intervals. Ranges let a reader skip most of a file."""
    starts = sorted(number for number in numbers if number - 1 not in numbers)
    ends = sorted(number + 1 for number in numbers if number + 1 not in numbers)
    if len(starts) > MAX_RANGES:
        return f"(floor(unix_seconds({column}) / {INTERVAL_SECONDS}) IN {tuple(sorted(numbers))})"
    ranges = (
        f"{column} >= timestamp_seconds({start * INTERVAL_SECONDS}L)"
        f" AND {column} < timestamp_seconds({end * INTERVAL_SECONDS}L)"
        for start, end in zip(starts, ends, strict=True)
    )
    return f"({' OR '.join(ranges) or 'false'})"


def with_clocks(new: DataFrame, same_hours: DataFrame) -> DataFrame:
    """Place the replaced times of *new*, and those of the same series in the stored *same_hours*."""
    stored = sharing(same_hours, new.select(*SERIES).distinct()).select(*new.columns)
    stored = sharing(stored, new.union(stored).where(IS_REPLACED).select(*SERIES).distinct())
    stored = with_sql(stored, _was=RESULTS, time=f"if({IS_REPLACED}, received_at, time)")
    return readings.follow_device_clock(new.unionByName(stored, allowMissingColumns=True))


def with_same_intervals(new: DataFrame, stored: DataFrame) -> DataFrame:
    """Return *new* and the *stored* readings of the same series and interval, with the repeats marked."""
    start = f"timestamp_seconds({INTERVAL_NUMBER} * {INTERVAL_SECONDS}) AS time"
    touched = new.selectExpr(*SERIES, start).distinct()
    stored = sharing(stored.where(MAY_BE_LATEST), touched, f"xxhash64({SERIES_HASH}, {INTERVAL_NUMBER})")
    stored = with_sql(stored.select(*new.columns), _was=RESULTS, used="true")
    return readings.arranged(new.unionByName(stored, allowMissingColumns=True), may_repeat=True)
