"""Convert a value for the type of its column, without rounding or cutting it.

The results are JSON values, Decimals or bytes. Types that are not listed here are left to the database.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from datetime import UTC, datetime, tzinfo
from decimal import Decimal
from enum import Enum
from typing import Any

from broker.embedding.scalars import SCALARS
from broker.forwards.documents import format_document, parse_document

HEXADECIMAL_ID = re.compile(r"\d+[eE]\d+")  # as text, `0316E2` hardly means 31,600
QUOTED_NUMBER = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?")
# PostgreSQL reads this pattern too. With 18 digits, a whole number fits SQLite.
STORED_NUMBER = re.compile(r"[-+]?[0-9]{1,18}([.][0-9]{1,255})?([eE][-+][0-9]{1,2})?|true|false")
ISO_TIME = re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d")
NUMBER_TYPES = (int, float, Decimal)
UNIX_YEARS = range(1980, 2100)  # any other number is rather an uptime, or digits such as 20240101120000


class Kind(Enum):
    """The values complete "must be ..."."""

    TEXT = "text"
    INTEGER = "a whole number"
    NUMBER = "a finite number"
    BOOLEAN = "true or false"
    TIME = f"an ISO 8601 time, or a Unix time from {UNIX_YEARS[0]} to {UNIX_YEARS[-1]}"
    DATE = f"an ISO 8601 date or time, or a Unix time from {UNIX_YEARS[0]} to {UNIX_YEARS[-1]}"
    JSON = "JSON"
    BYTES = "bytes"
    OTHER = "a finite value"


NUMBERS = (Kind.NUMBER, Kind.INTEGER)


def to_text(value: Any) -> str:
    if isinstance(value, bytes):
        value = value.decode()
    elif isinstance(value, datetime):
        # A time in whole milliseconds may be in a stored key, which 0.6.0 wrote with three digits.
        value = value.isoformat(timespec="microseconds" if value.microsecond % 1000 else "milliseconds")
    elif not isinstance(value, str):
        value = format_document(value, (",", ":"))
    if "\0" in value:
        raise ValueError
    if not value.isascii():
        value.encode()  # JSON can spell a lone surrogate
    return str(value)


def is_text(payload: bytes) -> bool:
    try:
        to_text(payload)
    except ValueError:
        return False
    return True


def _scalar(kind: type, value: Any) -> Any:
    if isinstance(value, bytes):
        value = value.decode().strip()
    return SCALARS[kind][0](str(value) if isinstance(value, Decimal) else value)


def _refuse_id(value: Any) -> None:
    if isinstance(value, str | bytes) and HEXADECIMAL_ID.fullmatch(to_text(value).strip()):
        raise ValueError


def _to_integer(value: Any) -> int:
    if isinstance(value, int):
        return int(value)  # also true and false
    _refuse_id(value)
    number: int = _scalar(int, value.timestamp() // 1 if isinstance(value, datetime) else value)
    return number


def _to_number(value: Any) -> int | float | Decimal:
    if isinstance(value, int):
        return int(value)
    if type(value) is Decimal or (type(value) is float and math.isfinite(value)):
        return value
    number: float = value.timestamp() if isinstance(value, datetime) else _scalar(float, value)
    if not math.isfinite(number):
        raise ValueError
    if not isinstance(value, str | bytes):
        return number
    text = to_text(value).strip()
    _refuse_id(text)
    return int(text) if text.removeprefix("-").isdigit() else Decimal(text)


def read_number(text: str) -> int | float | Decimal | None:
    """Return the number that a value in a column of text stands for, if any."""
    if text in ("true", "false"):
        return int(text == "true")
    return _to_number(text.removeprefix("+")) if STORED_NUMBER.fullmatch(text) else None


def _is_number(value: Any) -> bool:
    try:
        float(value)
    except (ValueError, TypeError):
        return False
    return True


def to_moment(value: Any) -> datetime:
    """Return UTC, which a column without a time zone then gets too."""
    moment: datetime = value if isinstance(value, datetime) else _scalar(datetime, value)
    if moment.year not in UNIX_YEARS and moment.tzinfo and _is_number(value):
        raise ValueError
    return moment.astimezone(UTC) if moment.tzinfo else moment.replace(tzinfo=UTC)


def to_date(zone: tzinfo, value: Any) -> str:
    """Return the day in *zone*. A time without an offset is in that zone already."""
    moment = read_local_time(value) or to_moment(value).astimezone(zone)
    return moment.date().isoformat()


def read_local_time(value: Any) -> datetime | None:
    """Return the time in *value* if it has no offset. Raise one of SCALAR_ERRORS."""
    moment: datetime = value if isinstance(value, datetime) else _scalar(datetime, value)
    return None if moment.tzinfo else moment


def place_in_zone(local: datetime, zone: tzinfo, received_at: datetime) -> datetime:
    """An hour occurs twice when the clocks go back. Choose the one that is closer to the arrival."""
    moments = (local.replace(tzinfo=zone, fold=fold).astimezone(UTC) for fold in (0, 1))
    return min(moments, key=lambda moment: abs(moment - received_at))


def is_failed_reading(value: Any) -> bool:
    """Return True for NaN and infinity, also in quotes."""
    if isinstance(value, str | bytes):  # digits such as the ID 1e999 are no failed reading
        return _is_number(value) and value.strip()[-1:].isalpha()
    return isinstance(value, float) and not math.isfinite(value)


def _to_json(value: Any) -> Any:
    if isinstance(value, bytes):
        value = parse_document(value)
    text = to_text(value)  # refuses NaN
    return text if isinstance(value, datetime) else value


def _to_other(value: Any) -> Any:
    if isinstance(value, bytes) and not is_text(value):
        return value
    return to_text(value) if isinstance(value, bytes) else _to_json(value)


CONVERTERS: dict[Kind, Callable[[Any], Any]] = {
    Kind.TEXT: to_text,
    Kind.INTEGER: _to_integer,
    Kind.NUMBER: _to_number,
    Kind.BOOLEAN: lambda value: _scalar(bool, value),
    Kind.TIME: lambda value: to_moment(value).isoformat(" "),
    Kind.DATE: lambda value: to_date(UTC, value),
    Kind.JSON: _to_json,
    Kind.BYTES: lambda value: value if isinstance(value, bytes) else to_text(value).encode(),
    Kind.OTHER: _to_other,
}


def _is_quoted_fraction(text: str) -> bool:
    """Digits alone may be an ID, and "1.10" is not 1.1."""
    return bool(QUOTED_NUMBER.fullmatch(text)) and repr(float(text)) == text


def choose_kind(values: list[Any], has_zone: bool) -> Kind:
    """Return the kind of a new column for these JSON values, of which there is at least one.

    True and false are numbers, because 45.2 may follow.
    """
    types = set(map(type, values))
    if types & {*NUMBER_TYPES, bool}:
        return Kind.NUMBER
    if types & {dict, list}:
        return Kind.JSON
    if all(map(QUOTED_NUMBER.fullmatch, values)) and any(map(_is_quoted_fraction, values)):
        return Kind.NUMBER
    return Kind.TIME if has_zone and all(map(ISO_TIME.match, values)) else Kind.TEXT


def show_value(value: Any) -> str:
    if isinstance(value, dict | list):
        return "an object or a list"
    return f"{value!r:.60}".removeprefix("b")  # of a payload's bytes
