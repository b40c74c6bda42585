"""Summarize readings in the order of their time: by interval, by day, and as each sensor's latest value."""

from __future__ import annotations

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from spark.gold.readings import MAY_BE_LATEST, SERIES, SERIES_HASH, arrival_order, with_sql
from spark.gold.traffic import DEAD_AFTER, MIN_SILENCE_SECONDS
from spark.gold.values import INTERVAL, STATISTICS

OF_SERIES = f"PARTITION BY {', '.join(SERIES)}"
PREVIOUS_VALUE = f"lag(last_value) IGNORE NULLS OVER ({OF_SERIES} ORDER BY last)"
LONE_READING_SECONDS = 86_400  # until a sensor with one reading counts as silent
RESET_FRACTION = 0.1  # a smaller fall is rounding, a correction, or a reading out of order


def _increase(earlier: str, later: str) -> str:
    """Return SQL for a meter's step. A value that falls far has started again from zero."""
    is_reset = f"{earlier} - {later} > {RESET_FRACTION} * abs({earlier})"
    return f"if({is_reset}, {later}, {later} - coalesce({earlier}, {later}))"


def by_interval(readings: DataFrame, interval: str = INTERVAL) -> DataFrame:
    """Summarize each interval by itself. `with_increase` then links it to the one before."""
    rows = readings.where(MAY_BE_LATEST).withColumn("event_time", F.window("time", interval)["start"])
    rows = with_sql(rows, _hash=f"xxhash64({SERIES_HASH}, event_time)", _sent="number")
    rows = with_sql(rows, number="if(used, number, NULL)")
    keys = ("_hash", *SERIES, "event_time")
    in_order = f"OVER (PARTITION BY {', '.join(keys)} ORDER BY time, {arrival_order(rows)}, _sent, text)"
    rows = with_sql(rows, _rank=f"row_number() {in_order}", _earlier=f"lag(number) IGNORE NULLS {in_order}")
    measures = (
        *STATISTICS,
        "avg(number) AS mean",
        "min_by(number, if(number IS NULL, NULL, _rank)) AS first_value",
        "max_by(number, if(number IS NULL, NULL, _rank)) AS last_value",
        f"sum({_increase('_earlier', 'number')}) AS inner_increase",
        "count_if(used) AS readings",
        "max_by(_sent, _rank) AS number",
        "max_by(text, _rank) AS text",
    )
    return rows.groupBy(*keys).agg(*map(F.expr, measures)).drop("_hash")


def with_increase(intervals: DataFrame, other_days: DataFrame | None = None) -> DataFrame:
    """Add `previous_value` and `increase`. *other_days* has `by_day` of the days that *intervals* lacks."""
    if other_days is not None:
        intervals = intervals.unionByName(other_days.select(*SERIES, "last", "last_value"), True)
    rows = with_sql(intervals, previous_value=PREVIOUS_VALUE).where("event_time IS NOT NULL")
    return with_sql(rows, increase=f"inner_increase + {_increase('previous_value', 'first_value')}")


def by_day(intervals: DataFrame) -> DataFrame:
    """From gold/intervals: one row per series and day. `date` is the first of the month."""
    measures = (
        "sum(readings) AS readings",
        "min(first) AS first",
        "max(last) AS last",
        "min_by(previous_value, last) AS previous_value",
        "max_by(last_value, if(last_value IS NULL, NULL, last)) AS last_value",
        "max_by(number, last) AS number",
        "max_by(text, last) AS text",
    )
    days = intervals.groupBy(*SERIES, F.col("date").alias("day")).agg(*map(F.expr, measures))
    return with_sql(days, date="trunc(day, 'month')")


def unlinked_days(days: DataFrame) -> DataFrame:
    """Return the days on which a series does not start from the last value before them."""
    rows = with_sql(days, expected=PREVIOUS_VALUE).where("NOT previous_value <=> expected")
    return rows.selectExpr("string(day)").distinct()


def latest(days: DataFrame) -> DataFrame:
    """The usual gap is the median of the days' mean gaps, so that an outage hardly changes it."""
    earlier = f"lag(double(last)) OVER ({OF_SERIES} ORDER BY last)"
    on_first_day = "try_divide(double(last) - double(first), readings - 1)"
    rows = with_sql(days, gap=f"coalesce((double(last) - {earlier}) / readings, {on_first_day})")
    measures = (
        "max(last) AS time",
        "max_by(number, last) AS number",
        "max_by(text, last) AS text",
        "sum(readings) AS readings",
        "percentile_approx(gap, 0.5) AS usual_gap",
    )
    limit = f"greatest(coalesce({DEAD_AFTER} * usual_gap, {LONE_READING_SECONDS}), {MIN_SILENCE_SECONDS})"
    sensors = rows.groupBy(*SERIES).agg(*map(F.expr, measures))
    return with_sql(sensors, silent_after=f"timestamp_seconds(unix_seconds(time) + ceil({limit}))")
