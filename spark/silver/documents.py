"""Readers for payloads that hold records and tags, in any encoding, and for `format = "auto"`."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

from spark.silver import encodings, senml, shapes
from spark.silver.ddl import Type
from spark.silver.formats import PADDING, JsonReader, Reading, decode_text, parse_json
from spark.silver.layout import SERIES_TAG, Layout, describe
from spark.silver.paths import lookup, without
from spark.silver.points import MAX_NAME_CHARACTERS, Points, Tags
from spark.silver.rules import Rule
from spark.silver.times import has_zone, parse_time
from spark.silver.values import BOOLEANS, NUMBER, to_text

ROW_FORMATS = ("csv", "jsonl")
SWITCH_STATES = dict.fromkeys(("ON", "On", "on"), 1.0) | dict.fromkeys(("OFF", "Off", "off"), 0.0)


def binary_parser(rule: Rule) -> encodings.Parser | None:
    """Return the parser of a format that needs a library or the user's code. Raise ValueError."""
    if rule.format == "protobuf":
        return encodings.protobuf_parser(rule.attachment, rule.message)
    if rule.format == "python":
        return encodings.function_parser(rule.function, rule.attachment)
    if rule.format == "cbor":
        return encodings.cbor_parser()
    return encodings.msgpack_parser() if rule.format == "msgpack" else None


class DocumentReader(JsonReader):
    def __init__(self, rule: Rule, kind: Type) -> None:
        super().__init__(rule, kind)
        self.parser = binary_parser(rule)
        self.layout = rule.layout
        if rule.format == "influx":
            self.layout = shapes.INFLUX
        elif rule.format in ROW_FORMATS and self.layout.records is None:
            self.layout = replace(self.layout, records=())

    def read(self, points: Points, topic: str, payload: bytes, received_at: int) -> Reading:
        if self.rule.format == "json":
            return super().read(points, topic, payload, received_at)
        if self.parser is not None:
            document = encodings.run_parser(
                self.parser, self.rule.format, topic, payload, self.rule.max_bytes
            )
        else:
            document = self._parse_text(decode_text(payload))
        value = document if self.rule.schema is None else self._declared(document)
        return value, self._add(points, document, value, received_at), None

    def _parse_text(self, text: str) -> Any:
        if self.rule.format == "csv":
            return encodings.parse_csv(text, self.rule.columns, self.rule.delimiter)
        return encodings.parse_influx(text) if self.rule.format == "influx" else self._parse_lines(text)

    def _parse_lines(self, text: str) -> list[Any]:
        encodings.check_count(text.count("\n"))
        lines = (line.strip(PADDING) for line in text.split("\n"))
        return [parse_json(line, self.decoder) for line in lines if line]

    def _add(self, points: Points, document: Any, value: Any, received_at: int) -> int | None:
        if self.layout == Layout():
            return super()._add(points, document, value, received_at)
        return self._add_records(points, document, value, self.layout, received_at)

    def _add_records(
        self, points: Points, document: Any, value: Any, layout: Layout, received_at: int
    ) -> int | None:
        """Add the points of each record in *value*. Return the latest event time."""
        records = value if layout.records is None else lookup(value, layout.records)
        if layout.records is None:
            records = records if isinstance(records, list) else [records]
        elif isinstance(records, dict):
            records = [records]
        elif not isinstance(records, list):
            raise ValueError(f"no list of records at {'.'.join(layout.records) or 'the top level'}")
        encodings.check_count(len(records))
        path = layout.value if layout is self.rule.layout else None
        if path and records and all(lookup(record, path) is None for record in records):
            raise ValueError(f"no record has {'.'.join(path)}")  # probably a typo in the rule
        time_path = layout.time or (self.rule.event_time.path if self.rule.event_time else None)
        latest = None
        for record in records:
            time = None
            if time_path:
                stated = lookup(record, time_path)
                time = self._time(lookup(document, time_path) if stated is None else stated, received_at)
            if time is not None and (latest is None or time > latest):
                latest = time
            points.begin_group(time, self._tags(record, document, layout))
            name = None if layout.name is None else lookup(record, layout.name)
            if layout.name is not None and name is None:
                raise ValueError(f"a record without {'.'.join(layout.name)}")
            if layout.value is not None:
                record = lookup(record, layout.value)
            else:
                for path in (layout.name, None if time is None else time_path, *dict(layout.tags).values()):
                    record = without(record, path or ())
            points.add_document(record, "" if name is None else to_text(name))
        return latest

    def _tags(self, record: Any, document: Any, layout: Layout) -> Tags:
        tags: dict[str, str] = {}
        for name, path in layout.tags:
            found = lookup(record, path)
            if found is None:
                found = lookup(document, path)
            items = sorted(found.items()) if isinstance(found, dict) else [(name, found)]
            tags.update((key, to_text(item)) for key, item in items if item is not None)
        if not tags:
            return ()
        label = describe(tags, list(tags))
        if len(label) > MAX_NAME_CHARACTERS:
            raise ValueError(f"tags longer than {MAX_NAME_CHARACTERS} characters")
        return (*tags.items(), (SERIES_TAG, label))


class AutoReader(DocumentReader):
    """Reads JSON, JSON Lines, Influx lines, numbers, switch states and text. The value stays text."""

    def read(self, points: Points, topic: str, payload: bytes, received_at: int) -> Reading:
        start = len(points.texts)
        reading = self._read(points, payload, received_at)
        for index, text in enumerate(points.texts[start:], start):
            if text in SWITCH_STATES:
                points.numbers[index] = SWITCH_STATES[text]
        return reading

    def _read(self, points: Points, payload: bytes, received_at: int) -> Reading:
        text = decode_text(payload).strip(PADDING)
        layout = None
        if text.startswith(("{", "[")):
            document = self._parse_json_or_lines(text)
        elif NUMBER.fullmatch(text) and math.isfinite(float(text)):
            document = int(text) if text.lstrip("+-").isdigit() else float(text)
        else:
            document = BOOLEANS.get(text.lower(), text)
            try:
                if text.startswith('"'):
                    document = parse_json(text, self.decoder)
                elif "=" in text and (lines := encodings.parse_influx(text)):
                    document = lines
                    layout = shapes.INFLUX
            except ValueError:
                pass  # it is plain text
        if isinstance(document, list) and senml.is_pack(document):
            return text, self._add_array(points, document, received_at), None
        layout = layout or (shapes.recognize(document) if self.layout == Layout() else self.layout)
        if self.rule.event_time and not self.layout.time:
            layout = replace(layout, time=None)
        if layout.time or layout.tags or layout.records is not None:
            return text, self._add_records(points, document, document, layout, received_at), None
        return text, JsonReader._add(self, points, document, document, received_at), None

    def _parse_json_or_lines(self, text: str) -> Any:
        try:
            return parse_json(text, self.decoder)
        except ValueError:
            if "\n" not in text:
                raise
            return self._parse_lines(text)

    def _time(self, value: Any, received_at: int) -> int | None:
        """A time that was only guessed at is no error. Without a zone it needs --zone."""
        if self.rule.event_time is not None:
            return super()._time(value, received_at)
        if self.rule.zone is None and isinstance(value, str) and not has_zone(value):
            return None
        return parse_time(value, "iso", self.zone, received_at)
