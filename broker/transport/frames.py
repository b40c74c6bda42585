"""Parse and encode WebSocket frames. No I/O [RFC 6455 section 5]."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum

from broker.transport.base import Octets

WHOLE_BINARY = 0x82  # first byte of a binary message in one frame
WHOLE_TEXT = 0x81
MAX_CONTROL_BYTES = 125  # of a control frame's payload [5.5]

_from_bytes = int.from_bytes  # binding the class method on every call slows short frames


class Opcode(IntEnum):
    CONTINUATION = 0x0
    TEXT = 0x1
    BINARY = 0x2
    CLOSE = 0x8
    PING = 0x9
    PONG = 0xA


class CloseCode(IntEnum):
    """The status of a Close frame [7.4.1]. NO_STATUS stands for an empty frame and is never sent."""

    NORMAL = 1000
    GOING_AWAY = 1001
    PROTOCOL_ERROR = 1002
    UNSUPPORTED_DATA = 1003
    NO_STATUS = 1005
    INVALID_PAYLOAD = 1007
    POLICY_VIOLATION = 1008
    MESSAGE_TOO_BIG = 1009
    INTERNAL_ERROR = 1011
    TRY_AGAIN_LATER = 1013


@dataclass(slots=True)
class Binary:
    """A piece of a binary message, possibly empty. *end* marks the last piece."""

    data: bytes
    end: bool


@dataclass(slots=True)
class Text:
    """A piece of a text message. Its UTF-8 is not checked: a character may span two pieces."""

    data: bytes
    end: bool


@dataclass(slots=True)
class Ping:
    data: bytes


@dataclass(slots=True)
class Pong:
    data: bytes


@dataclass(slots=True)
class Close:
    """The peer's Close; *code* is NO_STATUS when it gave none."""

    code: int
    reason: str


@dataclass(slots=True)
class Invalid:
    """A protocol error by the peer, to be answered with a Close frame of *code*."""

    code: CloseCode
    reason: str


Event = Binary | Text | Ping | Pong | Close | Invalid


class _InvalidFrame(Exception):
    def __init__(self, reason: str, code: CloseCode = CloseCode.PROTOCOL_ERROR) -> None:
        self.event = Invalid(code, reason)


