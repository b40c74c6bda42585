"""Summaries of points, and the balance between bronze and the results of decoding."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import reduce

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from spark.silver.layout import SERIES_TAG

HOUR = ("date", "hour")
SERIES = ("rule", "series", "field")
INTERVAL = "10 minutes"
# A device whose clock is unset or in another zone is placed by the time of arrival.
IS_PLAUSIBLE = "unix_seconds(received_at) - unix_seconds(event_time) BETWEEN -5 * 60 AND 366 * 24 * 60 * 60"
OUTCOMES = ("decoded", "quarantined", "unmatched")
COUNTS = ("bronze", *OUTCOMES, "pending")
MERGES = ("sum(count) AS count", "sum(sum) AS sum", "min(min) AS min", "max(max) AS max")
SPAN_MERGES = (*MERGES, "min(first) AS first", "max(last) AS last")


def measurements(points: DataFrame) -> DataFrame:
    """Return the numeric points with their `series` and `time`, without commands and bad values."""
    is_finite = "abs(number) < double('inf')"
    is_good = "NOT coalesce(try_element_at(tags, 'quality') RLIKE '^(bad|stale|-?[0-9]+)$', false)"
    rows = points.where(f"{is_finite} AND {is_good} AND NOT try_element_at(tags, 'command') <=> 'true'")
    return rows.selectExpr(
        "*",
        f"coalesce(try_element_at(tags, '{SERIES_TAG}'), topic) AS series",
        f"if({IS_PLAUSIBLE}, event_time, received_at) AS time",
    )


def intervals(rows: DataFrame, keys: Sequence[str], interval: str = INTERVAL) -> DataFrame:
    """Aggregate `measurements` by *keys* and by intervals, whose start is `event_time`."""
    measures = ("count(*) AS count", "sum(number) AS sum", "min(number) AS min", "max(number) AS max")
    spans = map(F.expr, (*measures, "min(time) AS first", "max(time) AS last"))
    grouped = rows.groupBy(*keys, F.window("time", interval)).agg(*spans)
    return grouped.withColumn("event_time", F.col("window.start")).drop("window")


def values(by_topic: DataFrame) -> DataFrame:
    """From `intervals` by hour, topic and series: one row per hour, series and interval."""
    return by_topic.groupBy(*HOUR, *SERIES, "event_time").agg(
        *map(F.expr, (*SPAN_MERGES, "min(topic) AS topic"))
    )


def series(by_topic: DataFrame) -> DataFrame:
    """From the same: one row per hour, rule, topic and field, whatever the sensor."""
    return by_topic.groupBy(*HOUR, "rule", "topic", "field").agg(*map(F.expr, MERGES))


def unmatched(rows: DataFrame) -> DataFrame:
    return rows.groupBy(*HOUR, "topic").agg(F.count("*").alias("messages"), F.sum("size").alias("bytes"))


def balance(sources: Mapping[str, Iterable[DataFrame]], is_decoded: str) -> DataFrame:
    """Check for each hour that each decoded message has one outcome, and points or a row in `empty`.

    *sources* has the keys `bronze`, `points`, `empty` and OUTCOMES. Counts alone would let a duplicate hide
    a loss, so the sums of a hash of the identities are compared too.
    """
    parts = []
    for role, tables in sources.items():
        for table in tables:
            rows = table.where("topic IS NOT NULL" if role == "bronze" else is_decoded)
            rows = rows.select(*HOUR, "node", "epoch", "offset")
            name = f"if({is_decoded}, 'bronze', 'pending')" if role == "bronze" else f"'{role}'"
            checksum = "shiftrightunsigned(xxhash64(node, epoch, offset), 36) AS checksum"
            rows = rows.distinct() if role == "points" else rows
            parts.append(rows.selectExpr(*HOUR, f"{name} AS role", checksum))

    def equals(role: str, *others: str) -> str:
        sign = f"CASE WHEN role = '{role}' THEN 1 WHEN role IN ({str(others)[1:-1]}) THEN -1 ELSE 0 END"
        return f"sum({sign}) = 0 AND sum({sign} * checksum) = 0"

    measures = (
        "count_if(role IN ('bronze', 'pending')) AS bronze",
        *(f"count_if(role = '{role}') AS {role}" for role in COUNTS[1:]),
        f"{equals('bronze', *OUTCOMES)} AND {equals('decoded', 'points', 'empty')} AS ok",
    )
    return reduce(DataFrame.union, parts).groupBy(*HOUR).agg(*map(F.expr, measures))
