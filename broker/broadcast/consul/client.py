"""Send single requests to Consul and translate its answers into values and exceptions."""

from __future__ import annotations

import asyncio
import base64
import json
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote as quote_url

from broker.broadcast.backend import QueueUnavailable
from broker.broadcast.consul import settings
from broker.errors import BrokerError, ConfigError, NotAuthorized, PacketTooLarge
from broker.runtime.diagnostics import quote
from broker.runtime.extras import needs_extra

REQUEST_TIMEOUT_SECONDS = 5.0
WATCH_SECONDS = 10
WATCH_TIMEOUT_SECONDS = WATCH_SECONDS + 6
MAX_OPERATIONS = 64
MAX_BODY_BYTES = 512 * 1024
MAX_ANSWER_BYTES = 64 << 20  # more than the keys of a million messages, or a full transaction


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
class KeyValue:
    """A key and its value. The defaults describe a missing key."""

    key: str
    value: bytes = b""
    index: int = 0
    flags: int = 0
    session: str | None = None

    @classmethod
    def parse(cls, item: dict[str, Any]) -> KeyValue:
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


class ConsulClient:
    def __init__(self, url: str | None, token: str | None, ca_file: str | None) -> None:
        self._address = settings.parse_address(url)
        self.url = str(self._address)
        self._headers = settings.read_credentials(token)
        self._scope = settings.read_scope()
        self._tls = settings.Tls(ca_file) if self._address.scheme == "https" else None
        self._http: Any = None

    def open(self) -> None:
        try:
            import aiohttp
        except ImportError:
            raise ConfigError(needs_extra("Consul", "consul")) from None
        if self._http is not None:
            raise BrokerError("the broadcast queue is already open")
        self._request_errors = (aiohttp.ClientError, OSError, UnicodeError)
        self._connect_error = aiohttp.ClientConnectorError
        connector: aiohttp.BaseConnector
        # Each receiver's watch occupies a connection, so a limit would starve the other requests.
        if self._address.socket_path:
            connector = aiohttp.UnixConnector(self._address.socket_path, limit=0)
        else:
            connector = aiohttp.TCPConnector(limit=0, ssl=self._tls.make_context() if self._tls else True)
        self._http = aiohttp.ClientSession(connector=connector, headers=self._headers)

    async def close(self) -> None:
        http = self._http
        self._http = None
        if http is not None:
            await http.close()

    async def get(self, key: str) -> KeyValue:
        answer = await self._request(f"kv/{key}", {"consistent": ""})
        return KeyValue.parse(answer.body[0]) if answer.body else KeyValue(key)

    async def check_readable(self, prefix: str) -> None:
        """Raise NotAuthorized unless *prefix* may be read. A listing would merely look empty."""
        await self.get(f"{prefix}0")

    async def entries(self, prefix: str) -> dict[str, KeyValue]:
        """Return the entries below *prefix*, by the rest of their keys. Leave out folders."""
        await self.check_readable(prefix)
        answer = await self._request(f"kv/{prefix}", {"consistent": "", "recurse": ""})
        entries = map(KeyValue.parse, answer.body or ())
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

    async def transact(self, *operations: str) -> list[KeyValue]:
        """Apply all *operations*, or none and raise TransactionFailed."""
        answer = await self._request("txn", {"consistent": ""}, f"[{','.join(operations)}]")
        if answer.status == 200:
            return [KeyValue.parse(result["KV"]) for result in answer.body["Results"] or ()]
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
        try:
            async with (
                asyncio.timeout(timeout),
                self._http.request(
                    "GET" if body is None else "PUT",
                    f"{self._address.base_url}/v1/{quote_url(path, safe='/:')}",
                    params=query | self._scope,
                    data=body,
                    server_hostname=self._tls and self._tls.server_name,
                ) as response,
            ):
                text = await self._read_text(response, path)
        except TimeoutError:
            raise QueueUnavailable(f"Consul at {self.url} did not answer within {timeout:g} s") from None
        except self._request_errors as error:
            kind = ConnectFailed if isinstance(error, self._connect_error) else QueueUnavailable
            raise kind(f"cannot reach Consul at {self.url}: {error}") from error
        index = response.headers.get("X-Consul-Index", "")
        answer = self._interpret(path, response.status, text, int(index) if index.isdecimal() else 0)
        if body is None and not answer.index:
            raise BrokerError(f"{self.url} is not Consul's HTTP API: its answer has no X-Consul-Index")
        return answer

    async def _read_text(self, response: Any, path: str) -> str:
        received = bytearray()
        async for chunk in response.content.iter_any():
            received += chunk
            if len(received) > MAX_ANSWER_BYTES:
                raise BrokerError(
                    f"Consul at {self.url} answered {path!r} with more than {MAX_ANSWER_BYTES >> 20} MiB; "
                    "delete keys below that prefix, or use another one"
                )
        return received.decode()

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
        has_token = settings.TOKEN_HEADER in self._headers
        advice = "check the token and its policy" if has_token else "set CONSUL_HTTP_TOKEN"
        return NotAuthorized(f"Consul refused access to {path!r}: {quote(text.strip())}; {advice}")
