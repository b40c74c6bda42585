"""HTTP/1.1 requests and responses. No I/O [RFC 9110, RFC 9112]."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Literal
from urllib.parse import parse_qsl

from broker.errors import BrokerError

MAXIMUM_HEADERS = 100
MAXIMUM_CHUNK_LINE_BYTES = 4096

# Strict on purpose: input that two programs can parse differently allows request smuggling.
# Repetitions are possessive, so matching never backtracks and takes linear time.
_TOKEN = rb"[!#$%&'*+\-.^_`|~0-9A-Za-z]++"
_REQUEST_LINE = re.compile(rb"(" + _TOKEN + rb") ([\x21-\x7e]++) HTTP/([0-9])\.([0-9])")
_HEADER = re.compile(rb"(" + _TOKEN + rb"):([^\x00-\x08\x0a-\x1f\x7f]*+)")
_EMPTY_LINES = re.compile(rb"(?:\r\n)++")
_INVALID_BYTES = re.compile(rb"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]|\r[^\n]|(?<!\r)\n")
_ABSOLUTE = re.compile(r"https?://[^/?#]++", re.IGNORECASE)
_CHUNK_SIZE = re.compile(rb"([0-9A-Fa-f]{1,16}+)[ \t]*+(?:;[^\r\n]*+)?")
_LINE_BREAK = re.compile(r"[\r\n\0]")


class HttpError(BrokerError):
    """A request that is refused with *status*. The peer gets the text; *detail* is for the log only."""

    def __init__(
        self, status: int, text: str, headers: Iterable[tuple[str, str]] = (), *, detail: str = ""
    ) -> None:
        super().__init__(text)
        self.detail = detail
        self.status = status
        self.headers = tuple(headers)


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """A request head. Header names are in lower case; *path* is not percent-decoded."""

    method: str
    target: str
    path: str
    query: str = ""
    version: tuple[int, int] = (1, 1)
    headers: Mapping[str, list[str]] = field(default_factory=dict)

    def tokens(self, name: str) -> list[str]:
        """Return the comma-separated values of all headers of this name, in order."""
        values = ",".join(self.headers.get(name, ())).split(",")
        return [value for value in map(str.strip, values) if value]

    def only(self, name: str) -> str | None:
        """Return the value of a header, or None if it is absent. Raise HttpError 400 if it is repeated."""
        values = self.headers.get(name, [])
        if len(values) > 1:
            raise HttpError(400, f"{name} appears twice")
        return values[0] if values else None

    def parameters(self) -> dict[str, str]:
        """Return the decoded query parameters. Raise HttpError 400 if they are not UTF-8."""
        try:
            return dict(parse_qsl(self.query, keep_blank_values=True, errors="strict"))
        except UnicodeDecodeError:
            raise HttpError(400, "the query is not UTF-8") from None

    def subprotocol(self, preferred: Iterable[str]) -> str | None:
        """Return the first of the *preferred* WebSocket subprotocols that the client offers."""
        offered = self.tokens("sec-websocket-protocol")
        return next((name for name in preferred if name in offered), None)

    @property
    def has_body(self) -> bool:
        return int(self.only("content-length") or 0) > 0 or "transfer-encoding" in self.headers


class HeadReader:
    """Collects and parses one request head. Afterwards, `rest` holds the bytes that followed it."""

    def __init__(self, maximum_size: int, maximum_headers: int = MAXIMUM_HEADERS) -> None:
        """*maximum_size* is in bytes, over the whole head."""
        self.rest = b""
        self._buffer = bytearray()
        self._start = 0  # offset of the request line, after any empty lines [RFC 9112 2.2]
        self._maximum_size = maximum_size
        self._maximum_headers = maximum_headers

    def feed(self, data: bytes) -> Request | None:
        """Return the Request once its head is complete. Raise HttpError as early as possible."""
        buffer = self._buffer
        seen = len(buffer)
        buffer += data
        if empty_lines := _EMPTY_LINES.match(buffer, self._start):
            self._start = empty_lines.end()
        end = buffer.find(b"\r\n\r\n", max(self._start, seen - 3))
        limit = len(buffer) if end < 0 else end
        terminator_bytes = 0 if end >= 0 else 3  # the last bytes may belong to the final CR LF CR LF
        if limit - terminator_bytes > self._maximum_size:
            in_request_line = buffer.find(b"\r", self._start, self._maximum_size + 1) < 0
            raise HttpError(
                414 if in_request_line else 431,
                f"the request head is larger than {self._maximum_size} bytes",
                detail="websocket.maximum_header_size",
            )
        if _INVALID_BYTES.search(buffer, max(0, seen - 1), limit):
            raise HttpError(400, "this port expects HTTP/1.1 with CR LF at the end of every line")
        if end < 0:
            return None
        self.rest = bytes(buffer[end + 4 :])
        return parse_head(bytes(buffer[self._start : end]), self._maximum_headers)


class BodyReader:
    """Collects a body that has a Content-Length or is chunked [RFC 9112 6, 7.1]. Raises HttpError."""

    def __init__(self, request: Request, maximum_size: int) -> None:
        self.rest = b""  # an incomplete line, or in the end the bytes after the body
        self._body = bytearray()
        self._maximum_size = maximum_size
        self._framing_allowance = maximum_size + 2 * MAXIMUM_CHUNK_LINE_BYTES
        self._missing = 0  # bytes of the body or the current chunk
        self._next_line: Literal["size", "chunk_end", "trailer"] | None = None
        if "transfer-encoding" not in request.headers:
            self._expect(int(request.only("content-length") or 0))
        elif [name.lower() for name in request.tokens("transfer-encoding")] == ["chunked"]:
            self._next_line = "size"
        else:
            raise HttpError(400, "the only supported Transfer-Encoding is chunked")

    def feed(self, data: bytes) -> bytes | None:
        """Return the body once it is complete."""
        data = self.rest + data
        at = 0
        while True:
            piece = data[at : at + self._missing]
            self._body += piece
            self._missing -= len(piece)
            at += len(piece)
            if self._missing or self._next_line is None:
                break
            end = data.find(b"\r\n", at, at + MAXIMUM_CHUNK_LINE_BYTES)
            if end < 0:
                if len(data) - at >= MAXIMUM_CHUNK_LINE_BYTES:
                    raise HttpError(400, "a chunk header or trailer is too long")
                break
            self._read_line(data[at:end])
            at = end + 2
        self.rest = data[at:]
        return None if self._missing or self._next_line else bytes(self._body)

    def _read_line(self, line: bytes) -> None:
        self._framing_allowance -= len(line)
        if self._framing_allowance < 0:
            raise HttpError(413, "the chunk headers and trailers are too large")
        if self._next_line == "trailer":
            self._next_line = "trailer" if line else None
        elif self._next_line == "chunk_end" and not line:
            self._next_line = "size"
        elif self._next_line == "size" and (size := _CHUNK_SIZE.fullmatch(line)):
            self._expect(int(size[1], 16))
            self._next_line = "chunk_end" if self._missing else "trailer"
        else:
            raise HttpError(400, "a chunk has an invalid size")

    def _expect(self, size: int) -> None:
        if len(self._body) + size > self._maximum_size:
            raise HttpError(413, f"the body is larger than {self._maximum_size} bytes")
        self._missing = size


def parse_head(head: bytes, maximum_headers: int = MAXIMUM_HEADERS) -> Request:
    """Parse a request head without its final CR LF CR LF. Raise HttpError."""
    first, *lines = head.split(b"\r\n")
    if len(lines) > maximum_headers:
        raise HttpError(431, f"there are more than {maximum_headers} headers")
    match = _REQUEST_LINE.fullmatch(first)
    if match is None:
        raise HttpError(400, "the request line is not METHOD, target and HTTP/1.1")
    method = match[1].decode("ascii")
    target = match[2].decode("ascii")
    version = int(match[3]), int(match[4])
    if version[0] != 1:
        raise HttpError(505, "only HTTP/1.1 is supported")
    path, query = _split_target(target)
    request = Request(
        method=method, target=target, path=path, query=query, version=version, headers=_headers(lines)
    )
    _check_framing(request)
    return request


def _split_target(target: str) -> tuple[str, str]:
    """Return the path and the query. Only origin-form and absolute-form targets give a leading `/`."""
    if "#" in target:
        raise HttpError(400, "the request target has a fragment")
    origin = _ABSOLUTE.match(target)
    if origin is not None:
        target = target[origin.end() :]
        target = target if target.startswith("/") else "/" + target
    path, _, query = target.partition("?")
    return path, query


def _headers(lines: list[bytes]) -> dict[str, list[str]]:
    headers: dict[str, list[str]] = {}
    for line in lines:
        match = _HEADER.fullmatch(line)
        if match is None:  # includes folded lines and a space before the colon
            raise HttpError(400, "a header line is not name: value")
        value = match[2].strip(b" \t").decode("latin-1")
        headers.setdefault(match[1].decode("ascii").lower(), []).append(value)
    return headers


def _check_framing(request: Request) -> None:
    """Validate Host [RFC 9112 3.2] and the headers that give the body's length [RFC 9112 6.3]."""
    host = request.only("host")
    if not host and request.version >= (1, 1):
        raise HttpError(400, "Host is missing")
    length = request.only("content-length")
    if length is not None and not (length.isascii() and length.isdigit() and len(length) <= 18):
        raise HttpError(400, "Content-Length is not a number")
    if length is not None and "transfer-encoding" in request.headers:
        raise HttpError(400, "Content-Length and Transfer-Encoding exclude each other")


def response(
    status: int,
    headers: Iterable[tuple[str, str]] = (),
    body: bytes = b"",
    *,
    head_only: bool = False,
) -> bytes:
    """Encode a response, adding Content-Length except for 1xx and 204. *head_only* answers HEAD.

    Raise ValueError for a line break in a header.
    """
    lines = [f"HTTP/1.1 {status} {HTTPStatus(status).phrase}"]
    lines += [f"{name}: {value}" for name, value in headers]
    if status >= 200 and status != 204:
        lines.append(f"Content-Length: {len(body)}")
    if any(_LINE_BREAK.search(line) for line in lines):
        raise ValueError("a header has a line break in it")
    head = "\r\n".join(lines).encode("latin-1") + b"\r\n\r\n"
    return head if head_only else head + body
