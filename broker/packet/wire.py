"""Read and write MQTT's data types [MQTT5 1.5].

Each `read_*` function takes bytes and an offset, and returns the value and the next offset. It raises
MalformedPacket for truncated or invalid data. Only strings use *strict*. Each `write_*` function appends to a
bytearray, and raises ValueError for a value that cannot be encoded.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, ClassVar, Final, NamedTuple

from broker.errors import EXCERPT_BYTES, InvalidString, MalformedPacket, QuotaExceeded, TopicNameInvalid

VARINT_MAX: Final = 268_435_455
STRING_MAX: Final = 65_535  # bytes, for strings and binary data

REPEATS_MAX: Final = 10_000  # filters or repeated properties in one packet

# Code points that a receiver may reject [MQTT5 1.5.4]: control characters and the 66 non-characters.
_LAST_OF_PLANES: Final = "".join(chr(plane << 16 | last) for plane in range(17) for last in (0xFFFE, 0xFFFF))
_DISALLOWED: Final = re.compile("[\x01-\x1f\x7f-\x9f\ufdd0-\ufdef" + _LAST_OF_PLANES + "]")

# The one-byte Variable Byte Integers, made once: most packets are shorter than 128 bytes.
_SHORT_VARINTS: Final = tuple(bytes((value,)) for value in range(128))


class DataType(NamedTuple):
    """How one data type is read and written."""

    read: Callable[[bytes, int, bool], tuple[Any, int]]
    write: Callable[[bytearray, Any], None]


def check_count(count: int) -> None:
    """Raise QuotaExceeded above REPEATS_MAX, so that decoding one packet cannot stall other clients."""
    if count > REPEATS_MAX:
        raise QuotaExceeded(f"more than {REPEATS_MAX} filters or repeated properties in one packet")


def read_uint8(buffer: bytes, at: int, strict: bool = True) -> tuple[int, int]:
    if at >= len(buffer):
        raise MalformedPacket("one byte integer is truncated")
    return buffer[at], at + 1


def read_uint16(buffer: bytes, at: int, strict: bool = True) -> tuple[int, int]:
    if at + 2 > len(buffer):
        raise MalformedPacket("two byte integer is truncated")
    return buffer[at] << 8 | buffer[at + 1], at + 2


def read_uint32(buffer: bytes, at: int, strict: bool = True) -> tuple[int, int]:
    if at + 4 > len(buffer):
        raise MalformedPacket("four byte integer is truncated")
    return int.from_bytes(buffer[at : at + 4], "big"), at + 4


def read_varint(buffer: bytes, at: int, strict: bool = True) -> tuple[int, int]:
    """Read a minimally encoded Variable Byte Integer of one to four bytes [MQTT5 1.5.5]."""
    value = 0
    for shift in (0, 7, 14, 21):
        byte, at = read_uint8(buffer, at)
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            if byte == 0 and shift:
                raise MalformedPacket("variable byte integer is longer than needed")
            return value, at
    raise MalformedPacket("variable byte integer of more than four bytes")


def read_binary(buffer: bytes, at: int, strict: bool = True) -> tuple[bytes, int]:
    """Binary Data: a two byte length, then that many bytes [MQTT5 1.5.6]."""
    start = at + 2
    if start > len(buffer):
        raise MalformedPacket("two byte integer is truncated")
    end = start + (buffer[at] << 8 | buffer[at + 1])
    if end > len(buffer):
        raise MalformedPacket("string or binary data is truncated")
    return buffer[start:end], end


def read_string(buffer: bytes, at: int, strict: bool = True) -> tuple[str, int]:
    """A UTF-8 Encoded String [MQTT5 1.5.4]; *strict* refuses the disallowed code points too."""
    raw, at = read_binary(buffer, at)
    return decode_text(raw, strict), at


def read_field(
    buffer: bytes, at: int, strict: bool, field: str, may_be_secret: bool = False
) -> tuple[str, int]:
    """Like `read_string`, but an error names the *field*."""
    try:
        return read_string(buffer, at, strict)
    except InvalidString as error:
        raise error.in_field(field, may_be_secret) from None


def read_string_pair(buffer: bytes, at: int, strict: bool = True) -> tuple[tuple[str, str], int]:
    name, at = read_string(buffer, at, strict)
    value, at = read_string(buffer, at, strict)
    return (name, value), at


def decode_text(raw: bytes, strict: bool) -> str:
    """Decode and validate UTF-8. U+FEFF is kept [MQTT-1.5.4-3]."""
    try:
        text = raw.decode()
    except UnicodeDecodeError as error:
        raise InvalidString("is not UTF-8", raw, error.start) from None
    if text.isascii() and text.isprintable():
        return text
    if "\0" in text:
        raise InvalidString("contains U+0000", raw, raw.index(0))
    if strict and (found := _DISALLOWED.search(text)):
        position = len(text[: found.start()].encode())
        raise InvalidString("contains a control character or a non-character", raw, position)
    return text


def is_portable_text(text: str) -> bool:
    """Return False for a string that receivers may reject [MQTT5 1.5.4]. paho-mqtt also rejects U+FEFF."""
    return "\ufeff" not in text and not _DISALLOWED.search(text)


class Seen:
    """An 8 KiB Bloom filter of recent names, with occasional false positives.

    Caches use it to skip names that occur only once, which would fill them in a large fleet.
    """

    __slots__ = ("_bits", "_count")

    BITS: ClassVar[int] = 1 << 16

    def __init__(self) -> None:
        self._bits = bytearray(self.BITS // 8)
        self._count = 0

    def add(self, name: bytes | str) -> bool:
        """Record *name* and return whether it was seen before. The filter resets when a quarter full."""
        at = hash(name) % self.BITS
        if self._bits[at >> 3] >> (at & 7) & 1:
            return True
        if self._count >= self.BITS // 4:
            self._bits, self._count = bytearray(self.BITS // 8), 0
        self._bits[at >> 3] |= 1 << (at & 7)
        self._count += 1
        return False


class TopicNames(dict[bytes, str]):
    """A cache of decoded and validated Topic Names, keyed by their bytes.

    All readers of a broker share it, for the names that are not plain ASCII. A name is cached on
    its second use, unless it exceeds `LONGEST` bytes. The cache is cleared at `MAXIMUM` names.

    A lookup raises MalformedPacket or TopicNameInvalid. The caller must check for an empty name.
    """

    MAXIMUM: ClassVar[int] = 16_384
    LONGEST: ClassVar[int] = 1024

    def __init__(self, strict: bool = True) -> None:
        super().__init__()
        self.strict = strict
        self.seen = Seen()
        self.dialects: dict[Any, Any] = {}  # see dialect_of

    def __missing__(self, raw: bytes) -> str:
        try:
            name = decode_text(raw, self.strict)
        except InvalidString as error:
            raise error.in_field("the Topic Name of PUBLISH") from None
        if "+" in name or "#" in name:
            raise TopicNameInvalid(
                f"topic name must not contain the wildcards + or #: {name[:EXCERPT_BYTES]!r}"
            )
        if len(raw) <= self.LONGEST and self.seen.add(raw):
            if len(self) >= self.MAXIMUM:
                self.clear()
            self[raw] = name
        return name


def varint_bytes(value: int) -> bytes:
    """Encode *value* as a Variable Byte Integer."""
    if 0 <= value < 128:
        return _SHORT_VARINTS[value]
    if 0 <= value < 16_384:
        return bytes((value & 0x7F | 0x80, value >> 7))
    if not 0 <= value <= VARINT_MAX:
        raise ValueError(f"{value} does not fit a variable byte integer")
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def string_bytes(text: str) -> bytes:
    """Encode *text* as UTF-8, preceded by its length."""
    raw = text.encode()
    if len(raw) > STRING_MAX or b"\0" in raw:
        raise ValueError("string is longer than 65535 bytes or contains U+0000")
    return len(raw).to_bytes(2, "big") + raw


def write_uint8(out: bytearray, value: int) -> None:
    out += _uint_bytes(value, 1)


def write_uint16(out: bytearray, value: int) -> None:
    out += _uint_bytes(value, 2)


def write_uint32(out: bytearray, value: int) -> None:
    out += _uint_bytes(value, 4)


def write_varint(out: bytearray, value: int) -> None:
    out += varint_bytes(value)


def write_binary(out: bytearray, value: bytes) -> None:
    if len(value) > STRING_MAX:
        raise ValueError("binary data is longer than 65535 bytes")
    out += len(value).to_bytes(2, "big")
    out += value


def write_string(out: bytearray, value: str) -> None:
    out += string_bytes(value)


def write_string_pair(out: bytearray, value: tuple[str, str]) -> None:
    name, text = value
    out += string_bytes(name)
    out += string_bytes(text)


def _uint_bytes(value: int, size: int) -> bytes:
    if not 0 <= value < 1 << 8 * size:
        raise ValueError(f"{value} does not fit {size} bytes")
    return value.to_bytes(size, "big")


UINT8: Final = DataType(read_uint8, write_uint8)
UINT16: Final = DataType(read_uint16, write_uint16)
UINT32: Final = DataType(read_uint32, write_uint32)
VARINT: Final = DataType(read_varint, write_varint)
STRING: Final = DataType(read_string, write_string)
BINARY: Final = DataType(read_binary, write_binary)
STRING_PAIR: Final = DataType(read_string_pair, write_string_pair)
