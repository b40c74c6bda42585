"""Send single requests to Consul and translate its answers into values and exceptions.

Requests use py-consul's HTTP layer, because its `txn.put()` omits the token and its other methods
hide the status codes that decide whether to retry.
"""

from __future__ import annotations

import asyncio
import base64
import json
import os
import warnings
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

from broker.broadcast.backend import QueueUnavailable
from broker.diagnostics import quote
from broker.errors import BrokerError, ConfigError, NotAuthorized, PacketTooLarge

DEFAULT_PORT = 8500
REQUEST_TIMEOUT_SECONDS = 5.0
WATCH_SECONDS = 10
WATCH_TIMEOUT_SECONDS = WATCH_SECONDS + 6
MAX_OPERATIONS = 64
MAX_BODY_BYTES = 512 * 1024


class ConnectFailed(QueueUnavailable):
    """No connection to Consul could be made."""


class SessionExpired(QueueUnavailable):
    """Consul no longer knows the session."""


class TransactionFailed(BrokerError):
    """Consul rolled a transaction back. *errors* has the cause for each failed operation, by position."""

    def __init__(self, errors: dict[int, str]) -> None:
        super().__init__(f"Consul refused a transaction: {quote('; '.join(errors.values()))}")
        self.errors = errors
        self.is_conflict = all(text.endswith("index is stale") for text in errors.values())


@dataclass(frozen=True, slots=True)
class Entry:
    """A key and its value. The defaults describe a missing key."""

    key: str
    value: bytes = b""
    index: int = 0
    flags: int = 0
    session: str | None = None

    @classmethod
    def parse(cls, item: dict[str, Any]) -> Entry:
        value = base64.b64decode(item["Value"] or "")
        return cls(item["Key"], value, item["ModifyIndex"], item["Flags"], item.get("Session"))

    def number(self) -> int:
        """Return the value of a counter or mark. Missing, empty and negative values count as 0."""
        text = self.value.decode("utf-8-sig", "replace").strip()
        try:
            return max(int(text or 0), 0)
        except ValueError:
            raise BrokerError(
                f"the Consul key {self.key!r} must hold a whole number, found {quote(text)}"
            ) from None


@dataclass(frozen=True, slots=True)
class Answer:
    status: int
    body: Any
    index: int


def operation(verb: str, key: str, value: bytes = b"", **fields: object) -> str:
    """Return one operation of a transaction as ASCII JSON."""
    return json.dumps({"KV": {"Verb": verb, "Key": key, "Value": base64.b64encode(value).decode(), **fields}})


def parse_address(url: str | None) -> tuple[str, str, int]:
    """Return the scheme, host and port of *url*, or else of CONSUL_HTTP_ADDR or the local agent."""
    if url is None:
        url = os.environ.get("CONSUL_HTTP_ADDR") or "127.0.0.1"
    url = url.strip()
    if "@" in url:
        raise ConfigError("the Consul address must not contain credentials: set CONSUL_HTTP_TOKEN")
    invalid = ConfigError(
        f"invalid Consul address {quote(url)}: expected http://HOST:PORT or https://HOST:PORT"
    )
    try:
        parts = urlsplit(url if "://" in url else f"//{url}")
        default_port = {"http": 80, "https": 443, "": DEFAULT_PORT}[parts.scheme]
        port = default_port if parts.port is None else parts.port
    except (KeyError, ValueError):
        raise invalid from None
    host = parts.hostname
    if not host or not port or " " in host or parts.path.strip("/") or parts.query:
        raise invalid
    use_tls = os.environ.get("CONSUL_HTTP_SSL", "").lower() in ("true", "1")
    return parts.scheme or ("https" if use_tls else "http"), f"[{host}]" if ":" in host else host, port


