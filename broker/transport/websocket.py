"""The HTTP routes of a WebSocket listener, the upgrade, and MQTT over WebSocket [RFC 6455]."""

from __future__ import annotations

import asyncio
import base64
import hashlib
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from urllib.parse import urlsplit

from broker.runtime.diagnostics import quote
from broker.runtime.timing import sleep
from broker.transport.base import (
    Connection,
    FramingError,
    LayeredConnection,
    Octets,
    RawConnection,
    TransportOptions,
)
from broker.transport.failures import PREFIX_BYTES, HandshakeError, interrupted, wrong_protocol
from broker.transport.frames import Invalid, Opcode, Ping, Text, encode_frame
from broker.transport.http11 import HeadReader, HttpError, Request, response
from broker.transport.origin import is_allowed_origin, request_peer
from broker.transport.proxy import TrustedProxies
from broker.transport.websocket_protocol import WebSocketProtocol

GUID = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"  # [4.2.2]
SUBPROTOCOLS = ("mqtt", "mqttv3.1")  # the first one that a client offers is chosen
PONG_LIMIT_BYTES = 64 * 1024  # with more unsent output than this, a Ping gets no Pong


@dataclass(frozen=True, slots=True)
class KeepAlive:
    """The request was answered, and the connection may send another. *rest* is its beginning."""

    rest: bytes


# Serves a path. It gets the request, the connection and the bytes that followed the head. A returned
# Connection goes to the listener's accept; None means that the handler keeps or has closed the connection.
# An HttpError becomes the response. The listener's stop() cancels a running handler.
Handler = Callable[[Request, RawConnection, bytes], Awaitable[Connection | KeepAlive | None]]


class HttpRouter:
    """Reads the requests on a ws:// or wss:// listener and passes each to the handler of its path."""

    def __init__(
        self,
        options: TransportOptions,
        path: str = "",
        routes: Mapping[str, Handler] | None = None,
        proxies: TrustedProxies | None = None,
    ) -> None:
        """MQTT is served at *path*, or everywhere if that is empty or `/`.

        *routes* take precedence. A route that ends in `/*` serves every path below it.
        """
        self._options = options
        self._proxies = proxies
        self._path = "" if path == "/" else path
        self._routes = dict(routes or {})

    async def admit(self, raw: RawConnection) -> Connection | None:
        """Read a request and serve it. Raise HandshakeError, after answering, or SilentPeerError."""
        rest = b""
        while True:
            request, rest = await read_head(raw, self._options, rest)
            try:
                client = raw if self._proxies is None else self._proxies.forwarded(raw, request)
                result = await self._find_handler(request.path)(request, client, rest)
            except HttpError as error:
                refuse(raw, error, head_only=request.method == "HEAD")
                raise _http_failure(error) from None
            if not isinstance(result, KeepAlive):
                return result
            rest = result.rest
            await sleep(0)  # pipelined requests must not monopolise the loop

    def _find_handler(self, path: str) -> Handler:
        if handler := self._routes.get(path) or self._routes.get(path.removesuffix("/")):
            return handler
        matches = [route for route in self._routes if route.endswith("/*") and path.startswith(route[:-1])]
        return self._routes[max(matches, key=len)] if matches else self._serve_mqtt

    async def _serve_mqtt(self, request: Request, raw: RawConnection, rest: bytes) -> Connection:
        if request.method not in ("GET", "HEAD"):
            detail = f"the method was {quote(request.method)}"
            raise HttpError(405, "Only GET is served here.", [("Allow", "GET, HEAD")], detail=detail)
        if self._path and request.path != self._path:
            detail = f"the client asked for {quote(request.path)}; the path is part of the setting listen"
            raise HttpError(404, f"Wrong path. MQTT over WebSocket is at {self._path}", detail=detail)
        if not request.tokens("upgrade") or request.method == "HEAD":
            detail = "the request is not an upgrade; a proxy must pass on Upgrade and Connection"
            raise HttpError(426, self._help_text(raw), [("Upgrade", "websocket")], detail=detail)
        options = self._options
        accepted = check_upgrade(request, options.websocket_origins)
        subprotocol = choose_subprotocol(request, options.websocket_require_subprotocol)
        connection = WebSocketConnection(raw, options, rest)
        connection.peer = request_peer(raw.peer, request, options.websocket_origins)
        raw.write(upgrade_response(accepted, subprotocol))
        return connection

    def _help_text(self, raw: RawConnection) -> str:
        listener = urlsplit(raw.peer.listener)
        where = f"{listener.scheme}://HOST:{listener.port}{self._path or '/mqtt'}"
        return (
            "This is an MQTT broker, and this port speaks MQTT over WebSocket.\n"
            f"Connect to it with an MQTT client, not with a browser's address bar: {where}\n"
            "The WebSocket subprotocol is mqtt."
        )


