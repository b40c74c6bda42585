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
PAUSES_PER_DAY = 12  # the newest are kept
RECENT_DAYS = 14  # on which a series has readings; their pauses give its usual gap
USUAL_SHARE = 0.75  # of the pauses are no longer than the usual gap
RESET_FRACTION = 0.1  # a smaller fall is rounding, a correction, or a reading out of order


def _increase(earlier: str, later: str) -> str:
    """Return SQL for a meter's step. A value that falls far has started again from zero."""
    is_reset = f"{earlier} - {later} > {RESET_FRACTION} * abs({earlier})"
    return f"if({is_reset}, {later}, {later} - coalesce({earlier}, {later}))"


def _pause(partition: str) -> str:
    """Return SQL for the seconds without a reading between an interval, or a day, and the one before."""
    return f"double(first) - lag(double(last)) OVER ({partition} ORDER BY last)"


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
        f"slice(sort_array(collect_list(struct(last, pause)), false).pause, 1, {PAUSES_PER_DAY}) AS pauses",
    )
    rows = with_sql(intervals, pause=_pause(f"{OF_SERIES}, date"))
    days = rows.groupBy(*SERIES, F.col("date").alias("day")).agg(*map(F.expr, measures))
    return with_sql(days, date="trunc(day, 'month')", pauses="array_compact(pauses)")


def unlinked_days(days: DataFrame) -> DataFrame:
    """Return the days on which a series does not start from the last value before them."""
    rows = with_sql(days, expected=PREVIOUS_VALUE).where("NOT previous_value <=> expected")
    return rows.selectExpr("string(day)").distinct()


def latest(days: DataFrame) -> DataFrame:
    """The usual gap is a quantile of the recent pauses between intervals, which neither an outage nor a burst
    changes. A single pause may be an outage, so then the gaps within the intervals count instead.
    """
    within_day = "coalesce(pauses, array())" if "pauses" in days.columns else "array()"
    age = f"count(*) OVER ({OF_SERIES} ORDER BY last ROWS BETWEEN CURRENT ROW AND {RECENT_DAYS} FOLLOWING)"
    rows = with_sql(days, pause=_pause(OF_SERIES), age=age)
    recent = f"if(age <= {RECENT_DAYS}, concat({within_day}, array(pause)), NULL)"
    measures = (
        "max(last) AS time",
        "max_by(number, last) AS number",
        "max_by(text, last) AS text",
        "sum(readings) AS readings",
        "double(max(last)) - double(min(first)) AS span",
        f"sort_array(array_compact(flatten(collect_list({recent})))) AS pauses",
    )
    usual_gap = f"""CASE size(pauses)
        WHEN 0 THEN try_divide(nullif(span, 0), readings - 1)
        WHEN 1 THEN coalesce(try_divide(nullif(span - pauses[0], 0), readings - 2), pauses[0])
        ELSE element_at(pauses, int(size(pauses) * {USUAL_SHARE})) END"""
    sensors = with_sql(rows.groupBy(*SERIES).agg(*map(F.expr, measures)), usual_gap=usual_gap)
    limit = f"greatest(coalesce({DEAD_AFTER} * usual_gap, {LONE_READING_SECONDS}), {MIN_SILENCE_SECONDS})"
    silent_after = f"timestamp_seconds(unix_seconds(time) + ceil({limit}))"
    return with_sql(sensors, silent_after=silent_after).drop("span", "pauses")