class FrameReader:
    """Turns received bytes into events, and ignores all input after a Close or an Invalid.

    It buffers an incomplete header or control frame, but never a message.
    """

    __slots__ = (
        "_ended", "_is_final", "_mask", "_mask_size", "_maximum", "_message_size", "_message_type",
        "_missing", "_rest",
    )  # fmt: skip

    def __init__(self, maximum_message_size: int, *, expects_masks: bool = True) -> None:
        """*maximum_message_size* is in bytes, over all fragments. Only clients mask their frames [5.1]."""
        self._maximum = maximum_message_size
        self._mask_size = 4 if expects_masks else 0
        self._rest = b""  # the beginning of a header or of a control frame
        self._missing = 0  # payload bytes of the current data frame that have not arrived
        self._mask = b""  # rotated to start at the next payload byte
        self._is_final = False  # the current frame is the last of its message
        self._message_type: Callable[[bytes, bool], Binary | Text] | None = None  # None between messages
        self._message_size = 0  # includes the missing bytes
        self._ended = False

    def feed_binary(self, data: bytes) -> tuple[bytes, bytes]:
        """Return the joined payloads of the leading binary messages, and the remaining bytes for `feed`.

        This shortcut for servers creates no events and unmasks all payloads at once. It stops at the first
        frame that is fragmented, incomplete, very long or of another type.
        """
        if self._ended or not self._reaches_message_boundary(len(data)):
            return b"", data
        if self._rest:
            data = self._rest + data
            self._rest = b""
        pieces: list[bytes] = []
        masks: list[bytes] = []
        size = len(data)
        at = self._missing
        if at:
            pieces.append(data[:at])
            masks.append((self._mask * (at + 3 >> 2))[:at])
            self._missing = 0
            self._message_type = None
        while size - at >= 8 and data[at] == WHOLE_BINARY:
            length = data[at + 1] - 0x80
            begin = at + 6
            if length >= 126:
                length = data[at + 2] << 8 | data[at + 3]
                begin += 2
                if length < 126 or data[at + 1] == 0xFF:
                    break
            end = begin + length
            if not 0 < length <= self._maximum or end > size:
                break
            pieces.append(data[begin:end])
            masks.append((data[begin - 4 : begin] * (length + 3 >> 2))[:length])
            at = end
        return xor(b"".join(pieces), b"".join(masks)), data[at:]

    def feed_text(self, data: bytes) -> list[bytes | Event]:
        """Like `feed`, but faster for a server: leading text messages in one short frame come as bytes."""
        found: list[bytes | Event] = []
        at = 0
        size = len(data)
        if self._message_type is None and not self._rest and not self._ended:
            while size - at >= 8 and data[at] == WHOLE_TEXT:
                length = data[at + 1] - 0x80
                begin = at + 6
                if length >= 126:
                    length = data[at + 2] << 8 | data[at + 3]
                    begin += 2
                    if length < 126 or data[at + 1] == 0xFF:
                        break
                end = begin + length
                if not 0 < length <= self._maximum or end > size:
                    break
                mask = (data[begin - 4 : begin] * (length + 3 >> 2))[:length]
                found.append(xor(data[begin:end], mask))
                at = end
        if at < size:
            found += self.feed(data[at:])
        return found

    def _reaches_message_boundary(self, size: int) -> bool:
        """Return True between messages, or if *size* bytes complete a binary message."""
        if self._message_type is None:
            return True
        return self._message_type is Binary and self._is_final and 0 < self._missing <= size

    def feed(self, data: bytes) -> list[Event]:
        """Return the events in *data*, in linear time. Errors are events, not exceptions."""
        events: list[Event] = []
        if self._ended:
            return events
        data = self._rest + data
        try:
            self._rest = data[self._parse(data, events) :]
        except _InvalidFrame as error:
            self._rest = b""
            self._ended = True
            events.append(error.event)
        return events

    def _parse(self, data: bytes, events: list[Event]) -> int:
        """Append the events in *data*, and return the number of bytes consumed."""
        at = 0
        size = len(data)
        while at < size and not self._ended:
            if self._missing:
                at = self._read_payload(data, at, events)
                continue
            end = _header_end(data, at, self._mask_size)
            if end > size:
                return at
            mask_at = end - self._mask_size
            length = _read_length(data, at, mask_at)
            mask = data[mask_at:end]
            opcode = data[at] & 0x0F
            if opcode < 0x8:
                self._begin_data_frame(opcode, data[at] >= 0x80, length, mask)
                at = self._read_payload(data, end, events) if end < size or not length else end
                continue
            if end + length > size:
                return at
            at = end + length
            events.append(self._control_event(opcode, unmask(data[end:at], mask)))
        return size

    def _begin_data_frame(self, opcode: int, is_final: bool, length: int, mask: bytes) -> None:
        """Check the order of fragments and the size of their message [5.4]."""
        if opcode == Opcode.CONTINUATION:
            if self._message_type is None:
                raise _InvalidFrame("a continuation frame outside a message")
        elif self._message_type is not None:
            raise _InvalidFrame("a new message inside a fragmented one")
        else:
            self._message_type = Text if opcode == Opcode.TEXT else Binary
            self._message_size = 0
        self._message_size += length
        if self._message_size > self._maximum:
            raise _InvalidFrame(f"a message of more than {self._maximum} bytes", CloseCode.MESSAGE_TOO_BIG)
        self._missing = length
        self._mask = mask
        self._is_final = is_final

    def _read_payload(self, data: bytes, at: int, events: list[Event]) -> int:
        """Append the part of the current frame's payload that starts at *at*, and return its end."""
        assert self._message_type is not None
        piece = data[at : at + self._missing]
        self._missing -= len(piece)
        is_last = self._is_final and not self._missing
        events.append(self._message_type(unmask(piece, self._mask), is_last))
        if is_last:
            self._message_type = None
        shift = len(piece) & 3
        self._mask = self._mask[shift:] + self._mask[:shift]
        return at + len(piece)

    def _control_event(self, opcode: int, payload: bytes) -> Event:
        if opcode == Opcode.PING:
            return Ping(payload)
        if opcode == Opcode.PONG:
            return Pong(payload)
        self._ended = True
        return _parse_close(payload)


