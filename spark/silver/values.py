"""Fit decoded values into the typed `value` column of a rule's table. Types are those of `ddl`."""

from __future__ import annotations

import base64
import json
import math
import re
from datetime import UTC, date, datetime, tzinfo
from decimal import ROUND_HALF_UP, Context, Decimal
from typing import Any

import pyarrow as pa

from spark.silver.ddl import MAX_DEPTH, VOID, Type, bounded, distinct, known, read_ddl, widen
from spark.silver.times import EPOCH, MICROSECOND, from_text, parse_time

NUMBER = re.compile(r"[-+]?(\d+(\.\d*)?|\.\d+)([eE][-+]?\d+)?", re.ASCII)
DECIMAL = re.compile(r"DECIMAL\((\d+),(\d+)\)")
BOOLEANS = dict.fromkeys(("on", "true", "1", "yes"), True) | dict.fromkeys(("off", "false", "0", "no"), False)
INTEGER_LIMITS = {"TINYINT": 1 << 7, "SMALLINT": 1 << 15, "INT": 1 << 31, "BIGINT": 1 << 63}
FLOAT_LIMITS = {"FLOAT": 3.4028235e38, "DOUBLE": math.inf}
MAX_EXACT_INTEGER = 1 << 53  # in a double
NATIVE_TYPES: dict[type, str] = {float: "DOUBLE", str: "STRING", bool: "BOOLEAN", bytes: "BINARY"}
ARROW_TYPES = {
    "TINYINT": pa.int8(),
    "SMALLINT": pa.int16(),
    "INT": pa.int32(),
    "BIGINT": pa.int64(),
    "FLOAT": pa.float32(),
    "DOUBLE": pa.float64(),
    "STRING": pa.string(),
    "BOOLEAN": pa.bool_(),
    "BINARY": pa.binary(),
    "DATE": pa.date32(),
    "TIMESTAMP": pa.timestamp("us", "UTC"),
    "TIMESTAMP_NTZ": pa.timestamp("us"),
}


def arrow_type(kind: Type) -> pa.DataType:
    """Raise ValueError for a type that silver cannot store."""
    if isinstance(kind, dict):
        return pa.struct([(name, arrow_type(each)) for name, each in kind.items()])
    if isinstance(kind, list):
        return pa.list_(arrow_type(kind[0]))
    if found := DECIMAL.fullmatch(kind):
        return pa.decimal128(int(found[1]), int(found[2]))
    if kind.lower().startswith("map<string,"):
        return pa.map_(pa.string(), arrow_type(map_item(kind)))
    if kind not in ARROW_TYPES:
        raise ValueError(f"the type {kind} is not supported")
    return ARROW_TYPES[kind]


def map_item(kind: str) -> Type:
    return read_ddl(kind.partition(",")[2][:-1])


def column_type(kind: Type) -> Type:
    """Return the type of the column that stores values of *kind*."""
    stored = known(kind)
    return "STRING" if stored == VOID else distinct(stored)


def to_column(values: list[Any], kind: Type) -> pa.Array:
    """Build the column from values that `Converter` has fitted to *kind*."""
    stored = column_type(kind)
    original = known(kind)
    if stored != original:
        values = [rename(value, original, stored) for value in values]
    return pa.array(values, arrow_type(stored))


def from_column(column: pa.ChunkedArray, kind: Type) -> list[Any]:
    """Reverse `to_column`."""
    stored = column_type(kind)
    original = known(kind)
    return [rename(value, stored, original) for value in column.to_pylist()]


def rename(value: Any, old: Type, new: Type) -> Any:
    """Give the fields of *value* the names at the same positions in *new*, and drop null fields."""
    if value is None:
        return None
    if isinstance(old, dict) and isinstance(new, dict):
        return {
            after: rename(value[before], old[before], new[after])
            for before, after in zip(old, new, strict=True)
            if value.get(before) is not None
        }
    if isinstance(old, list) and isinstance(new, list):
        return [rename(item, old[0], new[0]) for item in value]
    if isinstance(old, str) and isinstance(value, list):  # Arrow returns a map as a list of pairs
        item = map_item(old)
        return {key: rename(each, item, item) for key, each in value}
    return value


def infer(value: Any, depth: int = 0) -> Type:
    """Return the narrowest type for a JSON value. Fields without a value are left out."""
    if value is None:
        return VOID
    if isinstance(value, dict) and depth < MAX_DEPTH:
        fields = {name: infer(each, depth + 1) for name, each in value.items() if is_column_name(name)}
        return {name: kind for name, kind in fields.items() if kind != VOID} or VOID
    if isinstance(value, list) and depth < MAX_DEPTH:
        item: Type = VOID
        for each in value:
            wider = widen(item, infer(each, depth + 1))
            if wider != item and bounded(VOID, wider) == VOID:
                return "STRING"
            item = wider
        return [item]
    if type(value) is int and -(1 << 63) <= value < 1 << 63:
        return "BIGINT"
    return NATIVE_TYPES.get(type(value), "STRING")


def is_column_name(name: str) -> bool:
    """Return False for keys that some Parquet readers reject as names."""
    return bool(name) and "\0" not in name


def merge(old: Type, new: Type) -> Type:
    """Return the column type for both. At the top level, objects win over other values."""
    if isinstance(old, dict) != isinstance(new, dict):
        return old if isinstance(old, dict) else bounded(old, new)
    return bounded(old, widen(old, new))


