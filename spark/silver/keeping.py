"""Find the messages in which an edited rule finds less than it did before.

An edit may follow a device's new payload, and must then not cost the older messages their readings. An edit
that asks for less is another matter. So a message counts only if it also lacks something that the rule names.
"""

from __future__ import annotations

from functools import reduce
from operator import or_

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from spark.silver.frame import Decoded
from spark.silver.layout import SERIES_TAG
from spark.silver.marks import MARK_TAGS
from spark.silver.rules import Rule
from spark.silver.times import LOCAL_ZONE
from spark.tables.base import IDENTITY

JSON_NULL = r"[:,\[]null[,\]}]"
LOSES_FIELD = "size(array_except(old.fields, new.fields)) > 0"
GAINS_TAG_OR_TIME = "size(new.tags) + new.times > size(old.tags) + old.times"  # which the field may now be
NO_POINTS = "struct(array() AS fields, array() AS tags, 0 AS times, 0 AS numbers)"


def find_poorer(rule: Rule, decoded: Decoded, stored: DataFrame, lacks_times: bool) -> DataFrame | None:
    """Return the messages whose *stored* points have more than *rule* has now *decoded*.

    *lacks_times* says whether any of the rule's messages had a missing or unreadable time.
    """
    losses = []
    if lacks_times and _names_time(rule):
        losses.append(F.expr("old.times > new.times"))
    if rule.layout.tags:
        named = F.array(*(F.lit(name) for name, _ in rule.layout.tags))
        lacks_tag = F.size(F.array_except(named, "new.tags")) > 0
        losses.append(lacks_tag & F.expr("size(old.tags) > size(new.tags)"))
    if rule.schema is not None:
        lacks_field = F.to_json(F.struct("value"), {"ignoreNullFields": "false"}).rlike(JSON_NULL)
        losses.append(lacks_field & F.expr(f"{LOSES_FIELD} AND NOT {GAINS_TAG_OR_TIME}"))
    if rule.fallback:
        losses.append(F.expr("new.fields = array('value') AND new.numbers = 0 AND old.numbers > 0"))
    if not losses:
        return None
    rows = decoded.stored_rows(rule.name)
    rows = rows.join(_summarize(stored, rule, "old"), IDENTITY)
    rows = rows.join(_summarize(decoded.points, rule, "new"), IDENTITY, "left")
    rows = rows.withColumn("new", F.coalesce("new", F.expr(NO_POINTS)))
    return rows.where(reduce(or_, losses)).drop("value")  # so that the rows of all rules have one type


def _names_time(rule: Rule) -> bool:
    """A `local` time does not count, because it is left unused on purpose if its zone is in doubt."""
    return rule.event_time.zone != LOCAL_ZONE if rule.event_time else rule.layout.time is not None


def _summarize(points: DataFrame, rule: Rule, name: str) -> DataFrame:
    """Return a row for each message of *rule*. The column *name* says what its points have."""
    marks = F.array(*map(F.lit, (*MARK_TAGS, SERIES_TAG)))
    summary = F.struct(
        F.collect_set("field").alias("fields"),
        F.array_except(F.flatten(F.collect_set(F.map_keys("tags"))), marks).alias("tags"),
        F.max(F.col("event_time").isNotNull().cast("int")).alias("times"),
        F.count("number").alias("numbers"),
    )
    return points.where(F.col("rule") == rule.name).groupBy(*IDENTITY).agg(summary.alias(name))
