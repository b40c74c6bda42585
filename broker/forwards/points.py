"""Turn a message into one point for InfluxDB. Only the settings decide a field's type."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any, NamedTuple

from broker.config.forward import Forward
from broker.embedding.scalars import SCALAR_ERRORS
from broker.errors import ConfigError, Reject
from broker.forwards.line_protocol import (
    FIELD_TYPES,
    MAX_NAME_CHARACTERS,
    NAME_RULE,
    RESERVED_NAMES,
    TAG_RULE,
    format_name,
    format_tag_value,
    format_time,
)
from broker.forwards.sources import (
    KEY,
    SKIP_ADVICE,
    TIME,
    Absent,
    Path,
    Sources,
    Values,
    is_field,
    parse_path,
)
from broker.forwards.values import (
    NUMBER_TYPES,
    Kind,
    is_failed_reading,
    place_in_zone,
    read_local_time,
    show_value,
    to_moment,
    to_text,
)
from broker.forwards.zones import describe_missing_zone, find_zone
from broker.packet.message import Message
from broker.runtime.diagnostics import quote

MAX_FIELDS = 1000
MAX_DEPTH = 32
DOCUMENT = "$"
BARE_NAME = "value"  # for a payload that is not an object

Field = tuple[str, Any]


class Point(NamedTuple):
    line: str  # empty if no field has a value
    series: str  # the start of the line: the measurement and the tags
    time: str  # the end of the line
    row: dict[str, Any]  # its tags and fields
    nulls: dict[str, str]  # why a field was left out, by its name


class PointMaker:
    """The constructor raises ConfigError."""

    def __init__(self, forward: Forward) -> None:
        self._forward = forward
        self._zone = find_zone(forward.time_zone)
        self.measurement = forward.measurement or forward.name
        tags = {"topic": "topic", **forward.tags}
        self._tags = {name: tags[name].strip() for name in sorted(tags)}  # servers prefer sorted tags
        self._fields = {name: source.strip() for name, source in forward.fields.items()}
        self._time = forward.time.strip()
        self._check_names()
        self._check_tags()
        self._check_types()
        self._sources = Sources(forward, needs_key=False)
        self._sources.add(self._time, "`time`", is_content=False)
        for name, source in self._tags.items():
            self._sources.add(source, f"the tag {quote(name)}", is_content=False)
        for name, source in (self._fields or {BARE_NAME: DOCUMENT}).items():
            self._sources.add(source, f"the field {quote(name)}")
        self._used_paths = {parse_path(each) for each in (self._time, *self._tags.values()) if is_field(each)}
        self._taken_names = RESERVED_NAMES.union(self._tags)

    # ---- the settings

    def _check_names(self) -> None:
        for name in (self.measurement, *self._tags, *self._fields):
            try:
                format_name(name)
            except ValueError:
                raise ConfigError(f"the name {quote(name)} must be {NAME_RULE}") from None
            if "{" in name:
                raise ConfigError(f"a placeholder in the name {quote(name)} would not be filled; use a tag")
        if self.measurement.startswith("#") or "=" in self.measurement:
            raise ConfigError("`measurement` must neither start with # nor contain =")
        for name in (*self._tags, *self._fields):
            if name in RESERVED_NAMES:
                raise ConfigError(
                    f"InfluxDB reserves the name {name}; the setting `time` gives a point's time"
                )
            if name in self._tags and name in self._fields:
                raise ConfigError(f"{quote(name)} names both a tag and a field")

    def _check_tags(self) -> None:
        if self._tags["topic"] != "topic":
            raise ConfigError("the tag topic keeps the devices apart; give your tag another name")
        for name, source in self._tags.items():
            if source in (KEY, TIME):
                raise ConfigError(f"the tag {quote(name)} would start a series for each message; use a field")

    def _check_types(self) -> None:
        for name, type_name in self._forward.types.items():
            if type_name not in FIELD_TYPES:
                raise ConfigError(
                    f"the type of the field {quote(name)} must be one of {', '.join(FIELD_TYPES)}"
                )
            if self._fields and name not in self._fields:
                raise ConfigError(
                    f"`types` names {quote(name)}, but the fields are {', '.join(self._fields)}"
                )

    # ---- a message

    def make(self, message: Message) -> Point | None:
        """Return None for a message to skip. Raise Reject."""
        values = self._sources.read(message)
        if values is None:
            return None
        if self._fields:
            fields = [(name, values[source]) for name, source in self._fields.items()]
        elif not (fields := self._find_fields(values[DOCUMENT])):
            return None
        row: dict[str, Any] = {}
        nulls: dict[str, str] = {}
        series = self._format_series(values, row)
        text = self._format_fields(fields, row, nulls)
        time = text and self._format_time(values)
        return Point(text and f"{series} {text} {time}\n", series, time, row, nulls)

    def _find_fields(self, document: Any) -> list[Field]:
        name = "" if type(document) is dict else BARE_NAME
        fields = list(islice(self._flatten(document, name, ()), MAX_FIELDS + 1))
        if len(fields) > MAX_FIELDS:
            raise Reject(f"the payload has more than {MAX_FIELDS} numbers; choose some with `fields`")
        if not fields and self._forward.missing != "skip":
            raise Reject(f"the payload has no number{SKIP_ADVICE}")
        return fields

    def _flatten(self, value: Any, name: str, path: Path) -> Iterator[Field]:
        """Yield the numbers, the booleans and the values that `types` names, except the tags and the time."""
        if path in self._used_paths:
            return
        field_name = f"{name}_" if name in self._taken_names else name
        if type(value) in (*NUMBER_TYPES, bool) or field_name in self._forward.types:
            yield field_name, value
        elif type(value) in (dict, list):
            if len(path) >= MAX_DEPTH:
                raise Reject(f"the payload has more than {MAX_DEPTH} levels; choose values with `fields`")
            prefix = name and f"{name[:MAX_NAME_CHARACTERS]}_"  # a name that is cut is still too long
            for key, each in value.items() if type(value) is dict else enumerate(value):
                yield from self._flatten(each, f"{prefix}{key}", (*path, key))

    def _format_series(self, values: Values, row: dict[str, Any]) -> str:
        series = format_name(self.measurement)
        for name, source in self._tags.items():
            value = values[source]
            try:
                if value is not None and value is not Absent.FIELD and (text := to_text(value)):
                    series += f",{format_name(name)}={format_tag_value(text)}"
                    row[name] = text
            except (ValueError, RecursionError):
                raise Reject(f"the tag {name} must be {TAG_RULE}, got {show_value(value)}") from None
        return series

    def _format_fields(self, fields: list[Field], row: dict[str, Any], nulls: dict[str, str]) -> str:
        parts = []
        for name, value in fields:
            if value is None or value is Absent.FIELD:
                continue
            try:
                if name in row:
                    raise Reject(f"the payload has two values for the field {quote(name)}; use `fields`")
                parts.append(self._format_field(name, value))
                row[name] = value
            except Reject as error:
                if self._forward.unfit != "null" and not is_failed_reading(value):
                    raise
                nulls[name[:MAX_NAME_CHARACTERS]] = str(error)
        return ",".join(parts)

    def _format_field(self, name: str, value: Any) -> str:
        field_type = FIELD_TYPES[self._forward.types.get(name, "number")]
        try:
            key = format_name(name)
        except ValueError:
            raise Reject(f"a field's name must be {NAME_RULE}, got {show_value(name)}") from None
        try:
            return f"{key}={field_type.format(value)}"
        except (*SCALAR_ERRORS, RecursionError):
            raise Reject(
                f"the field {quote(name)} must be {field_type.rule}, got {show_value(value)}"
            ) from None

    def _format_time(self, values: Values) -> str:
        value = values[self._time]
        if self._time == TIME:
            return format_time(value)
        if value is Absent.FIELD:
            raise Reject(f"the payload has no {self._time}, which is the point's time")
        try:
            if (local := read_local_time(value)) and self._zone:
                return format_time(place_in_zone(local, self._zone, values[TIME]))
            if local:
                raise Reject(f"`time` {describe_missing_zone(local)}")
            return format_time(to_moment(value))
        except SCALAR_ERRORS:
            raise Reject(f"{self._time} must be {Kind.TIME.value}, got {show_value(value)}") from None
