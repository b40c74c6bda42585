"""The rules file, which says how payloads are read. docs/spark-decoding.md describes its keys."""

from __future__ import annotations

import codecs
import re
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

FORMATS = ("json", "number", "text", "boolean", "raw", "sparkplug")
UNITS = ("iso", "s", "ms", "us", "ns")
NAME = re.compile(r"[a-z][a-z0-9_]{0,39}")
ZONE = re.compile(r"[+-]\d\d:\d\d|[A-Za-z][A-Za-z0-9_+-]*(/[A-Za-z0-9_+-]+)*")
RESERVED = {"points"}
KEYS = {"name", "filter", "format", "schema", "event_time", "tags", "max_bytes", "fallback"}
DEFAULT = Path(__file__).parent.parent / "schemas.toml"


class RulesError(ValueError):
    """A rules file that cannot be used; the message names the rule and the key."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EventTime:
    path: tuple[str, ...]
    unit: str = "iso"
    zone: str = "UTC"  # of times that name none


@dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    name: str
    topic_filter: str
    format: str
    schema: str | None = None  # DDL of a struct; None: inferred
    event_time: EventTime | None = None
    tags: tuple[str, ...] = ()
    max_bytes: int = 16 << 20
    fallback: str | None = None  # "text": plain words are kept as text instead of being quarantined
    other_filters: tuple[str, ...] = ()

    @property
    def is_inferred(self) -> bool:
        return self.format == "json" and self.schema is None

    def tags_for(self, topic_name: str) -> dict[str, str] | None:
        """Name the topic's levels. A name with a leading * takes all levels that the others leave."""
        if not any(self.tags):
            return None
        levels: list[str | None] = list(topic_name.split("/"))
        for at, name in enumerate(self.tags):
            if name.startswith("*"):
                stop = max(at, len(levels) - len(self.tags) + at + 1)
                levels[at:stop] = ["/".join(levels[at:stop]) or None]
        pairs = zip((name.removeprefix("*") for name in self.tags), levels, strict=False)
        return {name: level for name, level in pairs if name and level is not None}

    @property
    def levels(self) -> list[str]:
        return self.topic_filter.split("/")


def read_rules(path: Path) -> list[Rule]:
    """RulesError for what is wrong in the file, OSError if it cannot be read."""
    data = path.read_bytes()
    encoding = "utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"
    try:
        text = re.sub(r"\r+\n?", "\n", data.decode(encoding))
        if "\0" in text:
            raise UnicodeError
        raw = tomllib.loads(text)
    except UnicodeError as error:
        raise RulesError(f"{path}: unknown text encoding; save the file as UTF-8") from error
    except tomllib.TOMLDecodeError as error:
        place = re.search(r"\(at line (\d+), column \d+\)$", str(error))
        line = ": " + repr(text.split("\n")[int(place[1]) - 1][:100]) if place else ""
        raise RulesError(f"{path}: {error}{line}") from error
    return rules_of(raw, str(path))


def rules_of(raw: dict[str, Any], where: str = "rules") -> list[Rule]:
    tables = raw.get("rule")
    if not isinstance(tables, list) or not tables:
        raise RulesError(f"{where}: no [[rule]]")
    if unknown := set(raw) - {"rule"}:
        raise RulesError(f"{where}: {', '.join(sorted(unknown))} is not known; rules are in [[rule]]")
    found: list[Rule] = []
    for number, table in enumerate(tables, 1):
        try:
            found.append(rule_of(table))
        except (RulesError, TypeError, KeyError, AttributeError) as error:
            named = table.get("name", number) if isinstance(table, dict) else number
            raise RulesError(f"{where}: rule {named}: {error}") from error
    names = [rule.name for rule in found]
    if twice := {name for name in names if names.count(name) > 1}:
        raise RulesError(f"{where}: more than one rule is named {', '.join(sorted(twice))}")
    return found