async def read_head(
    raw: RawConnection,
    options: TransportOptions,
    data: bytes = b"",
    send_error: Callable[[RawConnection, HttpError], None] | None = None,
) -> tuple[Request, bytes]:
    """Return the request head and the bytes after it, or answer an invalid head with an HTTP error.

    *data* has been read already. *send_error* replaces `refuse`. Raise HandshakeError or SilentPeerError.
    """
    reader = HeadReader(options.maximum_header_size)
    prefix = b""
    try:
        async with asyncio.timeout(options.handshake_timeout):
            while data := data or await raw.read():
                prefix += data[: PREFIX_BYTES - len(prefix)]
                request = reader.feed(data)
                if request is not None:
                    return request, reader.rest
                data = b""
        raise ConnectionError("end of stream")
    except HttpError as error:
        (send_error or refuse)(raw, error)
        raise wrong_protocol(prefix, raw.peer.transport, expects_tls=False) or _http_failure(error) from None
    except OSError as error:
        raise interrupted("HTTP request", prefix, error, options.handshake_timeout) from None


def _http_failure(error: HttpError) -> HandshakeError:
    cause = f"HTTP {error.status}"
    summary = str(error).partition("\n")[0].removesuffix(".")
    detail = f" ({error.detail})" if error.detail else ""
    return HandshakeError(cause, f"{cause}: {summary}{detail}")


def refuse(raw: RawConnection, error: HttpError, *, head_only: bool = False) -> None:
    """Answer with the error, and close."""
    upgrade = any(name == "Upgrade" for name, _ in error.headers)
    headers = [
        *error.headers,
        ("Connection", "upgrade, close" if upgrade else "close"),
        ("Content-Type", "text/plain; charset=utf-8"),
        ("X-Content-Type-Options", "nosniff"),
    ]
    raw.write(response(error.status, headers, f"{error}\n".encode(), head_only=head_only))
    raw.close()


# The upgrade


def check_upgrade(request: Request, origins: tuple[str, ...]) -> str:
    """Validate an upgrade request and return its Sec-WebSocket-Accept [4.2.1]. Raise HttpError.

    An empty *origins* or `*` allows every origin. A request without Origin is not from a page, so it passes.
    """
    if request.method != "GET" or request.version < (1, 1) or request.has_body:
        raise HttpError(400, "An upgrade is an HTTP/1.1 GET without a body.")
    if "websocket" not in map(str.lower, request.tokens("upgrade")):
        raise HttpError(426, "Only an upgrade to websocket is served.", [("Upgrade", "websocket")])
    if "upgrade" not in map(str.lower, request.tokens("connection")):
        raise HttpError(400, "Connection: Upgrade is missing.")
    if request.only("sec-websocket-version") != "13":
        raise HttpError(
            426, "The WebSocket version is 13.", [("Upgrade", "websocket"), ("Sec-WebSocket-Version", "13")]
        )
    key = request.only("sec-websocket-key") or ""
    if not _is_valid_key(key):
        raise HttpError(400, "Sec-WebSocket-Key is not the base64 of 16 bytes.")
    origin = request.only("origin")
    if origin is not None and not is_allowed_origin(origin, origins):
        detail = f"{quote(origin)} is not in websocket.origins"
        raise HttpError(403, "Pages from this origin may not connect.", detail=detail)
    return accept_key(key)


def accept_key(key: str) -> str:
    """Return the Sec-WebSocket-Accept for a Sec-WebSocket-Key."""
    return base64.b64encode(hashlib.sha1(key.encode("ascii") + GUID).digest()).decode("ascii")


def _is_valid_key(key: str) -> bool:
    try:
        return len(key) == 24 and len(base64.b64decode(key, validate=True)) == 16
    except ValueError:
        return False


def choose_subprotocol(request: Request, required: bool) -> str | None:
    """Return the preferred MQTT subprotocol that the client offers. Raise HttpError 400 [MQTT5 6]."""
    if name := request.subprotocol(SUBPROTOCOLS):
        return name
    if required:
        text = "Offer the WebSocket subprotocol mqtt: Sec-WebSocket-Protocol: mqtt"
        raise HttpError(400, text, detail="websocket.require_subprotocol")
    return None


