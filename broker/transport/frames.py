"""WebSocket frames, as a server reads and writes them. No I/O [RFC 6455 section 5]."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum

from broker.transport.base import Octets

WHOLE_BINARY = 0x82  # first byte of a binary message in one frame
WHOLE_TEXT = 0x81
MAXIMUM_CONTROL = 125  # bytes, the most that a control frame carries [5.5]

_from_bytes = int.from_bytes  # binding the class method on every call slows short frames


class Opcode(IntEnum):
    CONTINUATION = 0x0
    TEXT = 0x1
    BINARY = 0x2
    CLOSE = 0x8
    PING = 0x9
    PONG = 0xA


class CloseCode(IntEnum):
    """Why a WebSocket ends [7.4.1]. NO_STATUS stands for an empty Close and is never sent."""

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
    """A piece of a binary message as it arrived; *end* tells the last piece. May be empty."""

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
    """The peer broke the rules: answer with a Close of *code* and end. Nothing comes after it."""

    code: CloseCode
    why: str


Event = Binary | Text | Ping | Pong | Close | Invalid


class _Breach(Exception):
    def __init__(self, code: CloseCode, why: str) -> None:
        super().__init__(why)
        self.code = code
        self.why = why


class FrameReader:
    """Chunks in, events out. Holds a header or a control frame that is not whole, never a message.

    After a Close or an Invalid it ignores what comes.
    """

    __slots__ = ("_final", "_kind", "_left", "_mask", "_maximum", "_over", "_rest", "_size")

    def __init__(self, maximum_message_size: int) -> None:
        """*maximum_message_size* is in bytes, over all fragments of a message."""
        self._maximum = maximum_message_size
        self._rest = b""  # the beginning of a header or of a control frame
        self._left = 0  # payload bytes of the current data frame that did not come yet
        self._mask = b""  # for the next payload byte on
        self._final = False  # the current frame is the last of its message
        self._kind: Callable[[bytes, bool], Binary | Text] | None = None  # of the unfinished message
        self._size = 0  # bytes of the unfinished message, announced ones included
        self._over = False

    def whole(self, data: bytes) -> tuple[bytes, bytes]:
        """The payloads of the unfragmented binary frames that end in *data*, and the rest for `feed`.

        They are what `feed` would find, without an object for each and with one XOR for all: a message of
        80 bytes costs 0.5 us instead of 1.5. At anything out of the ordinary it stops.
        """
        pieces: list[bytes] = []
        masks: list[bytes] = []
        if self._over or not self._between(len(data)):
            return b"", data
        if self._rest:
            data, self._rest = self._rest + data, b""
        at, size, limit = self._left, len(data), self._maximum
        if at:
            pieces.append(data[:at])
            masks.append((self._mask * (at + 3 >> 2))[:at])
            self._left, self._kind = 0, None
        while size - at >= 8 and data[at] == WHOLE_BINARY:
            length, begin = data[at + 1] - 0x80, at + 6
            if length == 126:
                length, begin = data[at + 2] << 8 | data[at + 3], at + 8
                if length < 126:
                    break
            end = begin + length
            if data[at + 1] == 0xFF or not 0 < length <= limit or end > size:
                break
            pieces.append(data[begin:end])
            masks.append((data[begin - 4 : begin] * (length + 3 >> 2))[:length])
            at = end
        return xor(b"".join(pieces), b"".join(masks)), data[at:]

    def feed_text(self, data: bytes) -> list[bytes | Event]:
        """Like `feed`, but faster for text: leading messages in one short frame are returned as bytes."""
        found: list[bytes | Event] = []
        at = 0
        size = len(data)
        if self._kind is None and not self._rest and not self._over:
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

    def _between(self, size: int) -> bool:
        """Whether *size* bytes end the last frame of a binary message, or no message has begun."""
        if self._kind is None:
            return True
        return self._kind is Binary and self._final and 0 < self._left <= size

    def feed(self, data: bytes) -> list[Event]:
        """Never raises. Linear in the length of *data*."""
        events: list[Event] = []
        if self._over:
            return events
        if self._rest:
            data, self._rest = self._rest + data, b""
        try:
            at = self._feed(data, events)
        except _Breach as breach:
            self._over = True
            events.append(Invalid(breach.code, breach.why))
        else:
            self._rest = data[at:]
        return events

    def _feed(self, data: bytes, events: list[Event]) -> int:
        """Append the events in *data*; how many of its bytes are used up."""
        at, size = 0, len(data)
        while at < size and not self._over:
            if self._left:
                at = self._payload(data, at, events)
                continue
            end = header_end(data, at)
            if end > size:
                return at
            length, mask = read_length(data, at, end), data[end - 4 : end]
            opcode = data[at] & 0x0F
            if opcode < 0x8:
                self._begin(opcode, data[at] >= 0x80, length, mask, events)
                at = end
                continue
            if end + length > size:
                return at
            at = end + length
            events.append(self._control(opcode, unmask(data[end:at], mask)))
        return size if self._over else at

    def _payload(self, data: bytes, at: int, events: list[Event]) -> int:
        """The part of the current frame's payload that is in *data*."""
        piece = data[at : at + self._left]
        count = len(piece)
        self._left -= count
        self._emit(unmask(piece, self._mask), events)
        turn = count & 3
        self._mask = self._mask[turn:] + self._mask[:turn]
        return at + count

    def _begin(self, opcode: int, final: bool, length: int, mask: bytes, events: list[Event]) -> None:
        """The header of a data frame [5.4]."""
        if opcode == Opcode.CONTINUATION:
            if self._kind is None:
                raise _Breach(CloseCode.PROTOCOL_ERROR, "a continuation of nothing")
        elif self._kind is not None:
            raise _Breach(CloseCode.PROTOCOL_ERROR, "a new message inside a fragmented one")
        else:
            self._kind = Text if opcode == Opcode.TEXT else Binary
            self._size = 0
        self._size += length
        if self._size > self._maximum:
            raise _Breach(CloseCode.MESSAGE_TOO_BIG, f"a message of more than {self._maximum} bytes")
        self._left, self._mask, self._final = length, mask, final
        if not length:
            self._emit(b"", events)

    def _emit(self, data: bytes, events: list[Event]) -> None:
        kind, end = self._kind, self._final and not self._left
        assert kind is not None
        events.append(kind(data, end))
        if end:
            self._kind = None

    def _control(self, opcode: int, payload: bytes) -> Event:
        if opcode == Opcode.PING:
            return Ping(payload)
        if opcode == Opcode.PONG:
            return Pong(payload)
        self._over = True
        return parse_close(payload)


