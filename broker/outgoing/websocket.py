"""A small asyncio WebSocket client for text messages, so that ChannelClient needs no library."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import os
from collections import deque
from collections.abc import Mapping
from ssl import SSLContext
from urllib.parse import SplitResult, quote, unquote_to_bytes, urlsplit

from broker.outgoing.sockets import open_socket
from broker.outgoing.tls import tls_context
from broker.transport.base import READ_BYTES
from broker.transport.frames import Close, Event, Invalid, Opcode
from broker.transport.websocket import accept_key
from broker.transport.websocket_protocol import WebSocketProtocol

MAX_MESSAGE_BYTES = 257 * 1024 * 1024  # above anything that a broker can be configured to send


class UpgradeRefused(ConnectionError):
    """The server answered the upgrade with another HTTP *status* than 101."""

    def __init__(self, status: int, phrase: str) -> None:
        super().__init__(f"the server answered HTTP {status} {phrase}")
        self.status = status


class ConnectionClosed(ConnectionError):
    """The connection has ended. *code* is 1006 if there was no Close frame."""

    def __init__(self, code: int = 1006, reason: str = "the connection was lost") -> None:
        super().__init__(f"WebSocket closed with {code}" + (f": {reason}" if reason else ""))
        self.code = code
        self.reason = reason


class ClientSocket:
    """A WebSocket connection. It answers pings while a task waits in `receive`."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer
        self.headers: dict[str, str] = {}  # of the response, with names in lower case
        self._protocol = WebSocketProtocol(MAX_MESSAGE_BYTES, make_mask=lambda: os.urandom(4))
        self._events: deque[Event] = deque()  # received, but not yet handled

    @classmethod
    async def connect(
        cls, url: str, headers: Mapping[str, str] | None = None, ssl: SSLContext | None = None
    ) -> ClientSocket:
        """Open a connection. Credentials in *url* are sent as HTTP Basic. Raise OSError or ValueError."""
        parts = urlsplit(url)
        if parts.scheme not in ("ws", "wss") or not parts.hostname:
            raise ValueError("expected a URL that begins with ws://HOST or wss://HOST")
        secure = parts.scheme == "wss"
        if ssl and not secure:
            raise ValueError("an SSL context needs a wss:// URL")
        key = base64.b64encode(os.urandom(16)).decode()
        request = _upgrade_request(parts, key, headers or {})
        if secure and ssl is None:
            ssl = await asyncio.to_thread(tls_context)
        sock = await open_socket(parts.hostname, parts.port or (443 if secure else 80))
        name = parts.hostname if secure else None
        socket = cls(*await asyncio.open_connection(sock=sock, ssl=ssl, server_hostname=name))
        try:
            socket.writer.write(request)
            await socket._read_response(key)
        except BaseException:
            socket.abort()
            raise
        return socket

    async def _read_response(self, key: str) -> None:
        try:
            first, *lines = (await self.reader.readuntil(b"\r\n\r\n"))[:-4].decode("latin-1").split("\r\n")
            status = int(first[9:12])
        except (EOFError, ValueError, asyncio.LimitOverrunError):
            raise ConnectionError("the server did not answer with HTTP") from None
        if status != 101:
            raise UpgradeRefused(status, first[13:])
        for line in lines:
            name, _, value = line.partition(":")
            self.headers[name.lower()] = value.strip()
        if self.headers.get("sec-websocket-accept") != accept_key(key):
            raise ConnectionError("the server sent a wrong Sec-WebSocket-Accept")

    def send(self, text: str) -> None:
        self.send_frame(Opcode.TEXT, text.encode())

    def send_frame(self, opcode: Opcode, payload: bytes) -> None:
        self._write(self._protocol.send_frame(opcode, payload))

    def send_close(self) -> None:
        """Begin the closing handshake. `receive` raises ConnectionClosed when it is complete."""
        self._write(self._protocol.send_close())

    def _write(self, frame: bytes) -> None:
        if frame and not self.writer.is_closing():
            self.writer.write(frame)

    async def receive(self) -> str:
        """Return the next message, or raise ConnectionClosed. After a cancellation, call only `abort`."""
        protocol = self._protocol
        message = bytearray()
        with contextlib.suppress(OSError):
            while not protocol.is_finished:
                if not self._events:
                    if not (data := await self.reader.read(READ_BYTES)):
                        break
                    self._events.extend(protocol.feed(data))
                elif protocol.is_message(event := self._events.popleft()):
                    message += event.data
                    if event.end:
                        return message.decode()
                else:
                    self._write(protocol.receive_event(event))
        self.abort()
        match protocol.ending:
            case Close(code, reason):
                raise ConnectionClosed(code, reason)
            case Invalid(_, reason):
                raise ConnectionClosed(reason=f"the server sent an invalid or oversized frame: {reason}")
        raise ConnectionClosed

    def abort(self) -> None:
        """Drop the connection."""
        self.writer.transport.abort()


def _upgrade_request(url: SplitResult, key: str, extra_headers: Mapping[str, str]) -> bytes:
    headers = {
        "Host": url.netloc.rpartition("@")[2],
        "Upgrade": "websocket",
        "Connection": "Upgrade",
        "Sec-WebSocket-Version": "13",
        "Sec-WebSocket-Key": key,
        **extra_headers,
    }
    if url.username is not None:
        pair = unquote_to_bytes(f"{url.username}:{url.password or ''}")
        headers["Authorization"] = "Basic " + base64.b64encode(pair).decode()
    target = quote((url.path or "/") + (f"?{url.query}" if url.query else ""), safe="/?&=%+:@,;$!*'()")
    lines = [f"GET {target} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items())]
    if any("\r" in line or "\n" in line for line in lines):
        raise ValueError("a header contains a line break")
    return "\r\n".join([*lines, "", ""]).encode()
