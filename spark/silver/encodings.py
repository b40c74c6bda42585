"""Turn payloads in encodings other than JSON into the values that JSON has.

Each parser raises ValueError with the reason for quarantine.
"""

from __future__ import annotations

import csv
import importlib
import io
import json
import re
import sys
import types
import zlib
from collections.abc import Callable, Mapping, Sequence
from datetime import date
from decimal import Decimal
from functools import cache
from typing import Any

from spark.silver.points import MAX_NESTING, MAX_POINTS, NUMERIC_TEXT
from spark.silver.values import to_text

GZIP_MAGIC = b"\x1f\x8b"
MAX_GZIP_MEMBERS = 100
MAX_INTEGER_BITS = 1024
MAX_REASON_CHARACTERS = 200

_WORD = r"(?:[^\\ ,=\n]|\\.)++"
_FIELD = rf'({_WORD})=("(?:[^"\\]|\\.)*+"|[^ ,"\r\n]++)'
INFLUX_PAIR = re.compile(_FIELD, re.DOTALL)
INFLUX_TAG = re.compile(rf",({_WORD})=((?:[^\\ ,\n]|\\.)++)")
INFLUX_LINE = re.compile(
    rf"(?P<name>(?:[^\\ ,\n]|\\.)++)(?P<tags>(?:{INFLUX_TAG.pattern})*+) ++"
    rf"(?P<fields>{_FIELD}(?:,{_FIELD})*+)(?: ++(?P<time>-?\d{{1,19}}))?[ \r]*+(?:\n|\Z)",
    re.DOTALL,
)
INFLUX_FILLER = re.compile(r"(?:\s|#[^\n]*+)*+")
INFLUX_BOOLEANS = {"t": True, "true": True, "f": False, "false": False}

Parser = Callable[[str, bytes], Any]  # takes the topic and the payload


def gunzip(data: bytes, max_bytes: int) -> bytes:
    """Expand gzip or zlib data, but never to more than *max_bytes*."""
    expanded = bytearray()
    for _ in range(MAX_GZIP_MEMBERS):
        stream = zlib.decompressobj(zlib.MAX_WBITS | 32)
        try:
            expanded += stream.decompress(data, max_bytes + 1 - len(expanded))
        except zlib.error:
            raise ValueError("not gzip") from None
        if len(expanded) > max_bytes:
            raise ValueError(f"more than {max_bytes} bytes when expanded")
        if not stream.eof:
            raise ValueError("truncated gzip data")
        data = stream.unused_data.lstrip(b"\0")
        if not data:
            return bytes(expanded)
    raise ValueError(f"more than {MAX_GZIP_MEMBERS} gzip members")


def parse_influx(text: str) -> list[dict[str, Any]]:
    """Parse InfluxDB's line protocol."""

    def unescape(word: str) -> str:
        return re.sub(r'\\([ ,="\\])', r"\1", word)

    def value_of(word: str) -> Any:
        if word.startswith('"'):
            return re.sub(r'\\(["\\])', r"\1", word[1:-1])
        if word.lower() in INFLUX_BOOLEANS:
            return INFLUX_BOOLEANS[word.lower()]
        try:
            return int(word[:-1]) if word.endswith(("i", "u")) else float(word)
        except ValueError:
            raise ValueError("not Influx line protocol") from None

    lines = []
    position = 0
    while (filler := INFLUX_FILLER.match(text, position)) and filler.end() < len(text):
        line = INFLUX_LINE.match(text, filler.end())
        if line is None:
            raise ValueError("not Influx line protocol")
        lines.append(
            {
                "measurement": unescape(line["name"]),
                "tags": {unescape(key): unescape(value) for key, value in INFLUX_TAG.findall(line["tags"])},
                "fields": {
                    unescape(key): value_of(value) for key, value in INFLUX_PAIR.findall(line["fields"])
                },
                "time": line["time"] and int(line["time"]),
            }
        )
        check_count(len(lines))
        position = line.end()
    return lines


def cell_value(cell: str | None) -> Any:
    """Return the number in a CSV cell or a matched group, or else its text. An empty one has no value."""
    if not cell or not NUMERIC_TEXT.fullmatch(cell):
        return cell or None
    return int(cell) if cell.strip().lstrip("+-").isdigit() else float(cell)


def parse_csv(text: str, columns: Sequence[str], delimiter: str) -> list[dict[str, Any]]:
    """Return an object for each row. Without *columns*, the first row names them."""
    records: list[dict[str, Any]] = []
    try:
        for row in csv.reader(io.StringIO(text, newline=""), delimiter=delimiter, skipinitialspace=True):
            cells = [cell.strip() for cell in row]
            if not any(cells) or cells == list(columns):
                continue
            if not columns:
                if len(set(cells)) < len(cells):
                    raise ValueError("a CSV header with a repeated name")
                if len(cells) == 1 and (other := next((each for each in ";\t|," if each in cells[0]), "")):
                    raise ValueError(f"a CSV header with one column; set delimiter = {json.dumps(other)}")
                columns = cells
            elif len(cells) != len(columns):
                raise ValueError(f"a CSV row has {len(cells)} columns instead of {len(columns)}")
            else:
                records.append(
                    {name: cell_value(cell) for name, cell in zip(columns, cells, strict=True) if name}
                )
                check_count(len(records) * len(columns))
    except csv.Error as error:
        raise ValueError(f"not CSV: {error}") from None
    if not records:
        raise ValueError("CSV without rows; a payload without a header needs the key columns")
    return records