def rule_of(table: dict[str, Any]) -> Rule:
    if unknown := set(table) - KEYS:
        raise RulesError(f"{', '.join(sorted(unknown))} is not known; a rule has {', '.join(sorted(KEYS))}")
    filters = table["filter"] if isinstance(table.get("filter"), list) else [table.get("filter")]
    if not filters or not all(isinstance(each, str) for each in filters):
        raise RulesError("filter is missing: give a Topic Filter or a list of them")
    for key in ("name", "format"):
        if not isinstance(table.get(key), str):
            raise RulesError(f"{key} is missing")
    if not NAME.fullmatch(table["name"]) or table["name"] in RESERVED:
        raise RulesError("name must be lower-case letters, digits and _, at most 40, and not 'points'")
    if table["format"] not in FORMATS:
        raise RulesError(f"format {table['format']!r} is none of {', '.join(FORMATS)}")
    for each in filters:
        check_filter(each)
    if "fallback" in table and (table["fallback"] != "text" or table["format"] == "sparkplug"):
        raise RulesError('fallback must be "text", and does not apply to Sparkplug')
    schema = table.get("schema", "infer")
    if schema != "infer" and table["format"] != "json":
        raise RulesError('schema is for format = "json" alone')
    if not isinstance(schema, str) or not schema.strip():
        raise RulesError('schema is "infer", or the fields as DDL: "a INT, b STRING"')
    return Rule(
        name=table["name"],
        topic_filter=filters[0],
        other_filters=tuple(filters[1:]),
        fallback=table.get("fallback"),
        format=table["format"],
        schema=None if schema == "infer" else schema,
        event_time=event_time_of(table.get("event_time"), table["format"]),
        tags=tags_of(table.get("tags", [])),
        max_bytes=size_of(table.get("max_bytes", Rule.__dataclass_fields__["max_bytes"].default)),
    )


def check_filter(topic_filter: str) -> None:
    levels = topic_filter.split("/")
    if not topic_filter or "\0" in topic_filter:
        raise RulesError("filter is empty or has a zero character")
    for at, level in enumerate(levels):
        alone = level in ("+", "#")
        if ("+" in level or "#" in level) and not alone:
            raise RulesError(f"filter {topic_filter!r}: + and # stand alone in a level")
        if level == "#" and at != len(levels) - 1:
            raise RulesError(f"filter {topic_filter!r}: # comes last")


def event_time_of(raw: dict[str, Any] | None, format: str) -> EventTime | None:
    if raw is None:
        return None
    if format != "json":
        raise RulesError('event_time is for format = "json" alone: other payloads have no fields')
    if not isinstance(raw, dict) or not isinstance(raw.get("path"), str):
        raise RulesError('event_time is a table with a path: { path = "time.at", unit = "ms" }')
    if unknown := set(raw) - {"path", "unit", "zone"}:
        raise RulesError(f"event_time: {', '.join(sorted(unknown))} is not known")
    unit, zone = raw.get("unit", "iso"), raw.get("zone", "UTC")
    if unit not in UNITS:
        raise RulesError(f"event_time: unit {unit!r} is none of {', '.join(UNITS)}")
    if not isinstance(zone, str) or not ZONE.fullmatch(zone):
        raise RulesError(f"event_time: zone {zone!r} is no zone")
    return EventTime(path=tuple(raw["path"].split(".")), unit=unit, zone=zone)


def tags_of(raw: Sequence[str]) -> tuple[str, ...]:
    if not isinstance(raw, list) or not all(isinstance(name, str) for name in raw):
        raise RulesError("tags is a list of names, one for each topic level")
    if sum(name.startswith("*") for name in raw) > 1:
        raise RulesError("only one name in tags may start with *")
    named = [name.removeprefix("*") for name in raw if name]
    if len(set(named)) < len(named):
        raise RulesError("tags has a name twice")
    return tuple(raw)


def size_of(raw: Any) -> int:
    if not isinstance(raw, int) or isinstance(raw, bool) or raw < 1:
        raise RulesError("max_bytes is a number of bytes")
    return raw


def filter_pattern(topic_filter: str) -> str:
    """Translate a Topic Filter into a regular expression without groups [MQTT5 4.7]."""
    levels = topic_filter.split("/")
    pattern = "/".join("[^/]*+" if level == "+" else re.escape(level) for level in levels if level != "#")
    if levels[-1] == "#":
        pattern += "(?s:/.*)?" if len(levels) > 1 else "(?s:.*)"
    return rf"(?!\$){pattern}" if levels[0] in ("+", "#") else pattern


def matches(topic_filter: str, topic_name: str) -> bool:
    return re.fullmatch(filter_pattern(topic_filter), topic_name) is not None


class Router:
    """Finds the first rule that matches a topic."""

    def __init__(self, rules: Sequence[Rule]) -> None:
        self.rules = rules
        patterns = ("|".join(map(filter_pattern, (rule.topic_filter, *rule.other_filters))) for rule in rules)
        self.pattern = re.compile("|".join(f"({pattern})" for pattern in patterns))

    def match(self, topic_name: str) -> Rule | None:
        found = self.pattern.fullmatch(topic_name)
        return self.rules[found.lastindex - 1] if found else None
