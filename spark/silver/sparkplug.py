"""Sparkplug B payloads: bytes <-> Metric, and what an edge node has to be remembered for.

Pure: no Spark. `decode` reads one payload; `EdgeNode` resolves the aliases that BIRTH messages gave
[Sparkplug 3.0, 6.4.5] and checks `seq`, which runs 0..255 over all messages of an edge node and its devices.
"""

from __future__ import annotations

import base64
import json
import math
import struct
import zlib
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Any

from spark.silver.points import MAX_NAME_CHARACTERS, MAX_POINTS
from spark.silver.sparkplug_schema import DecodeError, PayloadMessage

NAMES = (
    *("Unknown", "Int8", "Int16", "Int32", "Int64", "UInt8", "UInt16", "UInt32", "UInt64"),
    *("Float", "Double", "Boolean", "String", "DateTime", "Text", "UUID", "DataSet", "Bytes", "File"),
    *("Template", "PropertySet", "PropertySetList"),
    *("Int8Array", "Int16Array", "Int32Array", "Int64Array", "UInt8Array", "UInt16Array", "UInt32Array"),
    *("UInt64Array", "FloatArray", "DoubleArray", "BooleanArray", "StringArray", "DateTimeArray"),
)
CODES = {name: code for code, name in enumerate(NAMES)}
SIGNED = {"Int8": 8, "Int16": 16, "Int32": 32, "Int64": 64}  # bits; the wire has two's complement
UNSIGNED = {"UInt8": 8, "UInt16": 16, "UInt32": 32, "UInt64": 64}
ITEMS = {  # little-endian words of an array [6.4.16]
    "Int8": "b",
    "Int16": "h",
    "Int32": "i",
    "Int64": "q",
    "UInt8": "B",
    "UInt16": "H",
    "UInt32": "I",
    "UInt64": "Q",
    "Float": "f",
    "Double": "d",
    "DateTime": "Q",
}
COMPRESSED = b"SPBV1.0_COMPRESSED"  # the uuid of a payload whose body is the real one (Eclipse Tahu)
MAX_DEPTH = 16  # templates inside templates


@dataclass(slots=True)
class Metric:
    """One metric. In DATA messages `name` may be None and `datatype` 0: the BIRTH of that alias has them."""

    name: str | None = None
    alias: int | None = None
    timestamp: int | None = None  # ms since 1970
    datatype: int = 0
    value: Any = None
    historical: bool = False
    null: bool = False
    quality: int | None = None


@dataclass(slots=True)
class Template:
    metrics: list[Metric]
    is_definition: bool = False


@dataclass(slots=True)
class Payload:
    timestamp: int | None = None  # ms since 1970
    seq: int | None = None
    metrics: list[Metric] = field(default_factory=list)


def decode(payload: bytes, max_bytes: int = 16 << 20) -> Payload:
    """Raise ValueError unless *payload* is Sparkplug B and decompresses to at most *max_bytes*."""
    outer = message = parse(payload)
    if outer.uuid == COMPRESSED:
        message = parse(decompress(outer.body, max_bytes))
    timestamp, seq = (
        optional(message if message.HasField(name) else outer, name) for name in ("timestamp", "seq")
    )
    return Payload(timestamp, seq, decode_metrics(message, 0))


def parse(payload: bytes) -> Any:
    try:
        message = PayloadMessage.FromString(payload)
    except DecodeError:
        raise ValueError("not a Sparkplug B payload") from None
    if payload and not message.ListFields():
        raise ValueError("not a Sparkplug B payload")
    return message


def decompress(body: bytes, max_bytes: int) -> bytes:
    for window in (32 + zlib.MAX_WBITS, -zlib.MAX_WBITS):  # with a zlib or gzip header, then without
        stream = zlib.decompressobj(window)
        try:
            data = stream.decompress(body, max_bytes + 1)
        except zlib.error:
            continue
        if len(data) > max_bytes:
            raise ValueError(f"more than {max_bytes} bytes after decompression")
        if stream.eof:
            return data
    raise ValueError("the compressed body is not DEFLATE or GZIP")


def optional(message: Any, name: str) -> Any:
    return getattr(message, name) if message.HasField(name) else None


def type_name(datatype: int) -> str:
    return NAMES[datatype] if datatype < len(NAMES) else str(datatype)


def decode_metrics(parent: Any, depth: int) -> list[Metric]:
    if depth > MAX_DEPTH:
        raise ValueError(f"templates more than {MAX_DEPTH} deep")
    if len(parent.metrics) > MAX_POINTS:
        raise ValueError(f"more than {MAX_POINTS} values")
    return [
        Metric(
            message.name.decode() or None,
            optional(message, "alias"),
            optional(message, "timestamp"),
            message.datatype,
            None if message.is_null else value_of(message, message.datatype, depth),
            message.is_historical,
            message.is_null,
            quality_of(message.properties) if message.HasField("properties") else None,
        )
        for message in parent.metrics
    ]


