"""Plain HTTP routes on the WebSocket listeners."""

from __future__ import annotations

import asyncio
import base64
import hmac
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from broker.core.state import Core
from broker.runtime.diagnostics import quote
from broker.transport.base import RawConnection
from broker.transport.http11 import BodyReader, HttpError, Request, response
from broker.transport.origin import request_peer
from broker.transport.websocket import Handler, KeepAlive
from broker.web.json_text import dump

log = logging.getLogger("broker.web")

TOKEN_SUBPROTOCOL_PREFIX = "anycable-token."


@dataclass(frozen=True, slots=True)
class Response:
    status: int
    body: bytes = b""
    headers: Sequence[tuple[str, str]] = ()


def json_response(value: object, status: int = 200) -> Response:
    return Response(status, dump(value).encode(), [("Content-Type", "application/json")])


class HttpCall:
    """One request. Its body is read on demand, so a handler can check credentials first."""

    def __init__(self, core: Core, request: Request, raw: RawConnection, rest: bytes) -> None:
        self.request = request
        self.peer = request_peer(raw.peer, request, core.config.websocket.origins)
        self._core = core
        self._raw = raw
        self._rest = rest
        self._body = None if request.has_body else b""
        self._reserved_bytes = 0

    @property
    def is_local_program(self) -> bool:
        """Whether the request comes from this machine, and from neither a web page nor a proxy."""
        return self.peer.local and "origin" not in self.request.headers

    def has_bearer(self, key: str) -> bool:
        """Compare the request's bearer token with *key* in constant time."""
        return hmac.compare_digest(_bearer(self.request).encode("latin-1"), key.encode())

    async def body(self, maximum_size: int) -> bytes:
        """Return the body. Raise HttpError if it is malformed, too large or too slow."""
        if self._body is None:
            reader = BodyReader(self.request, maximum_size)
            if "100-continue" in map(str.lower, self.request.tokens("expect")):
                self._raw.write(response(100))
            try:
                async with asyncio.timeout(self._core.config.limits.partial_packet_timeout):
                    self._body = await self._read_body(reader)
            except TimeoutError:
                raise HttpError(
                    408, "the body took too long", detail="limits.partial_packet_timeout"
                ) from None
        return self._body

    async def _read_body(self, reader: BodyReader) -> bytes:
        data = self._rest
        while (body := reader.feed(data)) is None:
            if not self._core.budget.try_reserve(len(data)):
                raise HttpError(503, "memory limit reached", detail="capacity.maximum_bytes")
            self._reserved_bytes += len(data)
            data = await self._raw.read()
            if not data:
                raise HttpError(400, "the body is incomplete")
        self._rest = reader.rest
        return body

    async def serve(self, handler: Callable[[HttpCall], Awaitable[Response]]) -> KeepAlive | None:
        """Run *handler* and send its response."""
        try:
            return await self._respond(await handler(self))
        except (HttpError, ConnectionError):
            raise
        except Exception:
            log.exception("unexpected error while serving %s", quote(self.request.path))
            raise HttpError(500, "internal error") from None
        finally:
            self._core.budget.release(self._reserved_bytes)

    async def _respond(self, reply: Response) -> KeepAlive | None:
        request = self.request
        config = self._core.config
        wants_close = request.version < (1, 1) or "close" in map(str.lower, request.tokens("connection"))
        keep_alive = self._body is not None and not wants_close
        headers = [*reply.headers, ("X-Content-Type-Options", "nosniff")]
        if keep_alive:
            headers.append(("Keep-Alive", f"timeout={int(config.tls.handshake_timeout)}"))
        else:
            headers.append(("Connection", "close"))
        self._raw.write(response(reply.status, headers, reply.body, head_only=request.method == "HEAD"))
        if unsent := self._raw.pending():
            self._core.budget.reserve(unsent)
            self._reserved_bytes += unsent
            try:
                async with asyncio.timeout(config.limits.send_timeout):
                    await self._raw.drain()
            except TimeoutError:
                raise ConnectionError("the client is not reading (limits.send_timeout)") from None
        if keep_alive:
            return KeepAlive(self._rest)
        self._raw.close()
        return None


def http_route(core: Core, handler: Callable[[HttpCall], Awaitable[Response]]) -> Handler:
    """Wrap *handler* for `Service.http_routes`. It may raise HttpError."""
    return lambda request, raw, rest: HttpCall(core, request, raw, rest).serve(handler)


def _bearer(request: Request) -> str:
    scheme, _, token = (request.only("authorization") or "").partition(" ")
    return token.lstrip(" ") if scheme.lower() == "bearer" else ""  # [RFC 9110 11.1]


def find_token(request: Request) -> str:
    """Return a token from one of the places where AnyCable's clients put it, or ""."""
    for offered in request.tokens("sec-websocket-protocol"):
        if offered.startswith(TOKEN_SUBPROTOCOL_PREFIX):
            return offered.removeprefix(TOKEN_SUBPROTOCOL_PREFIX)
    return request.only("x-jid") or request.parameters().get("jid", "")


def credentials(request: Request, accepts_tokens: bool = False) -> tuple[str | None, bytes | None]:
    """Return the User Name and Password from HTTP Basic, the query or a token. Raise HttpError 400."""
    scheme, _, encoded = (request.only("authorization") or "").partition(" ")
    user_name: str | None
    password: bytes | None
    if scheme.lower() == "basic":
        try:
            name, _, password = base64.b64decode(encoded.strip(), validate=True).partition(b":")
            user_name = name.decode()
        except ValueError:
            raise HttpError(400, "the Basic credentials are not UTF-8 in base64") from None
    else:
        parameters = request.parameters()
        user_name = parameters.get("username")
        password = parameters["password"].encode() if "password" in parameters else None
    if accepts_tokens and not password and (token := find_token(request) or _bearer(request)):
        password = token.encode()
    if user_name and "\0" in user_name:
        raise HttpError(400, "the user name contains a null character")
    return user_name, password
