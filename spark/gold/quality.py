"""Account for every point by topic, and suggest rules for the topics whose times or qualities are unclear."""

from __future__ import annotations

import tomllib
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, timedelta
from typing import Any

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from spark.gold.readings import LAG_SECONDS, MAX_AGE_SECONDS, MAY_BE_LATEST
from spark.gold.values import HOUR, INTERVAL_NUMBER
from spark.silver.doubts import Doubt
from spark.silver.suggestions import Settings, toml_lines
from spark.silver.times import EPOCH, configured_zone, guess_pattern

OUTCOMES = ("used", "repeated", "bad", "commands")
COUNTS = {
    "used": "used",
    "repeated": "repeated",
    "bad": "quality IN ('bad', 'fault')",
    "commands": "quality = 'command'",
    "by_arrival": "used AND time_source != 'device'",
    "implausible": "used AND time_source = 'implausible'",
    "unreadable": "used AND time_source = 'unreadable'",
}
ZONE_STEP_SECONDS = 1800
ZONE_TOLERANCE_SECONDS = 120
MAX_ZONE_SECONDS = 14 * 3600
LAST_UNSET_YEAR = 2000  # a clock that was never set starts in 1970, 1980 or 2000
MAX_TOPICS = 5000
IS_DOUBTFUL = "implausible + unreadable > 0 OR shift IS NOT NULL OR unjudged IS NOT NULL"
IS_NOTABLE = f"repeated + bad > 0 OR {IS_DOUBTFUL}"
# A quality that no rule explains, as field=value. The field is empty for the tag `quality`.
UNJUDGED = """CASE
    WHEN startswith(quality, 'code ') THEN '=' || substring(quality, 6, 40)
    WHEN used AND text RLIKE '(?i)^(bad|uncertain)' AND lower(field) IN ('q', 'quality') AND rule = 'auto'
        THEN field || '=' || left(text, 40) END"""


def by_topic(readings: DataFrame) -> DataFrame:
    """Return the rows of gold/quality. The first aggregation has only numbers, which Spark need not sort."""
    keys = (*HOUR, "rule", "topic")
    kinds = ("used", "repeated", "quality", "time_source", "clock", "unread_time")
    computed = (f"{UNJUDGED} AS unjudged", f"if({MAY_BE_LATEST}, {INTERVAL_NUMBER}, NULL) AS interval_number")
    parts = readings.groupBy(*keys, *kinds, *map(F.expr, computed)).agg(
        F.expr("count(*) AS points"),
        F.expr("count(number) AS numbers"),
        F.expr(f"min({LAG_SECONDS}) AS least_lag"),
        F.expr(f"max({LAG_SECONDS}) AS most_lag"),
        F.expr("unix_seconds(max(received_at)) AS arrival"),
        F.expr("unix_seconds(max(event_time)) AS stated"),
    )
    least = "min(least_lag) FILTER (WHERE used AND clock IS NULL)"
    most = "max(most_lag) FILTER (WHERE used AND clock IS NULL)"
    shift = f"bigint(round({least} / {ZONE_STEP_SECONDS})) * {ZONE_STEP_SECONDS}"
    is_steady = f"greatest({shift} - {least}, {most} - {shift}) <= {ZONE_TOLERANCE_SECONDS}"
    is_replaced = "time_source IN ('implausible', 'unreadable')"
    measures = (
        *(f"sum(if({condition}, points, 0)) AS {name}" for name, condition in COUNTS.items()),
        "sum(if(used, numbers, 0)) AS numbers",
        f"if({is_steady} AND abs({shift}) BETWEEN 3600 AND {MAX_ZONE_SECONDS}, {shift}, NULL) AS shift",
        f"max(struct({is_replaced} AS replaced, arrival, stated, unread_time))"
        " FILTER (WHERE used AND time_source != 'arrival') AS sample",
        "max_by(unjudged, if(unjudged IS NULL, NULL, points)) AS unjudged",  # the usual code is likely good
        "collect_set(interval_number) AS intervals",
    )
    return parts.groupBy(*keys).agg(*map(F.expr, measures))


def notable_topics(quality: DataFrame) -> list[dict[str, Any]]:
    """Return the topics with points that were left out or are in doubt, the doubtful ones first."""
    measures = (
        *(f"sum({name}) AS {name}" for name in COUNTS),
        "max_by(shift, sample.arrival) AS shift",
        "max(sample) AS sample",
        "mode(unjudged) AS unjudged",
    )
    topics = quality.groupBy("rule", "topic").agg(*map(F.expr, measures)).where(IS_NOTABLE)
    ranked = topics.orderBy(F.expr(IS_DOUBTFUL).desc(), F.expr("repeated + bad").desc(), "topic")
    return [row.asDict() for row in ranked.limit(MAX_TOPICS).collect()]


