"""Keep the figures of misread series out of the sensor tables.

A finding names the misread series of a topic, and the field that shows the misreading. `gold/misread`
lists the days of arrival with such evidence, so one stray message costs a series one day.
The summaries of those days have a `count` of 0 and null figures. The readings stay as they are.
"""

from __future__ import annotations

from collections.abc import Collection

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from spark.gold import fields
from spark.gold.readings import SERIES, with_sql

KEY = (*SERIES, "date")
# No other code is known to be good: 192 is that of OPC DA, and 3 that of Siemens' databus.
HAS_BAD_QUALITY = """if(numbers > 0,
    min_number < max_number OR min_number NOT IN (3, 192),
    exists(texts, text -> text RLIKE '(?i)^(bad|uncertain|stale)'))"""
OF_DAY_BEFORE = f"OVER (PARTITION BY {', '.join(SERIES)} ORDER BY date)"
HAS_EVIDENCE = f"""CASE
    WHEN _of.reason = 'clock' THEN {fields.STALLED} > 0
    WHEN _of.reason = 'quality' THEN {HAS_BAD_QUALITY}
    WHEN _of.cause != _of.field THEN changes > 0 OR first_hash != _last_hash
    WHEN size(units) = 0 THEN size(texts) > 1
    ELSE size(units) > 1 OR size(_units) = 1 AND units != _units END"""


def misread_days(facts: DataFrame, field_days: DataFrame) -> DataFrame:
    """Return the rows of gold/misread."""
    found = facts.selectExpr("rule", "topic", "explode(misread) AS _of")
    found = found.withColumn("field", F.col("_of.cause"))
    by_cause = ["rule", "topic", "field"]
    causes = field_days.join(found.select(*by_cause).distinct().hint("broadcast"), by_cause, "left_semi")
    rows = with_sql(
        fields.merge(causes, "date"),
        _last_hash=f"lag(last_hash) {OF_DAY_BEFORE}",
        _units=f"lag(units) {OF_DAY_BEFORE}",
    )
    rows = rows.join(found.hint("broadcast"), by_cause)
    rows = rows.where("_of.series IS NULL OR _of.series = series").where(HAS_EVIDENCE)
    rows = rows.selectExpr("rule", "series", "_of.field", "date", "_of.reason")
    return rows.groupBy(*KEY).agg(F.min("reason").alias("misread"))


def differing_days(old: DataFrame, new: DataFrame) -> Collection[str]:
    counts = old.unionByName(new).groupBy(*KEY, "misread").count()
    return [day for (day,) in counts.where("count = 1").selectExpr("string(date)").distinct().collect()]


def marked(readings: DataFrame, misread: DataFrame | None) -> DataFrame:
    """Add the column `misread`, unless there is no row of gold/misread for these days."""
    if misread is None:
        return readings
    return readings.join(misread.select(*KEY, "misread").hint("broadcast"), list(KEY), "left")
