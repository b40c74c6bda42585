"""A blocking client of the admin API, for `pybroker ctl`. It uses no proxy and follows no redirect."""

from __future__ import annotations

import json
import ssl
from collections.abc import Iterator
from http.client import HTTPConnection, HTTPException, HTTPResponse
from typing import Any
from urllib.parse import urlencode, urlsplit

from broker.errors import BrokerError, ConfigError, NotFound
from broker.operations.admin import control_socket
from broker.operations.admin.routing import API
from broker.outgoing.http import HttpConnection
from broker.outgoing.tls import tls_context

TIMEOUT_SECONDS = 60
MAX_RESULT_BYTES = 1600 << 20  # MQTT's largest payload, with each byte escaped as six characters of JSON
MAX_OTHER_BYTES = 4 << 20  # an error, or the answer of a server that is not the admin API
READ_BYTES = 64 << 10
ADVICE = "check that the broker runs, and that this is the address in its http.listen"


class NoAnswer(BrokerError):
    """The broker may or may not have received the request."""


class SocketConnection(HTTPConnection):
    def __init__(self, path: str) -> None:
        super().__init__("localhost", timeout=TIMEOUT_SECONDS)
        self._path = path

    def connect(self) -> None:
        self.sock = control_socket.connect(self._path, self.timeout or TIMEOUT_SECONDS)


class AdminClient:
    def __init__(
        self, url: str, token: str = "", cafile: str | None = None, advice: str = ADVICE, authority: str = ""
    ) -> None:
        """*url* may be `unix:` and the path of a control socket. *advice* follows a failure to connect.

        *cafile* replaces the system's certificate authorities. Without it, *authority* adds to them.
        """
        self._advice = advice
        self._url = url
        self.unreachable: list[str] = []  # the nodes whose entries `items` had to leave out
        self._headers = {"Authorization": f"Bearer {token}"} if token else {}
        self._connection: HTTPConnection
        if url.startswith("unix:"):
            self._prefix = API
            self._connection = SocketConnection(url.removeprefix("unix:"))
            return
        try:
            parts = urlsplit(url)
            if parts.scheme not in ("http", "https") or not parts.hostname:
                raise ValueError("expected http://HOST:PORT or https://HOST:PORT")
            self._prefix = parts.path.rstrip("/") + API
            tls = tls_context(cafile or authority) if parts.scheme == "https" else None
            if tls is not None and authority and not cafile:
                tls.load_default_certs()
            self._connection = HttpConnection(parts.hostname, parts.port, TIMEOUT_SECONDS, tls)
        except (ValueError, HTTPException) as error:
            raise ConfigError(f"invalid URL {url!r}: {error}") from None

    def set_timeout(self, seconds: float) -> None:
        self._connection.timeout = seconds

    def close(self) -> None:
        self._connection.close()

    def call(self, method: str, path: str, body: object = None, **query: object) -> Any:
        """Return the JSON response of a route below /api/v1, or None if it has none. Raise BrokerError."""
        target = self._prefix + path + (f"?{urlencode(query, errors='surrogateescape')}" if query else "")
        self.close()  # the broker closes idle connections, as while a password is being typed
        try:
            self._connection.request(
                method, target, None if body is None else json.dumps(body), self._headers
            )
            response = self._connection.getresponse()
            content = self._read_body(response)
        except ssl.SSLCertVerificationError as error:
            raise BrokerError(f"cannot verify {self._url}: {error.verify_message}; see --cafile") from None
        except (OSError, HTTPException, UnicodeError) as error:
            raise NoAnswer(f"cannot reach {self._url}: {error}; {self._advice}") from None
        if response.status == 204:
            return None
        try:
            value = json.loads(content)
            if response.status == 200:
                return value
            reason = value["error"]
            notes = [str(note) for note in value.get("notes", ())]
        except (ValueError, LookupError, TypeError):
            raise BrokerError(f"{self._url} is not pybroker's admin API (HTTP {response.status})") from None
        if response.status == 401:
            reason = "the token is missing or wrong; set PYBROKER_HTTP_TOKEN, or use --config"
        refusal = NotFound(reason) if response.status == 404 else BrokerError(reason)
        for note in notes:
            refusal.add_note(note)
        raise refusal

    def _read_body(self, response: HTTPResponse) -> bytes | bytearray:
        """Raise BrokerError, and close the connection, as soon as the body is known to be too large."""
        is_result = response.status == 200 and response.headers.get_content_type() == "application/json"
        maximum = MAX_RESULT_BYTES if is_result else MAX_OTHER_BYTES
        if response.length is None:
            content = bytearray()
            while len(content) <= maximum:
                chunk = response.read(READ_BYTES)
                if not chunk:
                    return content
                content += chunk
        elif response.length <= maximum:
            return response.read()
        response.close()
        self.close()
        raise BrokerError(
            f"{self._url} is not pybroker's admin API: its answer (HTTP {response.status}) has more than "
            f"{maximum >> 20} MiB; check --url"
        )

    def items(self, path: str, **query: object) -> Iterator[dict[str, Any]]:
        """Yield the items of every page of a list."""
        cursor: str | None = ""
        while cursor is not None:
            page = self.call("GET", path, **query, limit=500, cursor=cursor)
            self.unreachable += (each for each in page.get("unreachable", ()) if each not in self.unreachable)
            yield from page["items"]
            cursor = page["next"]
