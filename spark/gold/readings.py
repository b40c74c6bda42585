"""The definition of a reading. The sensor tables, the report and `spark.frames` all start here.

Every point gives one row. It is `used` unless it is a command, has a bad quality or a fault value, or repeats
an earlier reading. No expression depends on the session's time zone.
"""

from __future__ import annotations

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from spark.silver.layout import SERIES_TAG
from spark.silver.marks import CLOCK_TAG, QUALITY_TAG, UNREAD_TIME_TAG

SERIES = ("rule", "series", "field")
# Spark compares numbers much faster than names, so sorts by series start with this.
SERIES_HASH = "xxhash64(rule, series, field)"
REPEAT_KEY = ("time", *SERIES, "number", "text")
ARRIVAL = ("date", "hour", "received_at", "node", "epoch", "offset")
MAX_AHEAD_SECONDS = 300
MAX_AGE_SECONDS = 366 * 86_400
TRUSTED_SECONDS = (-2_208_988_800, 4_102_444_800)  # 1900 to 2100, even for a clock that the rule trusts
LAG_SECONDS = "unix_seconds(received_at) - unix_seconds(event_time)"
MAY_REPEAT = "used AND time_source = 'device'"
IS_REPLACED = "time_source IN ('implausible', 'unreadable')"
# ON, OFF, ON within one tick of the device's clock ends in a repeat, which is still the latest value. Later
# repeats are ignored, so that a state that is sent for months does not tie all those hours to one interval.
PROMPT_SECONDS = 3600
MAY_BE_LATEST = f"(used OR repeated AND {LAG_SECONDS} <= {PROMPT_SECONDS})"
IS_SPARKPLUG = "topic RLIKE '^[^/]*/[^/]*/[ND](BIRTH|DEATH|DATA|CMD)/'"


def _tag(name: str) -> str:
    return f"try_element_at(tags, '{name}')"


# A code in a user's tag `quality` is passed on and used: 0 is good in OPC UA, and bad in OPC DA.
QUALITY = f"""CASE
    WHEN {_tag("command")} = 'true' AND {IS_SPARKPLUG} THEN 'command'
    WHEN {_tag(QUALITY_TAG)} IS NOT NULL THEN {_tag(QUALITY_TAG)}
    WHEN abs(number) >= double('inf') THEN 'fault'
    WHEN {_tag("quality")} IS NULL OR {_tag("quality")} RLIKE '(?i)^good' THEN 'good'
    WHEN {IS_SPARKPLUG} OR {_tag("quality")} RLIKE '(?i)^(bad|stale|uncertain)' THEN 'bad'
    ELSE 'code ' || {_tag("quality")} END"""
TIME_SOURCE = f"""CASE
    WHEN clock = 'arrival' THEN 'arrival'
    WHEN event_time IS NULL THEN if(unread_time IS NULL, 'arrival', 'unreadable')
    WHEN {LAG_SECONDS} BETWEEN -{MAX_AHEAD_SECONDS} AND {MAX_AGE_SECONDS} THEN 'device'
    WHEN clock = 'device' AND unix_seconds(event_time) BETWEEN {TRUSTED_SECONDS[0]} AND {TRUSTED_SECONDS[1]}
        THEN 'device'
    ELSE 'implausible' END"""


def with_sql(rows: DataFrame, **columns: str) -> DataFrame:
    """Add or replace columns, each given as SQL."""
    return rows.withColumns({name: F.expr(sql) for name, sql in columns.items()})


def classify(points: DataFrame, clock: str | None = None) -> DataFrame:
    """Add all that one point says about itself. *clock* applies where the rule trusts none."""
    rows = with_sql(
        points,
        series=f"coalesce({_tag(SERIES_TAG)}, topic)",
        quality=QUALITY,
        clock=f"coalesce({_tag(CLOCK_TAG)}, '{clock}')" if clock else _tag(CLOCK_TAG),
        unread_time=_tag(UNREAD_TIME_TAG),
    )
    return with_sql(
        with_sql(rows, time_source=TIME_SOURCE),
        time="if(time_source = 'device', event_time, received_at)",
        used="quality NOT IN ('bad', 'fault', 'command')",
        repeated="false",
    )


def arrival_order(rows: DataFrame) -> str:
    columns = rows.columns
    return ", ".join(name for name in ARRIVAL if name in columns)


def follow_device_clock(rows: DataFrame) -> DataFrame:
    """Place the readings whose time was replaced among the device times of their series and hour of arrival.

    A device's clock may be far from the broker's, so the time of arrival would put them out of order.
    """
    hour = "floor(unix_seconds(received_at) / 3600)"
    in_order = f"PARTITION BY {SERIES_HASH}, {', '.join(SERIES)}, {hour} ORDER BY {arrival_order(rows)}, time"
    clock = "struct(unix_micros(time) AS time, unix_micros(time) - unix_micros(received_at) AS ahead)"
    rows = with_sql(rows, _clock=f"if(time_source = 'device', {clock}, NULL)")
    rows = with_sql(
        rows,
        _newest=f"max(_clock) OVER ({in_order} ROWS UNBOUNDED PRECEDING)",
        _next=f"lead(_clock) IGNORE NULLS OVER ({in_order})",
    )
    shifted = "unix_micros(received_at) + coalesce(_newest.ahead, _next.ahead, 0)"
    limit = "if(_next.time >= _newest.time, _next.time, NULL)"
    rows = with_sql(rows, time=f"if({IS_REPLACED}, timestamp_micros(least({shifted}, {limit})), time)")
    return rows.drop("_clock", "_newest", "_next")


def mark_repeats(rows: DataFrame) -> DataFrame:
    """Of the classified rows with one series, device time and value, use only the first to arrive."""
    same = f"PARTITION BY {SERIES_HASH}, {', '.join(REPEAT_KEY)}, {MAY_REPEAT} ORDER BY {arrival_order(rows)}"
    rows = with_sql(rows, repeated=f"{MAY_REPEAT} AND row_number() OVER ({same}) > 1")
    return with_sql(rows, used="used AND NOT repeated")


def drop_repeats(stream: DataFrame) -> DataFrame:
    """The counterpart of `mark_repeats` for a stream, in which Spark can only drop them."""
    return stream.where(MAY_REPEAT).dropDuplicates([*REPEAT_KEY]).union(stream.where(f"NOT ({MAY_REPEAT})"))
