"""Parses JSON from untrusted peers in linear time. Callers limit its size.

Decoded JSON can take twenty times the memory of its text. `is_json` and `JsonReader` therefore decode a long
text in pieces, and are the ones to use for a text that may have the size of a packet.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import AsyncIterator, Callable, Container, Iterator
from itertools import accumulate, count
from typing import Any, NamedTuple, NoReturn

from broker.runtime.timing import sleep

MAX_DEPTH = 128
MAX_INTEGER_DIGITS = 100
MAX_MEMBERS = 1000  # of the object given to `split_object`
PIECE_CHARACTERS = 1 << 16
ITEMS_PER_STEP = 100  # then a `JsonReader` lets other clients run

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
_STRING_END = r'(?:[^"\\]++|\\.)*+"'
_string_end = re.compile(_STRING_END).match
# Valid JSON within `MAX_DEPTH` has fewer tokens between two commas.
_up_to_comma = re.compile(rf'(?:"{_STRING_END}|[^",\[\]{{}}]++|[\[\]{{}}]){{0,{8 * MAX_DEPTH}}}').match
_space = re.compile(_SPACE).match
_CLOSERS = str.maketrans("[{", "]}")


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
    except ValueError as error:
        raise JsonError(str(error)) from None
    _check_surrogates(text, value)
    return value


def _check_surrogates(text: str, value: object) -> None:
    if _SURROGATE_ESCAPE.search(text):
        try:
            json.dumps(value, ensure_ascii=False).encode()
        except UnicodeEncodeError:
            raise JsonError("a string contains an unpaired surrogate") from None


def is_json(text: str) -> bool:
    """Return True if *text* can be embedded in a JSON document as it is."""
    try:
        if len(text) > PIECE_CHARACTERS:
            *_, end = _validate_in_pieces(text, _skip_space(text, 0), _validator)
            return _skip_space(text, end) == len(text)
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
    if MAX_DEPTH + 1 in accumulate(memoryview(_brackets(text).translate(_DEPTH_CHANGES)).cast("b")):
        raise _too_deep()


def _too_deep() -> JsonError:
    return JsonError(f"the JSON is nested more than {MAX_DEPTH} levels deep")


def _brackets(text: str) -> bytes:
    """Return the brackets and braces that are outside strings."""
    unescaped = text.encode().replace(b"\\\\", b"").replace(b'\\"', b"")
    return b"".join(unescaped.translate(None, _NOT_STRUCTURE).replace(b'""', b"").split(b'"')[::2])


# ---- long texts


def _skip_space(text: str, position: int) -> int:
    match = _space(text, position)
    assert match is not None
    return match.end()


def _piece_end(text: str, start: int) -> int:
    """Return the position of a comma outside strings, or of the place where the text ends or is invalid."""
    position = start + PIECE_CHARACTERS
    head = text[start:position].replace("\\\\", "")
    if head.endswith("\\"):
        position += 1
    if (head.count('"') - head.count('\\"')) % 2 and (match := _string_end(text, position)):
        position = match.end()
    match = _up_to_comma(text, position)
    assert match is not None
    return match.end()


def _validate_in_pieces(text: str, start: int, decoder: json.JSONDecoder, depth: int = 0) -> Iterator[int]:
    """Check the value at *start*, which is *depth* levels deep. Raise JsonError.

    Yield the position after each piece, and last the end of the value. A piece is cut at a comma, and becomes
    a document by opening the containers that it starts in and closing those that it ends in: `,2],"b":[3` is
    decoded as `{"":[0,2],"b":[3,0]}`.
    """
    opened = b""
    while True:
        end = _piece_end(text, start)
        prefix = opened.decode().replace("{", '{"":') + "0" if opened else ""
        piece = prefix + text[start:end]
        opened = _brackets(piece)
        if MAX_DEPTH + 1 - depth in accumulate(memoryview(opened.translate(_DEPTH_CHANGES)).cast("b")):
            raise _too_deep()
        for _ in range(MAX_DEPTH):
            opened = opened.replace(b"[]", b"").replace(b"{}", b"")
            if b"[]" not in opened and b"{}" not in opened:
                break
        suffix = ""
        if text.startswith(",", end):
            suffix = (',"":0' if opened.endswith(b"{") else ",0") + opened[::-1].decode().translate(_CLOSERS)
        try:
            value, length = decoder.raw_decode(piece + suffix)
        except json.JSONDecodeError as error:
            raise JsonError(f"{error.msg} (char {start - len(prefix) + error.pos})") from None
        if decoder is _decoder:
            _check_surrogates(piece, value)
        if length <= len(piece):
            yield start - len(prefix) + length
            return
        yield end
        start = end


class LongValue(NamedTuple):
    """The text of a valid array or object that is too long to be decoded."""

    text: str


class JsonReader:
    """Reads a document from left to right by the rules of `parse`. The methods raise JsonError."""

    def __init__(self, source: bytes) -> None:
        try:
            self._text = source.decode("utf-8-sig")
        except ValueError as error:
            raise JsonError(str(error)) from None
        self._position = 0
        self._depth = 0
        self._window = ""  # a copy of the text from `_window_start`, beyond which the decoder cannot get
        self._window_start = -PIECE_CHARACTERS

    def peek(self) -> str:
        """Return the first character of the next token, or "" at the end."""
        self._position = _skip_space(self._text, self._position)
        return self._text[self._position : self._position + 1]

    def expect_end(self) -> None:
        if self.peek():
            raise JsonError(f"Extra data (char {self._position})")

    def _expect(self, *characters: str) -> str:
        found = self.peek()
        if found not in characters:
            raise JsonError(f"Expecting {' or '.join(map(repr, characters))} (char {self._position})")
        self._position += 1
        return found

    async def items(self) -> AsyncIterator[None]:
        """Stop before each item of the array or object that comes next. The caller has to read the item."""
        closer = self._expect("[", "{").translate(_CLOSERS)
        if self.peek() == closer:
            self._position += 1
            return
        self._depth += 1
        paused_at = self._position
        for number in count(1):
            yield
            if self._expect(",", closer) == closer:
                break
            if number % ITEMS_PER_STEP == 0 or self._position - paused_at > PIECE_CHARACTERS:
                paused_at = self._position
                await sleep(0)
        self._depth -= 1

    async def read_value(self) -> Any:
        """Return the next value, or a LongValue."""
        if self.peek() not in ("[", "{"):
            return self._read_scalar()
        if (value := self._read_short_container()) is not None:
            return value
        start = self._position
        for position in _validate_in_pieces(self._text, start, _decoder, self._depth):
            self._position = position
            await sleep(0)
        return LongValue(self._text[start : self._position])

    async def read_object(self, names: Container[str]) -> dict[str, Any] | None:
        """Return the next object with at least the members *names*, or None if something else comes next."""
        if self.peek() != "{":
            return None
        members: dict[str, Any] | None = self._read_short_container()
        if members is None:
            members = {}
            async for _ in self.items():
                self._expect('"')
                self._position -= 1
                name = self._read_scalar()
                self._expect(":")
                value = await self.read_value()
                if name in names:
                    members[name] = value
        return members

    def _read_scalar(self) -> Any:
        start = self._position
        try:
            value, self._position = _decoder.raw_decode(self._text, start)
        except ValueError as error:
            raise JsonError(str(error)) from None
        if _SURROGATE_ESCAPE.search(self._text, start, self._position):
            _check_surrogates(self._text[start : self._position], value)
        return value

    def _read_short_container(self) -> Any:
        """Return None if the array or object is long or invalid. One piece is never too long."""
        if self._position - self._window_start >= PIECE_CHARACTERS:
            self._window_start = self._position
            self._window = self._text[self._position : self._position + 2 * PIECE_CHARACTERS]
            check_depth("[" * self._depth + self._window)
        start = self._position - self._window_start
        try:
            value, end = _decoder.raw_decode(self._window, start)
        except ValueError:
            return None
        _check_surrogates(self._window[start:end], value)
        self._position += end - start
        return value
