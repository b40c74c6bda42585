"""Summarize readings in the order of their time: by interval, by day, and as each sensor's latest value."""

from __future__ import annotations

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from spark.gold import meters
from spark.gold.readings import MAY_BE_LATEST, SERIES, SERIES_HASH, arrival_order, with_sql
from spark.gold.traffic import DEAD_AFTER, MIN_SILENCE_SECONDS
from spark.gold.values import INTERVAL, STATISTICS

OF_SERIES = f"PARTITION BY {', '.join(SERIES)}"
PREVIOUS_VALUE = f"lag(last_value) IGNORE NULLS OVER ({OF_SERIES} ORDER BY last)"
LONE_READING_SECONDS = 86_400  # until a sensor with one reading counts as silent
PAUSES_PER_DAY = 12  # the newest are kept
RECENT_DAYS = 14  # on which a series has readings; their pauses give its usual gap
USUAL_SHARE = 0.75  # of the pauses are no longer than the usual gap
TIMED = "struct(number, unix_seconds(time) AS second)"  # an item of `numbers`
# What an update needs of an interval that it computes again.
STORED = "struct(numbers, hash_before, hash_after, increase, carried)"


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
    rows = with_sql(rows, _rank=f"row_number() {in_order}")
    measures = (
        *STATISTICS,
        "avg(number) AS mean",
        "min_by(number, if(number IS NULL, NULL, _rank)) AS first_value",
        "max_by(number, if(number IS NULL, NULL, _rank)) AS last_value",
        f"sort_array(collect_list(if(number IS NULL, NULL, struct(_rank, {TIMED} AS t)))).t AS numbers",
        "count_if(used) AS readings",
        "max_by(_sent, _rank) AS number",
        "max_by(text, _rank) AS text",
    )
    rows = rows.groupBy(*keys).agg(*map(F.expr, measures)).drop("_hash")
    return with_sql(rows, numbers=f"if({meters.is_calm('numbers')}, {meters.ends('numbers')}, numbers)")


def _with_neighbours(rows: DataFrame) -> DataFrame:
    """Give intervals or days the numbers `_before` and `_after` them, and a hash of each that matters."""
    in_order = f"{OF_SERIES}, size(numbers) > 0 ORDER BY last"
    earlier = f"OVER ({in_order} ROWS BETWEEN {meters.CONTEXT} PRECEDING AND 1 PRECEDING)"
    later = f"OVER ({in_order} ROWS BETWEEN 1 FOLLOWING AND {meters.CONTEXT} FOLLOWING)"
    rows = with_sql(
        rows,
        _before=meters.tail(f"flatten(collect_list({meters.tail('numbers')}) {earlier})"),
        _after=meters.head(f"flatten(collect_list({meters.head('numbers')}) {later})"),
    )
    rows = with_sql(rows, _end=f"concat({meters.tail('concat(_before, numbers)')}, _after)")
    return with_sql(
        rows,
        hash_before="if(size(numbers) > 0, xxhash64(_before), NULL)",
        hash_after=f"if(size(numbers) > 0 AND NOT {meters.is_calm('_end')}, xxhash64(_after), NULL)",
    )


def with_increase(intervals: DataFrame, other_days: DataFrame | None = None) -> DataFrame:
    """Add `previous_value` and `increase`. *other_days* has `by_day` of the days that *intervals* lacks."""
    return with_sql(_with_context(intervals, other_days), increase=_increase())


def _with_context(intervals: DataFrame, other_days: DataFrame | None) -> DataFrame:
    if other_days is not None:
        intervals = intervals.unionByName(other_days.select(*SERIES, "last", "last_value", "numbers"), True)
    rows = _with_neighbours(with_sql(intervals, previous_value=PREVIOUS_VALUE))
    return with_sql(rows.where("event_time IS NOT NULL"), _all="concat(_before, numbers, _after)")


def _increase() -> str:
    return f"""CASE
        WHEN size(numbers) = 0 THEN NULL
        WHEN {meters.is_calm("_all")} THEN last_value - coalesce(previous_value, first_value)
        ELSE {meters.increase("_all", "size(_before)", "size(_before) + size(numbers) - 1")} END"""


def updated(
    new: DataFrame, stored: DataFrame, is_outdated: str, other_days: DataFrame | None, keeps_increases: bool
) -> DataFrame:
    """Return the rows of gold/intervals: *new* from `by_interval`, and those of *stored* that still hold.

    *keeps_increases* says that old days have just been deleted. The part of an increase that came from
    their readings is then `carried`, for as long as the numbers before the interval stay the same.
    """
    old = stored.selectExpr(*new.columns, f"{STORED} AS _old", f"{is_outdated} AS _is_outdated")
    same_interval = f"OVER ({OF_SERIES} ORDER BY event_time RANGE BETWEEN CURRENT ROW AND CURRENT ROW)"
    rows = with_sql(new.unionByName(old, True), _old=f"first(_old) IGNORE NULLS {same_interval}")
    rows = _with_context(rows.where("_is_outdated IS NOT TRUE"), other_days)
    is_same = "_old.numbers = numbers AND _old.hash_before = hash_before AND _old.hash_after <=> hash_after"
    rows = with_sql(rows, _own=f"if({is_same} AND _old.carried IS NULL, _old.increase, {_increase()})")
    carried = "if(_old.hash_before = hash_before, _old.carried, NULL)"
    if keeps_increases:
        is_first = f"size(_before) < {meters.CONTEXT} AND _old.numbers = numbers"
        carried = f"if({is_first}, nullif(_old.increase - _own, 0), {carried})"
    rows = with_sql(with_sql(rows, carried=carried), increase="_own + coalesce(carried, 0)")
    return rows.drop(*(name for name in rows.columns if name.startswith("_")))


def by_day(intervals: DataFrame) -> DataFrame:
    """From gold/intervals: one row per series and day. `date` is the first of the month."""
    measures = (
        "sum(readings) AS readings",
        "min(first) AS first",
        "max(last) AS last",
        "min_by(previous_value, last) AS previous_value",
        "max_by(last_value, if(last_value IS NULL, NULL, last)) AS last_value",
        f"flatten(sort_array(collect_list(struct(last, {meters.ends('numbers')} AS ends))).ends) AS numbers",
        "min_by(hash_before, if(count > 0, last, NULL)) AS hash_before",
        "max_by(hash_after, if(count > 0, last, NULL)) AS hash_after",
        "max_by(number, last) AS number",
        "max_by(text, last) AS text",
        f"slice(sort_array(collect_list(struct(last, pause)), false).pause, 1, {PAUSES_PER_DAY}) AS pauses",
    )
    rows = with_sql(intervals, pause=_pause(f"{OF_SERIES}, date"))
    days = rows.groupBy(*SERIES, F.col("date").alias("day")).agg(*map(F.expr, measures))
    return with_sql(
        days, date="trunc(day, 'month')", pauses="array_compact(pauses)", numbers=meters.ends("numbers")
    )


def unlinked_days(days: DataFrame) -> DataFrame:
    """Return the days whose increases were computed beside other numbers than the present ones."""
    links = "struct(previous_value, hash_before, hash_after)"
    rows = with_sql(with_sql(days, _old=links), previous_value=PREVIOUS_VALUE)
    rows = _with_neighbours(rows).where(f"NOT _old <=> {links}")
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
