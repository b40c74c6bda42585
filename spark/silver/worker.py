"""The decoding pass: each row of bronze becomes a decoded, a quarantined or an unmatched row."""

from __future__ import annotations

import gc
import re
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from spark.silver.ddl import Type, width
from spark.silver.documents import AutoReader, DocumentReader
from spark.silver.encodings import GZIP_MAGIC, gunzip
from spark.silver.formats import JsonReader, PayloadReader, Reading, ScalarReader
from spark.silver.layout import Layout
from spark.silver.points import MAX_NAME_CHARACTERS, Points, Tags
from spark.silver.rules import DOCUMENT_FORMATS, Router, Rule
from spark.silver.sparkplug import EdgeNode
from spark.silver.sparkplug_reader import SparkplugReader
from spark.silver.staging import (
    POINTS_TABLE,
    QUARANTINE_TABLE,
    UNMATCHED_TABLE,
    StagedFile,
    file_schema,
    write_file,
)
from spark.silver.values import fit, to_column, to_text
from spark.storage import Location
from spark.tables import Hour

HEAD_BYTES = 256  # of a payload in quarantine
BUFFERED_POINTS = 400_000
EXPANDED_BYTES = 64 << 20  # of compressed payloads, before their results are written
ROW_GROUP_BYTES = 128 << 20  # at most, with the longest possible names
ROW_GROUP_CELLS = 4_000_000
NUMBER_IN_REASON = r"(^| )[0-9]+"  # replaced when reasons are counted; does not match "UTF-8"
TIMESTAMP = pa.timestamp("us", "UTC")
TAGS = pa.map_(pa.string(), pa.string())


@dataclass
class Outcome:
    """The files and counts of one or more tasks."""

    files: list[StagedFile] = field(default_factory=list)
    messages: Counter[str | None] = field(default_factory=Counter)  # by rule; None is unmatched
    reasons: Counter[tuple[str, str]] = field(default_factory=Counter)  # by rule and reason
    unreadable_times: Counter[str] = field(default_factory=Counter)
    missing_times: Counter[str] = field(default_factory=Counter)
    newest: int = 0  # received_at, in microseconds
    edges: dict[str, str] = field(default_factory=dict)  # the new state of each edge node, as JSON

    def add(self, other: Outcome) -> None:
        self.files += other.files
        self.messages += other.messages
        self.reasons += other.reasons
        self.unreadable_times += other.unreadable_times
        self.missing_times += other.missing_times
        self.newest = max(self.newest, other.newest)
        self.edges |= other.edges