class ConsulClient:
    def __init__(self, url: str | None, token: str | None, ca_file: str | None) -> None:
        self._scheme, self._host, self._port = parse_address(url)
        self.url = f"{self._scheme}://{self._host}:{self._port}"
        token = (os.environ.get("CONSUL_HTTP_TOKEN", "") if token is None else token).strip()
        if not (token.isascii() and token.isprintable()):
            raise ConfigError("the Consul token must consist of printable ASCII characters")
        self._headers = {"X-Consul-Token": token} if token else {}
        self._ca_file = os.fspath(ca_file) if ca_file else os.environ.get("CONSUL_CACERT")
        self._http: Any = None

    def open(self) -> None:
        try:
            import aiohttp
            from consul.aio import Consul
        except ImportError:
            raise ConfigError(
                "the consul extra is missing: run pip install '.[consul]' in pybroker's source folder"
            ) from None
        if self._http is not None:
            raise BrokerError("the broadcast queue is already open")
        self._request_errors = (aiohttp.ClientError, OSError, UnicodeError)
        self._connect_error = aiohttp.ClientConnectorError
        verify = self._scheme == "https" and (self._ca_file or True)
        try:
            # py-consul passes arguments that aiohttp has deprecated. Each receiver's watch occupies a
            # connection, so aiohttp's limit of 100 would starve the other requests.
            with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
                self._http = Consul(
                    self._host, self._port, scheme=self._scheme, verify=verify, connections_limit=65535
                ).http
        except OSError as error:
            raise ConfigError(f"cannot load Consul's CA file {self._ca_file!r}: {error}") from None

    async def close(self) -> None:
        http = self._http
        self._http = None
        if http is not None:
            await http.close()

    async def get(self, key: str) -> Entry:
        answer = await self._request(f"kv/{key}", {"consistent": ""})
        return Entry.parse(answer.body[0]) if answer.body else Entry(key)

    async def check_readable(self, prefix: str) -> None:
        """Raise NotAuthorized unless *prefix* may be read. A listing would merely look empty."""
        await self.get(f"{prefix}0")

    async def entries(self, prefix: str) -> dict[str, Entry]:
        """Return the entries below *prefix*, by the rest of their keys. Leave out folders."""
        await self.check_readable(prefix)
        answer = await self._request(f"kv/{prefix}", {"consistent": "", "recurse": ""})
        entries = map(Entry.parse, answer.body or ())
        return {entry.key.removeprefix(prefix): entry for entry in entries if not entry.key.endswith("/")}

    async def keys(self, prefix: str, after_index: int = 0) -> tuple[list[str], int]:
        """Return the keys below *prefix* and their index. With *after_index*, first wait for a change."""
        query = {"consistent": "", "keys": ""}
        if after_index:
            query |= {"index": str(after_index), "wait": f"{WATCH_SECONDS}s"}
        answer = await self._request(f"kv/{prefix}", query)
        if not answer.body:
            await self.check_readable(prefix)
        return answer.body or [], answer.index

    async def transact(self, *operations: str) -> list[Entry]:
        """Apply all *operations*, or none and raise TransactionFailed."""
        answer = await self._request("txn", {"consistent": ""}, f"[{','.join(operations)}]")
        if answer.status == 200:
            return [Entry.parse(result["KV"]) for result in answer.body["Results"] or ()]
        errors = {error["OpIndex"]: error["What"] for error in answer.body["Errors"]}
        for position, text in errors.items():
            if text.startswith("Permission denied"):
                raise self._denied("kv/" + json.loads(operations[position])["KV"]["Key"], text)
        raise TransactionFailed(errors)

    async def put(self, path: str, body: str = "", **query: str) -> Any:
        """Send a PUT request and return the decoded answer."""
        return (await self._request(path, query, body)).body

    async def _request(self, path: str, query: dict[str, str], body: str | None = None) -> Answer:
        if self._http is None:
            raise BrokerError("the broadcast queue is not open: use it inside `async with`")
        timeout = WATCH_TIMEOUT_SECONDS if "wait" in query else REQUEST_TIMEOUT_SECONDS
        arguments = (lambda response: response, f"/v1/{path}", query)
        try:
            async with asyncio.timeout(timeout):
                if body is None:
                    response = await self._http.get(*arguments, headers=self._headers)
                else:
                    response = await self._http.put(*arguments, headers=self._headers, data=body)
        except TimeoutError:
            raise QueueUnavailable(f"Consul at {self.url} did not answer within {timeout:g} s") from None
        except self._request_errors as error:
            kind = ConnectFailed if isinstance(error, self._connect_error) else QueueUnavailable
            raise kind(f"cannot reach Consul at {self.url}: {error}") from error
        index = response.headers.get("X-Consul-Index", "")
        answer = self._interpret(path, response.code, response.body, int(index) if index.isdecimal() else 0)
        if body is None and not answer.index:
            raise BrokerError(f"{self.url} is not Consul's HTTP API: its answer has no X-Consul-Index")
        return answer

    def _interpret(self, path: str, status: int, text: str, index: int) -> Answer:
        if status == 404 and path.startswith("kv/"):
            return Answer(status, None, index)
        if status in (200, 409):
            try:
                return Answer(status, json.loads(text), index)
            except ValueError:
                pass
        problem = f"Consul at {self.url} answered {status} {quote(text.strip())}"
        if status in (401, 403):
            raise self._denied(path, text)
        if status == 413:
            raise PacketTooLarge(problem)
        if "invalid session" in text or (status == 404 and path.startswith("session/renew/")):
            raise SessionExpired(problem)
        if status == 429 or status >= 500:
            raise QueueUnavailable(problem)
        raise BrokerError(problem)

    def _denied(self, path: str, text: str) -> NotAuthorized:
        advice = "check the token and its policy" if self._headers else "set CONSUL_HTTP_TOKEN"
        return NotAuthorized(f"Consul refused access to {path!r}: {quote(text.strip())}; {advice}")