def upgrade_response(accepted: str, subprotocol: str | None) -> bytes:
    headers = [("Upgrade", "websocket"), ("Connection", "Upgrade"), ("Sec-WebSocket-Accept", accepted)]
    if subprotocol is not None:
        headers.append(("Sec-WebSocket-Protocol", subprotocol))
    return response(101, headers)


# The connection


def finish_closing(
    raw: RawConnection, protocol: WebSocketProtocol, timeout: float
) -> asyncio.TimerHandle | None:
    """Close *raw* once the peer has answered the Close frame that was just written, or after *timeout*.

    All other input is discarded. Return the timer, if one was needed.
    """
    if protocol.is_finished:
        raw.close()
        return None
    timer = asyncio.get_running_loop().call_later(timeout, raw.close)

    def receive(data: bytes) -> None:
        for event in protocol.feed(data):
            protocol.receive_event(event)
        if protocol.is_finished:
            timer.cancel()
            raw.close()

    raw.divert(receive)
    return timer


class WebSocketConnection(LayeredConnection):
    """The byte stream in the binary messages of a WebSocket. Each `write` sends one frame.

    The peer's Close frame ends the stream. A text frame or a protocol error makes `read` raise FramingError.
    """

    __slots__ = ("_closed", "_linger", "_payload", "_protocol", "_rest", "_timer")

    overhead_bytes = 1000

    def __init__(self, raw: RawConnection, options: TransportOptions, rest: bytes = b"") -> None:
        """*rest* followed the request head."""
        super().__init__(raw)
        self._rest = rest
        self._linger = options.linger
        self._protocol = WebSocketProtocol(
            options.websocket_maximum_message_size, "limits.maximum_packet_size", refused_type=Text
        )
        self._payload: list[bytes] = []  # received, but not yet read
        self._closed = False  # by `close` or `abort`
        self._timer: asyncio.TimerHandle | None = None

    async def read(self) -> bytes:
        protocol = self._protocol
        while not self._closed:
            if self._payload:
                return self._pop_payload()
            if isinstance(protocol.ending, Invalid):
                raise FramingError(f"WebSocket: {protocol.ending.reason}")
            if protocol.close_sent:
                break
            data = self._rest or await self._raw.read()
            self._rest = b""
            if not (data or self._payload or protocol.ending):
                break
            self._feed(data)
        return b""

    def has_unread(self) -> bool:
        has_ended = self._closed or self._protocol.close_sent
        return bool(self._payload or self._rest) or has_ended or self._raw.has_unread()

    def is_at_end(self) -> bool:
        has_ended = self._closed or self._protocol.close_sent or self._raw.is_at_end()
        return has_ended and not (self._payload or self._rest)

    def take(self, data: bytes) -> bytes:
        """Pass the payload in *data* to the reader, and wake `read` if the reader leaves any."""
        if self._payload or self._rest:
            return data
        self._feed(data)
        if self._payload and self._reader is not None and not self._closed:
            unread = self._reader.take(self._pop_payload())
            if unread:
                self._payload.append(unread)
        if self._payload:
            self._raw.wake()
        return b""

    def write(self, data: Octets) -> None:
        if data and not self._protocol.close_sent:
            self._raw.write(encode_frame(Opcode.BINARY, data))

    def close(self) -> None:
        """Send a Close frame. The peer has half of the linger time to answer it."""
        self._closed = True
        if frame := self._protocol.send_close():
            self._raw.write(frame)
            self._timer = finish_closing(self._raw, self._protocol, self._linger / 2)

    def abort(self) -> None:
        self._closed = True
        self._protocol.send_close()  # the frame is dropped, and so are later writes
        if self._timer is not None:
            self._timer.cancel()
        self._raw.abort()

    def _pop_payload(self) -> bytes:
        payload = self._payload
        self._payload = []
        return payload[0] if len(payload) == 1 else b"".join(payload)

    def _feed(self, data: bytes) -> None:
        protocol = self._protocol
        if protocol.close_sent:
            return
        payload, data = protocol.feed_binary(data)
        if payload:
            self._payload.append(payload)
        if not data:
            return
        for event in protocol.feed(data):
            if protocol.is_message(event):
                if event.data and not protocol.close_sent:
                    self._payload.append(event.data)
            elif isinstance(event, Ping) and self._raw.pending() > PONG_LIMIT_BYTES:
                continue
            elif reply := protocol.receive_event(event):
                self._raw.write(reply)
        if protocol.ending is not None:
            self._timer = finish_closing(self._raw, protocol, self._linger / 2)