def header_end(data: bytes, at: int) -> int:
    """Where the header that begins at *at* ends, which may be beyond *data*. Raises _Breach."""
    first = data[at]
    opcode = first & 0x0F
    if first & 0x70:
        raise _Breach(CloseCode.PROTOCOL_ERROR, "a reserved bit is set")
    if 0x2 < opcode < 0x8 or opcode > 0xA:
        raise _Breach(CloseCode.PROTOCOL_ERROR, f"the reserved opcode {opcode:#x}")
    if opcode >= 0x8 and first < 0x80:
        raise _Breach(CloseCode.PROTOCOL_ERROR, "a fragmented control frame")
    if at + 1 == len(data):
        return at + 2
    second = data[at + 1]
    if second < 0x80:
        raise _Breach(CloseCode.PROTOCOL_ERROR, "a client's frame without a mask")
    if opcode >= 0x8 and second & 0x7F > MAXIMUM_CONTROL:
        raise _Breach(CloseCode.PROTOCOL_ERROR, "a control frame of more than 125 bytes")
    return at + {126: 8, 127: 14}.get(second & 0x7F, 6)


def read_length(data: bytes, at: int, end: int) -> int:
    """The payload length in the header data[at:end], which must be in its shortest form [5.2]."""
    if end - at == 6:
        return data[at + 1] & 0x7F
    length = int.from_bytes(data[at + 2 : end - 4], "big")
    if length < (126 if end - at == 8 else 1 << 16):
        raise _Breach(CloseCode.PROTOCOL_ERROR, "a length that is not in its shortest form")
    if length >> 63:
        raise _Breach(CloseCode.PROTOCOL_ERROR, "a length with its highest bit set")
    return length


def unmask(data: bytes, mask: bytes) -> bytes:
    """*data* XOR the repeated *mask*; the same again masks [5.3]."""
    size = len(data)
    return xor(data, (mask * (size // 4 + 1))[:size])


def xor(one: bytes, other: bytes) -> bytes:
    """Byte by byte, of equal lengths."""
    return (_from_bytes(one) ^ _from_bytes(other)).to_bytes(len(one))


def parse_close(payload: bytes) -> Close | Invalid:
    """The payload of a Close frame [5.5.1, 7.4]."""
    if not payload:
        return Close(CloseCode.NO_STATUS, "")
    code = int.from_bytes(payload[:2], "big")
    if len(payload) == 1 or not is_close_code(code):
        return Invalid(CloseCode.PROTOCOL_ERROR, "a close code that must not be sent")
    try:
        return Close(code, payload[2:].decode("utf-8"))
    except UnicodeDecodeError:
        return Invalid(CloseCode.INVALID_PAYLOAD, "a close reason that is not UTF-8")


def is_close_code(code: int) -> bool:
    """Whether a peer may send it: the registered ones but 1004 to 1006 and 1015, and 3000 to 4999."""
    return 1000 <= code <= 1003 or 1007 <= code <= 1014 or 3000 <= code <= 4999


def encode_frame(opcode: Opcode, payload: Octets) -> bytes:
    """One unmasked, unfragmented frame."""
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


def encode_close(code: int, reason: str = "") -> bytes:
    """A Close frame; NO_STATUS gives an empty one. A reason that is too long is cut."""
    if code == CloseCode.NO_STATUS:
        return encode_frame(Opcode.CLOSE, b"")
    text = reason.encode("utf-8")[: MAXIMUM_CONTROL - 2].decode("utf-8", "ignore")
    return encode_frame(Opcode.CLOSE, code.to_bytes(2, "big") + text.encode("utf-8"))