def only_adds_fields(old: Type, new: Type) -> bool:
    """Return True if files of the type *old* can be read as *new*, with nulls for the fields they lack."""

    def extends(before: Type, after: Type) -> bool:
        if isinstance(before, dict) and isinstance(after, dict):
            same_names = list(before) == list(after)[: len(before)]
            return same_names and all(extends(kind, after[name]) for name, kind in before.items())
        return repr(before) == repr(after)

    return isinstance(old, dict) and all(extends(view(old), view(new)) for view in (known, column_type))


def with_added_fields(old: Type, new: Type) -> Type:
    """Return *old* with the fields that *new* adds to it outside arrays."""
    if isinstance(old, dict) and isinstance(new, dict):
        return old | {name: with_added_fields(old.get(name, kind), kind) for name, kind in new.items()}
    return old


def to_text(value: Any) -> str:
    if isinstance(value, str | Decimal):
        return str(value)
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    if isinstance(value, datetime):
        text = value.replace(tzinfo=None).isoformat(" ")
        return text.rstrip("0") if value.microsecond else text
    if isinstance(value, date):
        return value.isoformat()
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"), default=to_text)


class Converter:
    """Converts values to a type. A part that does not fit becomes null and sets a flag.

    With *coerce*, text and numbers are converted into each other where that keeps their meaning.
    """

    def __init__(self, coerce: bool, zone: tzinfo = UTC) -> None:
        self.coerce = coerce
        self.zone = zone
        self.mismatch = False  # a value had the wrong type
        self.unknown = False  # a field had no column

    def convert(self, value: Any, kind: Type) -> Any:
        self.mismatch = self.unknown = False
        return self._convert(value, kind)

    def _convert(self, value: Any, kind: Type) -> Any:
        if value is None:
            return None
        if isinstance(kind, dict):
            if isinstance(value, dict):
                return self._struct(value, kind)
        elif isinstance(kind, list):
            if isinstance(value, list):
                return [self._convert(item, kind[0]) for item in value]
        else:
            try:
                return self._scalar(value, kind)
            except (ValueError, TypeError, KeyError, ArithmeticError):
                pass
        self.mismatch = True
        return None

    def _struct(self, value: dict[str, Any], kind: dict[str, Type]) -> dict[str, Any] | None:
        fitted = {}
        for name, item in value.items():
            wanted = kind.get(name, VOID)
            is_bigint = type(item) is int and item.bit_length() < 64
            if wanted == ("BIGINT" if is_bigint else NATIVE_TYPES.get(type(item))):
                fitted[name] = item
            elif wanted != VOID:
                fitted[name] = self._convert(item, wanted)
            elif item is not None:
                self.unknown = True
        return fitted or None

    def _scalar(self, value: Any, kind: str) -> Any:
        if type(value) is int:
            if -INTEGER_LIMITS.get(kind, 0) <= value < INTEGER_LIMITS.get(kind, 0):
                return value
            if kind == "DOUBLE" and abs(value) <= MAX_EXACT_INTEGER:
                return float(value)
        if NATIVE_TYPES.get(type(value)) == kind:
            return value
        if kind == "STRING":
            return to_text(value)
        if not self.coerce:
            raise TypeError(kind)
        if kind == "BOOLEAN":
            return BOOLEANS[str(value).strip().lower()]
        if kind == "BINARY":
            return base64.b64decode(value, validate=True)
        if kind in ("DATE", "TIMESTAMP", "TIMESTAMP_NTZ"):
            return self._time(value, kind)
        if kind.lower().startswith("map<"):
            if not isinstance(value, dict):
                raise TypeError(kind)
            item = map_item(kind)
            return {key: self._convert(each, item) for key, each in value.items()}
        return to_number(value, kind)

    def _time(self, value: Any, kind: str) -> date:
        if isinstance(value, date):
            value = value.isoformat()
        if kind != "TIMESTAMP":
            moment = from_text(value, UTC).replace(tzinfo=None)
            return moment.date() if kind == "DATE" else moment
        microseconds = parse_time(value, "iso" if isinstance(value, str) else "s", self.zone)
        if microseconds is None:
            raise ValueError(kind)
        return EPOCH + microseconds * MICROSECOND


def to_number(value: Any, kind: str) -> int | float | Decimal | None:
    if isinstance(value, float) and math.isnan(value):
        return None  # a sensor without a reading
    text = str(value).strip()
    if not NUMBER.fullmatch(text):
        raise ValueError(kind)
    if kind in FLOAT_LIMITS and abs(float(text)) < FLOAT_LIMITS[kind]:
        return float(text)
    exact = Decimal(text)
    if found := DECIMAL.fullmatch(kind):
        return exact.quantize(Decimal(1).scaleb(-int(found[2])), ROUND_HALF_UP, Context(prec=int(found[1])))
    if -INTEGER_LIMITS[kind] <= exact < INTEGER_LIMITS[kind] and exact == int(exact):
        return int(exact)
    raise ValueError(kind)


def fit(values: list[Any], kind: Type, coerce: bool) -> tuple[list[Any], list[int]]:
    """Return *values* converted to *kind*, and the positions of those that did not fit completely."""
    converter = Converter(coerce)
    fitted = []
    incomplete = []
    for position, value in enumerate(values):
        fitted.append(converter.convert(value, kind))
        if converter.mismatch or converter.unknown:
            incomplete.append(position)
    return fitted, incomplete


def widened(kind: Type, values: list[Any]) -> Type:
    """Return the narrowest type that extends *kind* and holds as much of *values* as a table can."""
    converter = Converter(coerce=False)
    for value in values:
        converter.convert(value, kind)
        if converter.mismatch or converter.unknown:
            kind = merge(kind, infer(value))
    return kind