def regex_parser(pattern: str) -> Parser:
    """Return a parser that gives an object for each match, with the values of the named groups."""
    compiled = re.compile(pattern)

    def parse(topic: str, payload: bytes) -> Any:
        records = []
        for found in compiled.finditer(payload.decode()):
            record = {name: cell_value(text) for name, text in found.groupdict().items() if text}
            if record:
                records.append(record)
                check_count(len(records))
        return records

    return parse


def check_count(values: int) -> None:
    if values > MAX_POINTS:
        raise ValueError(f"more than {MAX_POINTS} values")


def _library(name: str) -> Any:
    try:
        return importlib.import_module(name)
    except ImportError:
        raise ValueError(f"this format needs {name}: run pip install {name}") from None


def cbor_parser() -> Parser:
    cbor2 = _library("cbor2")

    def parse(topic: str, payload: bytes) -> Any:
        stream = io.BytesIO(payload)
        document = cbor2.load(stream)
        if stream.tell() < len(payload):
            raise ValueError("more data after the document")
        return document

    return parse


def msgpack_parser() -> Parser:
    msgpack = _library("msgpack")
    return lambda topic, payload: msgpack.unpackb(payload, strict_map_key=False, timestamp=3)


@cache
def protobuf_parser(descriptor_set: bytes, message_name: str) -> Parser:
    from google.protobuf import descriptor_pb2, descriptor_pool, message, message_factory

    pool = descriptor_pool.DescriptorPool()
    try:
        for file in descriptor_pb2.FileDescriptorSet.FromString(descriptor_set).file:
            pool.Add(file)
    except (message.DecodeError, TypeError) as error:
        raise ValueError(f"invalid descriptor set; use protoc --include_imports -o FILE: {error}") from None
    try:
        kind = message_factory.GetMessageClass(pool.FindMessageTypeByName(message_name))
    except KeyError:
        raise ValueError(f"the descriptor set has no message {message_name}; include its package") from None
    return lambda topic, payload: _protobuf_values(kind.FromString(payload))


def _protobuf_values(message: Any) -> Any:
    """Unlike protobuf's own JSON, keep 64-bit integers as numbers, and zeros, which proto3 does not send."""
    if message.DESCRIPTOR.full_name == "google.protobuf.Timestamp":
        return message.ToJsonString()

    def convert(field: Any, value: Any) -> Any:
        if field.message_type is not None:
            return _protobuf_values(value)
        if field.enum_type is not None and value in field.enum_type.values_by_number:
            return field.enum_type.values_by_number[value].name
        return value

    values: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            item = field.message_type.fields_by_name["value"]
            values[field.name] = {key: convert(item, value[key]) for key in sorted(value)}
        elif field.is_repeated:
            check_count(len(value))
            values[field.name] = [convert(field, each) for each in value]
        elif not field.has_presence or message.HasField(field.name):
            values[field.name] = convert(field, value)
    return values


def function_parser(reference: str, source: bytes) -> Parser:
    """Load `module:name`, or `file.py:name` from *source*, so that executors do not need the file."""
    where, _, name = reference.rpartition(":")
    try:
        if where.endswith(".py"):
            module = types.ModuleType(f"_pybroker_decoder_{zlib.crc32(source)}")
            module.__file__ = where
            sys.modules[module.__name__] = module  # dataclasses look their module up
            exec(compile(source, where, "exec", dont_inherit=True), vars(module))
        else:
            module = importlib.import_module(where)
        function: Parser = getattr(module, name)
    except (Exception, SystemExit) as error:
        raise ValueError(f"cannot load {reference}: {type(error).__name__}: {error}") from None
    if not callable(function):
        raise ValueError(f"{reference} is not a function")
    return function


def run_parser(parser: Parser, label: str, max_bytes: int, topic: str, payload: bytes) -> Any:
    """Run a library's or a user's parser. Whatever it raises or returns affects only this message."""
    try:
        return json_values(parser(topic, payload), max_bytes)
    except (Exception, SystemExit) as error:
        reason = f"{label}: {type(error).__name__}: {error}"[:MAX_REASON_CHARACTERS]
        raise ValueError(reason.encode(errors="replace").decode()) from None


def json_values(document: Any, max_bytes: int) -> Any:
    """Copy *document* into JSON's types. The limits also stop repeated and circular references."""
    values = size = 0

    def convert(value: Any, depth: int) -> Any:
        nonlocal values, size
        values += 1
        check_count(values // 2)  # keys are counted too
        if depth > MAX_NESTING:
            raise ValueError(f"nested more than {MAX_NESTING} levels deep")
        if value is None or isinstance(value, bool):
            return value
        if isinstance(value, int):
            if value.bit_length() > MAX_INTEGER_BITS:
                raise ValueError(f"an integer of more than {MAX_INTEGER_BITS} bits")
            return int(value)
        if isinstance(value, float | Decimal):
            return float(value)
        if isinstance(value, Mapping):
            return {to_text(convert(key, depth + 1)): convert(item, depth + 1) for key, item in value.items()}
        if isinstance(value, list | tuple | set | frozenset):
            return [convert(item, depth + 1) for item in value]
        if hasattr(value, "tag") and hasattr(value, "value"):  # a CBOR tag without a standard meaning
            return convert(value.value, depth + 1)
        if hasattr(value, "tolist"):  # NumPy
            return convert(value.tolist(), depth + 1)
        if isinstance(value, bytes | bytearray):
            text = to_text(bytes(value))
        else:
            text = value.isoformat() if isinstance(value, date) else str(value)
        size += len(text.encode())
        if size > 2 * max_bytes + 65_536:  # allows for base64 and for field names from a schema
            raise ValueError(f"more than {max_bytes} bytes when expanded")
        return text

    return convert(document, 0)
