"""Where a payload keeps its records, and the tags that tell one sensor from another."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any

from spark.silver.paths import Path, parse_path

SERIES_TAG = "_series"  # names the series of a point, where its topic alone does not
RECORD_KEYS = ("path", "name", "value", "time", "key", "rest")


def fingerprint_repr(settings: Any) -> str:
    """Return the repr of a dataclass, with its `repr=False` fields only where they are set.

    Stored fingerprints hash the repr of a rule, so a new field must not show in rules that do not use it.
    """
    values = ((each, getattr(settings, each.name)) for each in fields(settings) if each.compare)
    shown = (f"{each.name}={value!r}" for each, value in values if each.repr or value != each.default)
    return f"{type(settings).__name__}({', '.join(shown)})"


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """All paths but *records* start at one record. Tags and the time are also sought in the whole payload."""

    records: Path | None = None  # of a list; None if the payload is one record
    name: Path | None = None
    value: Path | None = None
    time: Path | None = None
    tags: tuple[tuple[str, Path], ...] = ()  # a path to an object gives one tag for each of its keys
    key: str | None = field(default=None, repr=False)  # the tag for the keys of an object of records
    rest: bool = field(default=False, repr=False)  # values outside the records give points too

    __repr__ = fingerprint_repr


def layout_of(records: Any, tags: Any) -> Layout:
    """Read the keys `records` and `payload_tags` of a rule. Raise ValueError."""
    if isinstance(tags, list) and all(isinstance(path, str) for path in tags):
        tags = {path: path for path in tags}
    if not isinstance(tags, dict) or not all(path and isinstance(path, str) for path in tags.values()):
        raise ValueError('payload_tags is a list of paths, or a table such as { sensor = "device.id" }')
    tag_paths = tuple((name, parse_path(path)) for name, path in tags.items())
    if records is None:
        return Layout(tags=tag_paths)
    if not isinstance(records, dict) or not all(
        isinstance(records[key], str) for key in {*records} - {"rest"}
    ):
        raise ValueError('records is a table of paths, such as { path = "values", name = "id", value = "v" }')
    if unknown := set(records) - set(RECORD_KEYS):
        raise ValueError(f"records: {', '.join(sorted(unknown))} is not known; use {', '.join(RECORD_KEYS)}")
    records = dict(records)
    rest = records.pop("rest", False)
    if not isinstance(rest, bool) or (rest and not records.get("path")):
        raise ValueError("records: rest is true or false, and needs a path")
    key = records.pop("key", None)
    if key == "":
        raise ValueError('records: key is the name of a tag, such as "device"')
    paths = {name: parse_path(path) for name, path in records.items()}
    return Layout(records=paths.pop("path", ()), tags=tag_paths, key=key, rest=rest, **paths)


def describe(tags: Mapping[str, str], names: Sequence[str]) -> str:
    """Return `name=value` for each of *names* that is present. Different tags never give the same text."""

    def quoted(text: str) -> str:
        return repr(text) if any(character in text for character in " ='\"") else text

    return " ".join(f"{quoted(name)}={quoted(tags[name])}" for name in names if name in tags)