def add_doubts(
    others: Sequence[Doubt], topics: Sequence[Mapping[str, Any]], rules: Mapping[str, Settings]
) -> list[Doubt]:
    """Return *others* and the doubts about *topics*. All doubts about a topic suggest the same rule."""
    doubts = list(others)
    suggested = {doubt.topic: doubt.settings for doubt in others}
    for row in topics:
        topic = row["topic"]
        settings = tomllib.loads(suggested.get(topic, "")) or dict(rules.get(row["rule"], {}))
        for kind, message, sample, changes in _findings(row, settings):
            doubts.append(Doubt(topic, kind, message, sample, ""))
            if settings:
                settings |= changes
                suggested[topic] = "\n".join(toml_lines(settings))
    return [doubt._replace(settings=suggested.get(doubt.topic, "")) for doubt in doubts]


def _findings(row: Mapping[str, Any], settings: Settings) -> Iterator[tuple[str, str, str, Settings]]:
    """Yield the kind of each doubt, its message, an example, and the keys that would settle it."""
    sample = row["sample"]
    if row["unreadable"] and sample["unread_time"]:
        path, _, text = sample["unread_time"].partition("=")
        message = "The time is unreadable or has no zone, so the readings are placed by arrival."
        yield "time", message, text, _for_unread_time(path, text, sample["arrival"], settings)
    elif row["shift"] or row["implausible"]:
        stated, arrival = (EPOCH + timedelta(seconds=sample[name] or 0) for name in ("stated", "arrival"))
        example = f"{stated:%Y-%m-%d %H:%M:%S} UTC, which arrived at {arrival:%Y-%m-%d %H:%M:%S} UTC"
        changes: Settings = {"clock": "arrival"}
        if shift := row["shift"]:
            direction = "behind" if shift > 0 else "ahead of"
            message = f"The time is steadily {abs(shift) / 3600:g} h {direction} arrival: check its zone."
            if zone := settings.get("event_time", {}).get("zone"):
                offset = arrival.astimezone(configured_zone(zone)).utcoffset() or timedelta()
                if corrected := _zone(offset.total_seconds() - shift):
                    changes = {"event_time": settings["event_time"] | {"zone": corrected}}
        else:
            message = "Times that are over a year old or in the future were replaced by the time of arrival."
            if stated.year > LAST_UNSET_YEAR and stated < arrival:
                changes = {"clock": "device"}
        yield "time", message, example, changes
    if row["unjudged"]:
        field, _, value = row["unjudged"].partition("=")
        message = "No rule says which qualities are good, so all readings are used. Check the list in good."
        if path := field or _path_of_quality_tag(settings):
            quality = {"path": path, "good": ["good" if field else value]}
            yield "quality", message, f"{path} = {value}", {"quality": quality}


def _path_of_quality_tag(settings: Settings) -> str | None:
    """Return None if the tag is a level of the topic."""
    if "quality" in settings.get("tags", ()):
        return None
    tags = settings.get("payload_tags", ())
    if "quality" not in tags:
        return "tags.quality"  # of Influx lines and Telegraf
    return str(tags["quality"]) if isinstance(tags, dict) else "quality"


def _for_unread_time(path: str, text: str, arrival: int, settings: Settings) -> Settings:
    event_time = {"path": path} | settings.get("event_time", {})
    if (guess := guess_pattern(text, UTC, arrival * 10**6)) is None:
        return {"clock": "arrival"}
    pattern, time = guess
    event_time.pop("pattern", None)
    if pattern:
        event_time["pattern"] = pattern
    ahead = time / 10**6 - arrival
    if "%z" not in pattern:
        event_time.setdefault("zone", _zone(ahead) or "UTC")
    return {"event_time": event_time} | ({"clock": "device"} if -ahead > MAX_AGE_SECONDS else {})


def _zone(seconds: float) -> str | None:
    """Return the offset from UTC that *seconds* is close to, if there is one."""
    offset = round(seconds / ZONE_STEP_SECONDS) * ZONE_STEP_SECONDS
    if abs(offset - seconds) > ZONE_TOLERANCE_SECONDS or abs(offset) > MAX_ZONE_SECONDS:
        return None
    hours, minutes = divmod(abs(offset) // 60, 60)
    return f"{'-' if offset < 0 else '+'}{hours:02}:{minutes:02}"
