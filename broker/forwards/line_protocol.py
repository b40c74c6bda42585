"""Spell the parts of InfluxDB's line protocol. Each function raises one of SCALAR_ERRORS.

Text is refused unless all servers read it alike. For example, InfluxDB 1 keeps both of two backslashes in a
tag, and VictoriaMetrics ends a line at a line break even within quotes.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Any, NamedTuple

from broker.forwards.values import CONVERTERS, NUMBER_TYPES, Kind, to_text

MAX_NAME_CHARACTERS = 256
TAG_RULE = "text without control characters, and with a backslash only before a letter or digit"
NAME_RULE = f"1 to {MAX_NAME_CHARACTERS} characters without a control character, backslash or double quote"
UNFIT_FOR_TAG = re.compile(r"[\x00-\x1f]|\\(?!\w)")
NAME = re.compile(rf'[^\x00-\x1f\\"]{{1,{MAX_NAME_CHARACTERS}}}')
# Servers drop or refuse tags and fields of these names.
RESERVED_NAMES = frozenset(("time", "_time", "_field", "_measurement"))
INTEGERS = range(-(2**63), 2**63)
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MICROSECOND = timedelta(microseconds=1)


def format_tag_value(text: str) -> str:
    if UNFIT_FOR_TAG.search(text):
        raise ValueError
    return text.replace(",", r"\,").replace("=", r"\=").replace(" ", r"\ ")


@lru_cache(maxsize=4096)
def format_name(name: str) -> str:
    if not NAME.fullmatch(name):
        raise ValueError
    return format_tag_value(to_text(name))


def format_time(moment: datetime) -> str:
    """Return nanoseconds. A float would round the microseconds that keep two points apart."""
    return _format_int64((moment - EPOCH) // MICROSECOND * 1000)


def _format_int64(number: int) -> str:
    if number not in INTEGERS:
        raise ValueError
    return str(number)


def _format_float(value: Any) -> str:
    number = float(value if type(value) in NUMBER_TYPES else CONVERTERS[Kind.NUMBER](value))
    if not math.isfinite(number):
        raise ValueError
    return repr(number)


def _format_integer(value: Any) -> str:
    return _format_int64(CONVERTERS[Kind.INTEGER](value)) + "i"


def _format_boolean(value: Any) -> str:
    return "true" if CONVERTERS[Kind.BOOLEAN](value) else "false"


def _format_text(value: Any) -> str:
    text = to_text(value)
    if "\n" in text or "\r" in text:
        raise ValueError
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


class FieldType(NamedTuple):
    format: Callable[[Any], str]
    rule: str  # completes "must be ..."


FIELD_TYPES = {
    "number": FieldType(_format_float, Kind.NUMBER.value),
    "integer": FieldType(_format_integer, "a whole number of 64 bits"),
    "boolean": FieldType(_format_boolean, Kind.BOOLEAN.value),
    "text": FieldType(_format_text, "one line of text"),
}
