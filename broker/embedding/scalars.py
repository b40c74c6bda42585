"""Convert a single value, from JSON or from text, to the type that a handler or a table needs."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

MILLISECONDS_FROM = 10**11  # a larger Unix time is in milliseconds
BOOLEANS = dict.fromkeys(("true", "on", "yes", "1"), True) | dict.fromkeys(("false", "off", "no", "0"), False)
SCALAR_ERRORS = (ValueError, TypeError, LookupError, ArithmeticError, OSError)
# YYYYMMDD, YYYYMMDDhhmm, YYYYMMDDhhmmss and YYMMDDhhmmss. No Unix time from 2002 to 2200 looks like these.
MONTH_AND_DAY = r"(0[1-9]|1[0-2])(0[1-9]|[12]\d|3[01])"
CALENDAR_DIGITS = re.compile(rf"(19|20)\d\d{MONTH_AND_DAY}(\d{{4}}|\d{{6}})?|\d\d{MONTH_AND_DAY}\d{{6}}")


class JsonFloat(float):
    """A number from JSON that keeps its digits, for a type that can hold more of them than a float."""

    __slots__ = ("text",)

    def __init__(self, text: str) -> None:
        self.text = text


def _check_spelling(value: Any) -> None:
    """Python would read the name `1_2` as 12, and the digits of any script as well."""
    if isinstance(value, str) and ("_" in value or not value.strip().isascii()):
        raise ValueError


def _to_decimal(value: Any) -> Decimal:
    _check_spelling(value)
    return Decimal(value.text if isinstance(value, JsonFloat) else str(value))


def _to_str(value: Any) -> str:
    if not isinstance(value, str):
        raise TypeError
    return value


def _to_int(value: Any) -> int:
    _check_spelling(value)
    with suppress(ValueError):
        if isinstance(value, str):
            return int(value)
    number = value if type(value) is int else _to_float(value)
    int(number)  # refuses infinity, and so an exponent that would take long to expand
    exact = _to_decimal(value) if isinstance(value, str | JsonFloat) else number
    if exact != int(exact):
        raise ValueError
    return int(exact)


def _to_float(value: Any) -> float:
    if isinstance(value, bool):
        raise TypeError
    _check_spelling(value)
    return float(value)


def _to_datetime(value: Any) -> datetime:
    if isinstance(value, str) and len(value) == len("YYYYMMDD"):
        return datetime.fromisoformat(value)
    try:
        seconds = _to_float(value)
    except ValueError:
        return datetime.fromisoformat(value)
    if CALENDAR_DIGITS.fullmatch(f"{seconds // 1:.0f}"):
        raise ValueError
    return datetime.fromtimestamp(seconds / 1000 if seconds > MILLISECONDS_FROM else seconds, UTC)


# The converter of each type, which raises one of SCALAR_ERRORS, and what it expects.
SCALARS: dict[Any, tuple[Callable[[Any], Any], str]] = {
    str: (_to_str, "text"),
    int: (_to_int, "a whole number"),
    float: (_to_float, "a number"),
    bool: (lambda value: BOOLEANS[str(value).lower()], "true or false"),
    Decimal: (_to_decimal, "a number"),
    UUID: (lambda value: UUID(_to_str(value)), "a UUID"),
    date: (date.fromisoformat, "a date such as 2030-01-31"),
    datetime: (_to_datetime, "an ISO 8601 time or Unix time"),
}