def quality_of(properties: Any) -> int | None:
    for key, message in zip(properties.keys, properties.values, strict=False):
        if key.lower() == b"quality" and isinstance(code := value_of(message), int):
            return typed(CODES["Int32"], code)
    return None


def value_of(message: Any, datatype: int = 0, depth: int = 0) -> Any:
    """Return the value of a metric, property or cell. Without a datatype, integers are unsigned."""
    name = message.WhichOneof("value")
    if name is None:
        return None
    value = getattr(message, name)
    if name == "dataset_value":
        return dataset(value)
    if name == "template_value":
        return Template(decode_metrics(value, depth + 1), value.is_definition)
    return typed(datatype, value.decode() if name == "string_value" else value)


def typed(datatype: int, value: Any) -> Any:
    """*value* as *datatype* means it: the sign of integers, the items of arrays. ValueError if it is none."""
    name = type_name(datatype)
    if name in SIGNED or name in UNSIGNED:
        bits = SIGNED.get(name) or UNSIGNED[name]
        if not isinstance(value, int):
            raise ValueError(f"{type(value).__name__} in a metric of type {name}")
        value &= (1 << bits) - 1
        return value - (1 << bits) if name in SIGNED and value >> (bits - 1) else value
    if name.endswith("Array") and isinstance(value, bytes):
        return array(name.removesuffix("Array"), value)
    return value


