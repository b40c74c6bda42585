"""One end of an open WebSocket: pings, protocol errors and the closing handshake. No I/O [RFC 6455 5.5, 7].

The caller passes received bytes to a `feed` method and then takes the events in order, at its own pace. It
keeps the events that are messages, passes the others to `receive_event`, and writes the frames that the
methods return. Buffers and timeouts belong to the caller.

    open --- send_close, or a message of the wrong type ---> close_sent
    open or close_sent --- the peer's Close, or an invalid frame ---> close_sent and is_finished
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeGuard

from broker.transport.frames import (
    Binary,
    Close,
    CloseCode,
    Event,
    FrameReader,
    Invalid,
    Opcode,
    Ping,
    Text,
    close_payload,
    encode_frame,
    masked_frame,
)


class WebSocketProtocol(FrameReader):
    """A frame reader that also answers the peer and tracks the closing handshake."""

    __slots__ = ("_make_mask", "_refused_type", "_size_setting", "close_sent", "ending", "is_finished")

    def __init__(
        self,
        maximum_message_size: int,
        size_setting: str = "",
        *,
        refused_type: type[Text | Binary] | None = None,
        make_mask: Callable[[], bytes] | None = None,
    ) -> None:
        """*size_setting* is named in the error for an oversized message. Only a client has *make_mask*."""
        super().__init__(maximum_message_size, expects_masks=make_mask is None)
        self._size_setting = size_setting
        self._refused_type = refused_type
        self._make_mask = make_mask
        self.close_sent = False  # no further frame may be sent
        self.is_finished = False  # no further frame will be read, so the caller ends TCP [7.1.1]
        self.ending: Close | Invalid | None = None  # the peer's Close or its first error

    def is_message(self, event: Event) -> TypeGuard[Text | Binary]:
        """Return True if *event* is a piece of a message for the application."""
        return isinstance(event, (Text, Binary)) and type(event) is not self._refused_type

    def receive_event(self, event: Event) -> bytes:
        """Update the state and return the frame that answers *event*, which may be empty."""
        match event:
            case Ping():
                return self.send_frame(Opcode.PONG, event.data)
            case Close():
                self.is_finished = True
                self.ending = self.ending or event
                return self.send_close(event.code)
            case Invalid():
                self.is_finished = True
                names_setting = event.code is CloseCode.MESSAGE_TOO_BIG and self._size_setting
                suffix = f" ({self._size_setting})" if names_setting else ""
                return self._fail(event.code, event.reason + suffix)
            case Text() if self._refused_type is Text:
                return self._fail(CloseCode.UNSUPPORTED_DATA, "expected a binary message, got a text frame")
            case Binary() if self._refused_type is Binary:
                return self._fail(CloseCode.UNSUPPORTED_DATA, "expected a text message")
        return b""

    def send_frame(self, opcode: Opcode, payload: bytes) -> bytes:
        """Return the frame to write, or nothing once the Close frame has been sent."""
        if self.close_sent:
            return b""
        if self._make_mask is None:
            return encode_frame(opcode, payload)
        return masked_frame(opcode, payload, self._make_mask())

    def send_close(self, code: int = CloseCode.NORMAL, reason: str = "") -> bytes:
        """Return the Close frame to write, or nothing if it has been sent already [7.1.2]."""
        frame = self.send_frame(Opcode.CLOSE, close_payload(code, reason))
        self.close_sent = True
        return frame

    def _fail(self, code: CloseCode, reason: str) -> bytes:
        self.ending = self.ending or Invalid(code, reason)
        return self.send_close(code, reason)
