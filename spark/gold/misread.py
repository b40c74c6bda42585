"""Keep the figures of misread series out of the sensor tables.

A finding names the misread series of a topic, and the field whose changes show the misreading. `gold/misread`
lists the days of arrival on which that field has changed, so one stray message costs a series one day.
The summaries of those days have a `count` of 0 and null figures. The readings stay as they are.
"""

from __future__ import annotations

from collections.abc import Collection

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from spark.gold import fields
from spark.gold.readings import SERIES

KEY = (*SERIES, "date")
HAS_EVIDENCE = f"""CASE
    WHEN _of.reason = 'clock' THEN {fields.HAS_STOOD_STILL}
    WHEN _of.cause != _of.field THEN changes > 0
    ELSE size(units) > 1 OR size(units) = 0 AND size(texts) > 1 END"""


def misread_days(facts: DataFrame, field_days: DataFrame) -> DataFrame:
    """Return the rows of gold/misread for the days that *field_days* has."""
    found = facts.selectExpr("rule", "topic", "explode(misread) AS _of")
    found = found.withColumn("field", F.col("_of.cause"))
    by_cause = ["rule", "topic", "field"]
    causes = field_days.join(found.select(*by_cause).distinct().hint("broadcast"), by_cause, "left_semi")
    rows = fields.merge(causes, "date").join(found.hint("broadcast"), by_cause)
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