def array(item: str, raw: bytes) -> list[Any]:
    if item == "String":
        return raw.decode("utf-8").split("\0")[:-1]  # each one ends in a zero byte
    if item == "Boolean":
        count = int.from_bytes(raw[:4], "little")
        if len(raw) < 4 or count > 8 * (len(raw) - 4):
            raise ValueError(f"{count} booleans in {len(raw)} bytes")
        return [bool(raw[4 + at // 8] >> (7 - at % 8) & 1) for at in range(count)]
    size = struct.calcsize(ITEMS[item])
    if len(raw) % size:
        raise ValueError(f"{len(raw)} bytes are no whole {item} items")
    return list(struct.unpack(f"<{len(raw) // size}{ITEMS[item]}", raw))


def dataset(message: Any) -> dict[str, Any]:
    """{"columns": names, "types": names of types, "rows": lists}."""
    types = dict(enumerate(message.types))
    return {
        "columns": [name.decode() for name in message.columns],
        "types": [type_name(code) for code in message.types],
        "rows": [
            [value_of(cell, types.get(at, 0)) for at, cell in enumerate(row.elements)] for row in message.rows
        ],
    }


def flattened(metrics: list[Metric]) -> Iterator[Metric]:
    """Replace each template instance by its members, which inherit its name, time and quality."""
    for metric in metrics:
        if not isinstance(metric.value, Template):
            yield metric
        elif metric.value.is_definition:  # defaults, not measurements
            members = {member.name: member.value for member in flattened(metric.value.metrics)}
            yield replace(metric, value={"definition": True, "metrics": members})
        else:
            for member in flattened(metric.value.metrics):
                yield replace(
                    member,
                    name=f"{metric.name}/{member.name}",
                    timestamp=member.timestamp or metric.timestamp,
                    historical=member.historical or metric.historical,
                    quality=metric.quality if member.quality is None else member.quality,
                )


def number_and_text(value: Any) -> tuple[float | None, str | None]:
    """What a table of points keeps of *value*: numbers and booleans as a number, all else as text."""
    if value is None:
        return None, None
    if isinstance(value, bool | int | float):
        number = float(value)
        exact = isinstance(value, bool | float) or abs(value) <= 1 << 53
        return number, None if exact and math.isfinite(number) else str(value)
    if isinstance(value, str):
        return None, value
    return None, json.dumps(value, ensure_ascii=False, default=lambda raw: base64.b64encode(raw).decode())


@dataclass(slots=True)
class EdgeNode:
    """What is remembered of one edge node between its messages; goes through JSON from batch to batch.

    `aliases` and `datatypes` (by name) have one table per device; the edge node's own is under "".
    """

    seq: int | None = None
    aliases: dict[str, dict[int, tuple[str, int]]] = field(default_factory=dict)
    datatypes: dict[str, dict[str, int]] = field(default_factory=dict)

    @classmethod
    def from_json(cls, text: str) -> EdgeNode:
        raw = json.loads(text)
        tables = {
            device: {int(alias): (name, code) for alias, (name, code) in table.items()}
            for device, table in raw["aliases"].items()
        }
        return cls(raw["seq"], tables, raw.get("datatypes", {}))

    def to_json(self) -> str:
        return json.dumps(
            {"seq": self.seq, "aliases": self.aliases, "datatypes": self.datatypes}, sort_keys=True
        )

    def take(self, kind: str, device: str, payload: Payload) -> str | None:
        """Resolve the names and types of *payload* in place; what was wrong with its `seq`, or None.

        ValueError if an alias is in no BIRTH: the metrics mean nothing then.
        """
        wrong = self.check_seq(kind, payload.seq)
        is_birth = kind in ("NBIRTH", "DBIRTH")
        if is_birth:
            self.forget(kind, device)
        for metric in payload.metrics:
            self.resolve(metric, device, is_birth)
        if kind == "DDEATH":
            self.forget(kind, device)
        return wrong

    def forget(self, kind: str, device: str) -> None:
        """Drop the declarations that a message of this *kind* ends."""
        for tables in (self.aliases, self.datatypes):
            if kind == "NBIRTH":
                tables.clear()
            elif kind in ("DBIRTH", "DDEATH"):
                tables.pop(device, None)

    def check_seq(self, kind: str, seq: int | None) -> str | None:
        """NDEATH and commands have no `seq`; an NBIRTH may start it at any value."""
        if kind not in ("NBIRTH", "NDATA", "DBIRTH", "DDATA", "DDEATH"):
            return None
        wanted = None if kind == "NBIRTH" or self.seq is None else (self.seq + 1) % 256
        self.seq = seq
        if seq is None:
            return "no seq"
        return None if wanted is None or seq == wanted else f"seq {seq} where {wanted} was due"

    def resolve(self, metric: Metric, device: str, is_birth: bool = False, parent: str = "") -> None:
        """Fill in the name and datatype from the BIRTH, or record them if this is the BIRTH."""
        declared = 0
        if metric.name is None:
            if metric.alias is None:
                raise ValueError("a metric with neither name nor alias")
            known = self.aliases.get(device, {}).get(metric.alias) or self.aliases.get("", {}).get(
                metric.alias
            )
            if known is None:
                raise ValueError(f"alias {metric.alias} without a BIRTH")
            metric.name, declared = known
        path = parent + metric.name
        if len(path) > MAX_NAME_CHARACTERS:
            raise ValueError(f"field name longer than {MAX_NAME_CHARACTERS} characters")
        if is_birth:
            self.datatypes.setdefault(device, {})[path] = metric.datatype
            aliases = self.aliases.setdefault(device, {})
            if metric.alias is not None and not (parent and metric.alias in aliases):
                aliases[metric.alias] = (metric.name, metric.datatype)
        elif not metric.datatype:
            metric.datatype = declared or self.datatypes.get(device, {}).get(path, 0)
            if not metric.datatype and needs_datatype(metric.value):
                raise ValueError("a metric without a datatype or a BIRTH")
            metric.value = None if metric.value is None else typed(metric.datatype, metric.value)
        if isinstance(metric.value, Template):
            for member in metric.value.metrics:
                self.resolve(member, device, is_birth, f"{path}/")


def needs_datatype(value: Any) -> bool:
    """Return True if *value* could be an array or a negative integer."""
    return isinstance(value, bytes) or (isinstance(value, int) and value.bit_length() in SIGNED.values())


def encode(payload: Payload) -> bytes:
    """The bytes of *payload*; values of scalar types and arrays only, as samples and tests need them."""
    message = PayloadMessage(timestamp=payload.timestamp, seq=payload.seq)
    for metric in payload.metrics:
        message.metrics.add(
            name=None if metric.name is None else metric.name.encode(),
            alias=metric.alias,
            timestamp=metric.timestamp,
            datatype=metric.datatype or None,
            is_historical=metric.historical or None,
            **value_field(NAMES[metric.datatype], metric.value),
        )
    return message.SerializeToString()


def value_field(name: str, value: Any) -> dict[str, Any]:
    match value:
        case None:
            return {"is_null": True}
        case _ if name.endswith("Array"):
            return {"bytes_value": encode_array(name.removesuffix("Array"), value)}
        case bool():
            return {"boolean_value": value}
        case int() if name in ("Int64", "UInt64", "UInt32", "DateTime"):
            return {"long_value": value % (1 << 64)}
        case int():
            return {"int_value": value % (1 << 32)}
        case float():
            return {"float_value" if name == "Float" else "double_value": value}
        case str():
            return {"string_value": value.encode()}
        case _:
            return {"bytes_value": bytes(value)}


def encode_array(item: str, values: list[Any]) -> bytes:
    if item == "String":
        return b"".join(value.encode() + b"\0" for value in values)
    if item == "Boolean":
        bits = bytearray((len(values) + 7) // 8)
        for at, value in enumerate(values):
            bits[at // 8] |= bool(value) << (7 - at % 8)
        return len(values).to_bytes(4, "little") + bytes(bits)
    return struct.pack(f"<{len(values)}{ITEMS[item]}", *values)