def _header_end(data: bytes, at: int, mask_size: int) -> int:
    """Validate the header that starts at *at* and return its end, which may lie beyond *data*."""
    first = data[at]
    opcode = first & 0x0F
    if first & 0x70:
        raise _InvalidFrame("a reserved bit is set")
    if 0x2 < opcode < 0x8 or opcode > 0xA:
        raise _InvalidFrame(f"the reserved opcode {opcode:#x}")
    if opcode >= 0x8 and first < 0x80:
        raise _InvalidFrame("a fragmented control frame")
    if at + 1 == len(data):
        return at + 2
    second = data[at + 1]
    if (second >= 0x80) != (mask_size > 0):
        raise _InvalidFrame("a client's frame without a mask" if mask_size else "a masked server frame")
    length = second & 0x7F
    if opcode >= 0x8 and length > MAX_CONTROL_BYTES:
        raise _InvalidFrame("a control frame of more than 125 bytes")
    return at + {126: 4, 127: 10}.get(length, 2) + mask_size


def _read_length(data: bytes, at: int, mask_at: int) -> int:
    """Return the payload length in `data[at:mask_at]`, which must be in its shortest form [5.2]."""
    if mask_at - at == 2:
        return data[at + 1] & 0x7F
    length = int.from_bytes(data[at + 2 : mask_at], "big")
    if length < (126 if mask_at - at == 4 else 1 << 16):
        raise _InvalidFrame("a length that is not in its shortest form")
    if length >> 63:
        raise _InvalidFrame("a length with its highest bit set")
    return length


def unmask(data: bytes, mask: bytes) -> bytes:
    """Apply or remove a *mask*, which may be empty [5.3]."""
    size = len(data)
    return xor(data, (mask * (size // 4 + 1))[:size]) if mask else data


def xor(one: bytes, other: bytes) -> bytes:
    """Return the XOR of two byte strings of equal length."""
    return (_from_bytes(one) ^ _from_bytes(other)).to_bytes(len(one))


def _parse_close(payload: bytes) -> Close | Invalid:
    """Parse the payload of a Close frame [5.5.1]."""
    if not payload:
        return Close(CloseCode.NO_STATUS, "")
    code = int.from_bytes(payload[:2], "big")
    if not (1000 <= code <= 1003 or 1007 <= code <= 1014 or 3000 <= code <= 4999):  # [7.4]
        return Invalid(CloseCode.PROTOCOL_ERROR, "a close code that must not be sent")
    try:
        return Close(code, payload[2:].decode("utf-8"))
    except UnicodeDecodeError:
        return Invalid(CloseCode.INVALID_PAYLOAD, "a close reason that is not UTF-8")


def encode_frame(opcode: Opcode, payload: Octets) -> bytes:
    """Return one unmasked, unfragmented frame."""
    size = len(payload)
    if size < 126:
        return bytes((0x80 | opcode, size)) + payload
    if size < 1 << 16:
        return bytes((0x80 | opcode, 126, size >> 8, size & 0xFF)) + payload
    return bytes((0x80 | opcode, 127)) + size.to_bytes(8, "big") + payload


_TEXT_HEADERS = [encode_frame(Opcode.TEXT, bytes(size))[: 2 if size < 126 else 4] for size in range(512)]


def text_frame(payload: bytes) -> bytes:
    """Return the frame of a text message. The same bytes can be sent to any number of clients."""
    size = len(payload)
    return _TEXT_HEADERS[size] + payload if size < 512 else encode_frame(Opcode.TEXT, payload)


def masked_frame(opcode: Opcode, payload: bytes, mask: bytes) -> bytes:
    """Return a frame as a client sends it."""
    frame = encode_frame(opcode, unmask(payload, mask))
    start = len(frame) - len(payload)
    return bytes((frame[0], frame[1] | 0x80)) + frame[2:start] + mask + frame[start:]


def close_payload(code: int, reason: str = "") -> bytes:
    """Return the payload of a Close frame, which is empty for NO_STATUS. A long *reason* is truncated."""
    if code == CloseCode.NO_STATUS:
        return b""
    text = reason.encode()[: MAX_CONTROL_BYTES - 2].decode("utf-8", "ignore")
    return code.to_bytes(2, "big") + text.encode()
