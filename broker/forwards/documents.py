"""Read and write the JSON of payloads without losing the digits of a number."""

from __future__ import annotations

import json
import math
import re
from decimal import Decimal
from typing import Any

MAX_SHORT_NUMBER_CHARACTERS = 16  # a float keeps every digit of these
# A string, or the way in which C prints a failed reading, as Tasmota does.
STRING_OR_NOT_FINITE = re.compile(r'"(?:[^"\\]|\\.)*+"?|-?\b(?:nan|inf)\b', re.DOTALL)


def parse_fraction(text: str) -> float | Decimal:
    """Return a float, unless that would round the number. Raise ValueError."""
    number = float(text)
    if len(text) <= MAX_SHORT_NUMBER_CHARACTERS or not number or not math.isfinite(number):
        return number
    exact = Decimal(text)
    return number if Decimal(repr(number)) == exact else exact


DECODER = json.JSONDecoder(parse_float=parse_fraction)


def parse_document(payload: bytes) -> Any:
    """Raise ValueError or RecursionError if *payload* is not JSON."""
    text = payload.rstrip(b"\0").decode().removeprefix("\ufeff")  # or a C string
    try:
        return DECODER.decode(text)
    except ValueError:
        return DECODER.decode(STRING_OR_NOT_FINITE.sub(_replace_not_finite, text))


def _replace_not_finite(match: re.Match[str]) -> str:
    return match[0] if match[0].startswith('"') else "NaN"


def without_failed_readings(value: Any) -> Any:
    """Return *value* with None for each NaN and infinity in it. Raise RecursionError."""
    if isinstance(value, dict):
        return {key: without_failed_readings(each) for key, each in value.items()}
    if isinstance(value, list):
        return [without_failed_readings(each) for each in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def format_document(value: Any, separators: tuple[str, str] = (", ", ": ")) -> str:
    """Return JSON, with bytes as PostgreSQL spells them. Raise ValueError for NaN and infinity."""
    try:
        return json.dumps(value, allow_nan=False, ensure_ascii=False, separators=separators, default=_to_hex)
    except TypeError:
        return _format_with_decimals(value, separators)


def _format_with_decimals(value: Any, separators: tuple[str, str]) -> str:
    comma, colon = separators
    if isinstance(value, list):
        return f"[{comma.join(_format_with_decimals(each, separators) for each in value)}]"
    if isinstance(value, dict):
        members = (
            f"{format_document(key)}{colon}{_format_with_decimals(each, separators)}"
            for key, each in value.items()
        )
        return f"{{{comma.join(members)}}}"
    if isinstance(value, Decimal):
        return str(value)
    return json.dumps(value, allow_nan=False, ensure_ascii=False, default=_to_hex)


def _to_hex(value: object) -> str:
    if not isinstance(value, bytes):
        raise TypeError(f"{type(value).__name__} is not JSON")
    return f"\\x{value.hex()}"