@contextmanager
def without_cycle_collection() -> Iterator[None]:
    """Decoded values have no reference cycles, so scanning a chunk's objects for them is wasted time."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def reader_for(rule: Rule, kind: Type, edges: dict[str, EdgeNode]) -> PayloadReader:
    if rule.format == "sparkplug":
        return SparkplugReader(rule, edges)
    if rule.format == "auto":
        return AutoReader(rule, kind)
    if rule.format == "json" and rule.layout == Layout():
        return JsonReader(rule, kind)
    return DocumentReader(rule, kind) if rule.format in DOCUMENT_FORMATS else ScalarReader(rule, kind)


class Worker:
    """Decodes rows into files in *folder*. *kinds* has the current `value` type of each rule."""

    def __init__(self, folder: Location, rules: Sequence[Rule], kinds: Mapping[str, Type]) -> None:
        self.folder = folder
        self.router = Router(rules)
        self.edges: dict[str, EdgeNode] = {}
        self.readers = {rule.name: reader_for(rule, kinds[rule.name], self.edges) for rule in rules}
        self.outcome = Outcome()

    def finish(self) -> Outcome:
        for name, reader in self.readers.items():
            self.outcome.unreadable_times[name] = reader.unreadable_times
            self.outcome.missing_times[name] = reader.missing_times
        self.outcome.edges = {key: edge.to_json() for key, edge in self.edges.items()}
        return self.outcome

    @without_cycle_collection()
    def decode(self, hour: Hour, rows: pa.Table, ignored: Container[str] = ()) -> None:
        """Decode *rows* in order. Messages on *ignored* topics only update the state of edge nodes."""
        while len(rows):
            chunk = Chunk(rows.combine_chunks(), self.router)
            count = chunk.read(self.readers, ignored)
            self._write(hour, chunk)
            rows = rows.slice(count)

    def _write(self, hour: Hour, chunk: Chunk) -> None:
        outcome = self.outcome
        outcome.newest = max(outcome.newest, pc.max(chunk.rows["received_at"]).value)
        for name, readings in chunk.decoded.items():
            reader = self.readers[name]
            values, times, extras = map(list, zip(*readings.values(), strict=True))
            if reader.rule.is_inferred:
                reader.kind, values = fit_with_extras(values, extras, reader.kind, inferred=True)
            rows = chunk.take(readings).append_column("event_time", pa.array(times, TIMESTAMP))
            self._stage(name, hour, with_values(rows, values, extras, reader.kind), reader.kind)
            outcome.messages[name] += len(readings)
        if chunk.points.fields:
            self._stage(POINTS_TABLE, hour, chunk.point_rows())
        if chunk.quarantined:
            rows = chunk.take(chunk.quarantined)
            rows = rows.append_column("reason", pa.array(chunk.quarantined.values(), pa.string()))
            rows = rows.append_column("head", pc.binary_slice(rows["payload"], 0, HEAD_BYTES))
            self._stage(QUARANTINE_TABLE, hour, [rows])
            for name, reason in zip(rows["rule"].to_pylist(), chunk.quarantined.values(), strict=True):
                outcome.messages[name] += 1
                outcome.reasons[name, re.sub(NUMBER_IN_REASON, r"\1n", reason)] += 1
        if chunk.unmatched:
            self._stage(UNMATCHED_TABLE, hour, [chunk.take(chunk.unmatched)])
            outcome.messages[None] += len(chunk.unmatched)

    def _stage(self, table: str, hour: Hour, parts: Iterable[pa.Table], kind: Type | None = None) -> None:
        file = write_file(self.folder, file_schema(table, kind), parts)
        self.outcome.files.append(StagedFile(table, hour, file, kind))


class Chunk:
    """Rows of bronze and their results, by position. Rules and tags are looked up once per topic."""

    def __init__(self, rows: pa.Table, router: Router) -> None:
        encoded = rows["topic"].chunk(0).dictionary_encode()
        self.topics: list[str] = encoded.dictionary.to_pylist()
        self.topic_ids: list[int] = encoded.indices.to_pylist()
        self.rules = [router.match(topic) for topic in self.topics]
        self.tags = [
            rule.tags_for(topic) if rule else None
            for rule, topic in zip(self.rules, self.topics, strict=True)
        ]
        names = pa.array([rule.name if rule else None for rule in self.rules], pa.string())
        rows = rows.append_column("rule", names.take(encoded.indices))
        self.rows = rows.append_column("tags", pa.array(self.tags, TAGS).take(encoded.indices))
        self.points = Points()
        self.decoded: dict[str, dict[int, Reading]] = {}
        self.quarantined: dict[int, str] = {}
        self.unmatched: list[int] = []

    def take(self, positions: Iterable[int]) -> pa.Table:
        return self.rows.take(pa.array(list(positions), pa.int32()))

    def read(self, readers: Mapping[str, PayloadReader], ignored: Container[str]) -> int:
        """Read rows until the buffer of points is full. Return how many were read."""
        points = self.points
        payloads = self.rows["payload"].to_pylist()
        received = self.rows["received_at"].cast(pa.int64()).to_pylist()
        is_cut = pc.less(pc.binary_length(self.rows["payload"]), self.rows["size"])
        truncated = set(pc.indices_nonzero(is_cut).to_pylist())
        expanded = 0
        for position, (topic_id, payload) in enumerate(zip(self.topic_ids, payloads, strict=True)):
            rule = self.rules[topic_id]
            if rule is None:
                self.unmatched.append(position)
                continue
            if len(points.fields) + len(points.groups) > BUFFERED_POINTS or expanded > EXPANDED_BYTES:
                return position
            topic = self.topics[topic_id]
            points.begin_message(position)
            points.splits_arrays = not rule.like_0_1
            try:
                is_unusual = not payload or len(payload) > rule.max_bytes or position in truncated
                if is_unusual and self._is_removal(rule, position, payload, position in truncated):
                    reading: Reading = (None, None, None)
                else:
                    if rule.compression or (rule.format == "auto" and payload.startswith(GZIP_MAGIC)):
                        payload = gunzip(payload, rule.max_bytes)
                        expanded += len(payload)
                    reading = readers[rule.name].read(points, topic, payload, received[position])
            except (ValueError, ArithmeticError, RecursionError) as error:
                points.discard_message()
                readers[rule.name].on_quarantine(topic)
                if topic not in ignored:
                    self.quarantined[position] = str(error)
                continue
            if topic in ignored:
                points.discard_message()
            else:
                self.decoded.setdefault(rule.name, {})[position] = reading
        return len(payloads)

    def _is_removal(self, rule: Rule, position: int, payload: bytes | None, truncated: bool) -> bool:
        """Return True for an empty payload that clears a topic. Raise ValueError for an unusable one."""
        if payload is None:
            raise ValueError("no payload")
        if len(payload) > rule.max_bytes:
            raise ValueError(f"more than {rule.max_bytes} bytes")
        if rule.format in ("text", "raw"):
            return False
        if truncated:
            raise ValueError("truncated by message_log.max_payload")
        if rule.format == "protobuf" and not self.rows["retain"][position].as_py():
            return False  # every field has its default value
        if rule.fallback is None and not self.rows["retain"][position].as_py():
            raise ValueError("empty")
        return True

    def point_rows(self) -> Iterator[pa.Table]:
        """Yield the points with the columns of their messages, one row group at a time."""
        points = self.points
        starts, positions, times, marks = zip(*points.groups, strict=True)
        fields = pa.array(points.fields, pa.large_string())
        group_of = pa.ListArray.from_arrays([*starts, len(fields)], fields).value_parent_indices()
        messages = self.rows.select(["received_at", "topic", "rule", "node", "epoch", "offset"])
        message_of = pa.array(positions, pa.int32())
        time_of = pa.array(times, TIMESTAMP)
        tag_sets: dict[tuple[int, Tags], int] = {}
        keys = zip(map(self.topic_ids.__getitem__, positions), marks, strict=True)
        tag_set_of = pa.array([tag_sets.setdefault(key, len(tag_sets)) for key in keys], pa.int32())
        tags = [
            rule.point_tags(self.topics[topic], self.tags[topic], added)
            if (rule := self.rules[topic])
            else None
            for topic, added in tag_sets
        ]
        step = ROW_GROUP_BYTES // (max(map(len, self.topics)) + MAX_NAME_CHARACTERS)
        for start in range(0, len(fields), step):
            part = slice(start, start + step)
            groups = group_of[part]
            used = tag_set_of.take(groups).dictionary_encode()
            columns = {
                "event_time": time_of.take(groups),
                "tags": pa.array([tags[each] for each in used.dictionary.to_pylist()], TAGS).take(
                    used.indices
                ),
                "field": fields[part],
                "number": pa.array(points.numbers[part], pa.float64()),
                "text": pa.array(points.texts[part], pa.string()),
            }
            rows = messages.take(message_of.take(groups))
            yield pa.table(columns | dict(zip(rows.column_names, rows.columns, strict=True)))


def fit_with_extras(
    values: list[Any], extras: list[Any], kind: Type, inferred: bool
) -> tuple[Type, list[Any]]:
    """Fit *values* to *kind*, and record in *extras* each value that does not fit completely."""
    kind, fitted, incomplete = fit(values, kind, inferred)
    for position in incomplete:
        if extras[position] is None:
            extras[position] = to_text(values[position])
    return kind, fitted


def with_values(rows: pa.Table, values: list[Any], extras: list[Any], kind: Type) -> Iterator[pa.Table]:
    """Yield *rows* with the columns `value` and `extra`, one row group at a time."""
    rows = rows.append_column("extra", pa.array(extras, pa.string()))
    step = ROW_GROUP_CELLS // width(kind)
    for start in range(0, len(rows), step):
        yield rows.slice(start, step).append_column("value", to_column(values[start : start + step], kind))
