"""Parses JSON from untrusted peers in linear time. Callers limit its size."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable
from itertools import accumulate
from typing import Any, NoReturn

MAX_DEPTH = 128
MAX_INTEGER_DIGITS = 100
MAX_MEMBERS = 1000  # of the object given to `split_object`

_SPACE = r"[ \t\r\n]*+"
_KEY = rf'{_SPACE}"((?:[^"\\\x00-\x1f]++|\\.)*+)"{_SPACE}:{_SPACE}'
_END = rf"{_SPACE}\}}{_SPACE}\Z"
# Plain strings and integers are matched with their key, which saves a call to the decoder.
_MEMBER = rf'{_KEY}("[^"\\\x00-\x1f]{{0,64}}+"|[1-9][0-9]*+(?![.eE]))?'
_first_member = re.compile(rf"{_SPACE}\{{(?:{_MEMBER}|{_END})").match
_next_member = re.compile(rf"{_SPACE},{_MEMBER}|{_END}").match
_SURROGATE_ESCAPE = re.compile(r"\\u[dD][89a-fA-F]")
_DEPTH_CHANGES = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_NOT_STRUCTURE = bytes(set(range(256)) - set(b'[{]}"'))


class JsonError(ValueError):
    """The text is not JSON, or exceeds a limit."""


def _refuse_constant(name: str) -> NoReturn:
    raise JsonError(f"{name} is not JSON")


def _parse_integer(text: str) -> int:
    if len(text.lstrip("-")) > MAX_INTEGER_DIGITS:
        raise JsonError(f"an integer has more than {MAX_INTEGER_DIGITS} digits")
    return int(text)


def _parse_float(text: str) -> float:
    number = float(text)
    if math.isinf(number):
        raise JsonError("a number is too large")
    return number


_decoder = json.JSONDecoder(
    parse_int=_parse_integer, parse_float=_parse_float, parse_constant=_refuse_constant
)
# This decoder only checks the syntax. It converts no numbers, so they may have any length.
_validator = json.JSONDecoder(parse_int=len, parse_float=len, parse_constant=_refuse_constant)
_scan: Callable[[str, int], tuple[object, int]] = _validator.scan_once  # type: ignore[attr-defined]

dump: Callable[[Any], str] = json.JSONEncoder(separators=(",", ":"), allow_nan=False).encode


def parse(source: str | bytes) -> Any:
    """Return a value whose strings are valid Unicode and whose numbers are finite. Raise JsonError."""
    try:
        text = source if isinstance(source, str) else source.decode("utf-8-sig")
        check_depth(text)
        value = _decoder.decode(text)
        if _SURROGATE_ESCAPE.search(text):
            json.dumps(value, ensure_ascii=False).encode()
    except UnicodeEncodeError:
        raise JsonError("a string contains an unpaired surrogate") from None
    except ValueError as error:
        raise JsonError(str(error)) from None
    return value


def is_json(text: str) -> bool:
    """Return True if *text* can be embedded in a JSON document as it is."""
    try:
        check_depth(text)
        _validator.decode(text)
    except ValueError:
        return False
    return True


def split_object(text: str) -> dict[str, str]:
    """Validate a JSON object and return the original text of each member's value. Raise JsonError."""
    members: dict[str, str] = {}
    try:
        if len(text) > MAX_DEPTH:
            check_depth(text)
        match = _first_member(text)
        for _ in range(MAX_MEMBERS + 1):
            if match is None:
                raise JsonError("expected a JSON object")
            key, value = match.groups()
            if key is None:
                return members
            end = match.end()
            if value is None:
                start = end
                end = _validator.raw_decode(text, start)[1]
                value = text[start:end]
            members[json.loads(f'"{key}"') if "\\" in key else key] = value
            match = _next_member(text, end)
    except ValueError as error:
        raise JsonError(str(error)) from None
    raise JsonError(f"the object has more than {MAX_MEMBERS} members")


def value_end(text: str, start: int) -> int:
    """Return the end of the value at *start* in the document *text*, or 0 if it is invalid or too deep."""
    try:
        # A valid document needs two characters for each level.
        if len(text) > 2 * MAX_DEPTH:
            check_depth(text)
        return _scan(text, start)[1]
    except (ValueError, StopIteration):
        return 0


def string_value(member: str | None) -> str | None:
    """Decode a value from `split_object` if it is a string. It may contain unpaired surrogates."""
    if member is None or member[0] != '"':
        return None
    return str(json.loads(member)) if "\\" in member else member[1:-1]


def check_depth(text: str) -> None:
    """Raise JsonError for deep nesting, before the recursive decoder sees it."""
    if text.count("[") + text.count("{") <= MAX_DEPTH:
        return
    unescaped = text.encode().replace(b"\\\\", b"").replace(b'\\"', b"")
    outside_strings = unescaped.translate(_DEPTH_CHANGES, _NOT_STRUCTURE).split(b'"')[::2]
    if MAX_DEPTH + 1 in accumulate(memoryview(b"".join(outside_strings)).cast("b")):
        raise JsonError(f"the JSON is nested more than {MAX_DEPTH} levels deep")
