"""A controller that asks an AnyCable application over HTTP."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from broker.cable.calls import check_wanted
from broker.cable.controller import CallNotSent, Channel, Connection, Controller, ControllerError
from broker.cable.hub import Hub, logger
from broker.cable.protocol import parse_object
from broker.cable.publications import optional
from broker.cable.signing import derive_key
from broker.errors import ConfigError
from broker.outgoing.health import Health
from broker.outgoing.tls import tls_context
from broker.runtime.backoff import Backoff
from broker.runtime.diagnostics import quote
from broker.runtime.extras import needs_extra
from broker.runtime.locks import KeyedLocks
from broker.runtime.timing import monotonic, sleep
from broker.web.json_text import dump, is_json, parse

try:
    import aiohttp
except ImportError as error:
    raise ConfigError(needs_extra("cable.rpc_url", "rpc")) from error

SUCCESS = 1
REFUSAL = 2
STATUS_NAMES = {"ERROR": 0, "SUCCESS": SUCCESS, "FAILURE": REFUSAL}  # Ruby's protobuf 3.21 writes these
FIRST_RETRY_SECONDS = 0.05
MAX_RETRY_SECONDS = 1.0
WAIT_FACTOR = 10  # a call may remain unsent for this many times `cable.rpc_timeout`
CLIENT_PATIENCE_SECONDS = 10  # of @anycable/core, for a subscription
BUSY_STATUSES = (429, 502, 503)  # from a proxy whose application is overloaded or restarting
STATUS_ADVICE = {
    301: "use the final URL; Rails redirects plain HTTP if force_ssl is set",
    401: "give both sides the same cable.secret or cable.rpc_key",
    403: "Rails needs the URL's host in config.hosts",
    404: "Rails needs http_rpc: true, and serves it at /_anycable",
}
# Shorter than the idle timeout of common servers: a call on a connection that is closing cannot be retried.
KEEP_ALIVE_SECONDS = 1.5


class Unreachable(Exception):
    """No connection to the application could be made, so the request can safely be sent again."""


class Reply:
    """A response of the application. The constructor validates all of it and raises ValueError."""

    def __init__(self, body: bytes) -> None:
        members = parse(body)
        if not isinstance(members, dict):
            raise ValueError("expected a JSON object")
        if isinstance(name := members.get("status"), str):
            members["status"] = STATUS_NAMES.get(name, name)
        self.status = optional(members, "status", int)
        self.error = optional(members, "error_msg", str)
        self.identity = optional(members, "identifiers", str)
        self.transmissions = _strings(members, "transmissions")
        self.streams = _strings(members, "streams")
        self.stopped_streams = _strings(members, "stopped_streams")
        self.stop_streams = optional(members, "stop_streams", bool)
        self.disconnect = optional(members, "disconnect", bool)
        env = optional(members, "env", dict)
        self.connection_state = _string_map(env, "cstate")
        self.channel_state = _string_map(env, "istate")
        self.presence = _string_map(members, "presence")


class RpcController(Controller):
    authenticates = True
    is_remote = True

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self._settings = hub.settings
        self._maximum_reply_bytes = hub.core.config.limits.maximum_outbound_bytes
        self._cancelled_disconnects = 0
        self.health = Health("the cable application", logger, hub.core.clock)
        self._header_names = {name.lower() for name in self._settings.rpc_headers}
        self._locks = KeyedLocks()  # by sid
        self._http: aiohttp.ClientSession | None = None

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        settings = self._settings
        headers = {"Content-Type": "application/json", "x-anycable-meta-protov": "v1"}
        if key := settings.rpc_key or derive_key(settings.secret, "rpc"):
            headers["Authorization"] = f"Bearer {key}"
        is_secure = settings.rpc_url.lower().startswith("https:")
        tls = await asyncio.to_thread(tls_context) if is_secure else None
        self._http = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=KEEP_ALIVE_SECONDS, ssl=tls or True),
            headers=headers,
            cookie_jar=aiohttp.DummyCookieJar(),  # one client's cookie must not reach another's call
            timeout=aiohttp.ClientTimeout(connect=settings.rpc_timeout / 2),
        )
        self._cancelled_disconnects = 0
        async with self._http:
            yield
        if count := self._cancelled_disconnects:
            logger.warning("stopped with %d disconnect calls unfinished (capacity.grace_time)", count)

    async def connect(self, connection: Connection) -> bool:
        reply = await self._call("connect", connection, {}, {})
        connection.identity = reply.identity
        connection.transmissions = [_add_sid(text, connection.sid) for text in reply.transmissions]
        return reply.status == SUCCESS

    async def subscribe(self, channel: Channel) -> bool:
        started_at = monotonic()
        is_accepted = await self._command("subscribe", channel)
        if (seconds := monotonic() - started_at) > CLIENT_PATIENCE_SECONDS:
            text = "a subscribe took %d s, so its client may have given up (cable.rpc_concurrency)"
            self._hub.log.log(logging.WARNING, "late", "", text, seconds)
        return is_accepted

    async def unsubscribe(self, channel: Channel) -> None:
        await self._command("unsubscribe", channel)

    async def perform(self, channel: Channel, data: str) -> None:
        await self._command("message", channel, data)

    async def disconnect(self, connection: Connection) -> None:
        states = {identifier: dump(state) for identifier, state in connection.channels.items()}
        request = {"identifiers": _identity(connection), "subscriptions": list(states)}
        try:
            await self._call("disconnect", connection, states, request)
        except asyncio.CancelledError:
            self._cancelled_disconnects += 1
            raise

    async def _command(self, name: str, channel: Channel, data: str = "") -> bool:
        request = {
            "command": name,
            "identifier": channel.identifier,
            "connection_identifiers": _identity(channel.connection),
            "data": data,
        }
        reply = await self._call("command", channel.connection, channel.state, request)
        channel.transmissions = reply.transmissions
        channel.closes_connection = reply.disconnect
        channel.stopped_streams = reply.stopped_streams
        channel.stops_all_streams = reply.stop_streams
        if reply.status != SUCCESS:
            return False
        channel.started_streams = reply.streams
        presence = reply.presence
        channel.leaves = presence.get("type") == "leave"
        if presence.get("type") == "join" and presence.get("id"):
            info = presence.get("info") or "null"
            channel.joins_as = (presence["id"], info if is_json(info) else dump(info))
        return True

    async def _call(
        self, name: str, connection: Connection, state: dict[str, Any], request: dict[str, Any]
    ) -> Reply:
        """Make a call after the connection's earlier ones, and merge the returned state."""
        headers = {key: value for key, value in connection.headers.items() if key in self._header_names}
        headers["REMOTE_ADDR"] = connection.address.rpartition(":")[0].strip("[]")
        async with self._locks.lock(connection.sid):
            env = {"url": connection.url, "headers": headers, "cstate": connection.state, "istate": state}
            body = dump({**request, "env": env}).encode()
            reply = await self._post(name, connection, body, request.get("command") == "subscribe")
            if reply.status not in (SUCCESS, REFUSAL):
                raise ControllerError(f"the application reported an error: {quote(reply.error)}")
            _merge(connection.state, reply.connection_state)
            _merge(state, reply.channel_state)
            return reply

    async def _post(self, name: str, connection: Connection, body: bytes, is_subscribe: bool) -> Reply:
        """Wait for a slot and send the request. Try again while no connection can be made."""
        clock = asyncio.get_running_loop().time
        patience = WAIT_FACTOR * self._settings.rpc_timeout
        backoff = Backoff(FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS)
        async with self._hub.calls.slot(name, connection, len(body), patience, is_subscribe):
            # Nothing is lost if a connect fails early, because the client connects again.
            deadline = clock() + (self._settings.rpc_timeout if name == "connect" else patience)
            while True:
                check_wanted(name, connection)
                try:
                    return await self._attempt(name, connection.sid, body)
                except Unreachable as error:
                    delay = backoff.next_delay()
                    if name != "disconnect" and clock() + delay > deadline:
                        raise (ControllerError if name == "connect" else CallNotSent)(str(error)) from None
                except CallNotSent:  # the call may have run, and only a disconnect can be repeated
                    delay = backoff.next_delay()
                    if name != "disconnect" or clock() + delay > deadline:
                        raise
                await sleep(delay)

    async def _attempt(self, name: str, sid: str, body: bytes) -> Reply:
        try:
            reply = await self._request(name, sid, body)
        except (Unreachable, ControllerError) as error:
            self.health.record_failure(str(error))
            raise
        self.health.record_success()
        return reply

    async def _request(self, name: str, sid: str, body: bytes) -> Reply:
        seconds = self._settings.rpc_timeout
        try:
            async with asyncio.timeout(seconds):
                return Reply(await self._post_once(name, sid, body))
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
            raise Unreachable(f"cannot reach cable.rpc_url: {error}") from None
        except TimeoutError:
            advice = "raise cable.rpc_timeout, or lower cable.rpc_concurrency to the application's threads"
            raise ControllerError(f"no answer within {seconds:g} s ({advice})") from None
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise ControllerError(f"no valid response from cable.rpc_url: {quote(str(error))}") from None

    async def _post_once(self, name: str, sid: str, body: bytes) -> bytes:
        assert self._http is not None
        url = f"{self._settings.rpc_url.rstrip('/')}/{name}"
        headers = {"x-anycable-meta-sid": sid}
        async with self._http.post(url, data=body, headers=headers, allow_redirects=False) as response:
            if response.status != 200:
                raise _status_error(response.status)
            received = bytearray()
            async for chunk in response.content.iter_any():
                received += chunk
                if len(received) > self._maximum_reply_bytes:
                    raise ControllerError("the response is too large (limits.maximum_outbound_bytes)")
            return bytes(received)


def _status_error(status: int) -> ControllerError:
    problem = f"cable.rpc_url answered with HTTP status {status}"
    if status in STATUS_ADVICE:
        problem += f" ({STATUS_ADVICE[status]})"
    return CallNotSent(problem) if status in BUSY_STATUSES else ControllerError(problem)


def _add_sid(text: str, sid: str) -> str:
    """Complete a `welcome` message. AnyCable's gem includes the sid only in its gRPC server."""
    members = parse_object(text)
    if members.get("type") != "welcome" or members.get("sid"):
        return text
    return dump({**members, "sid": sid})


def _identity(connection: Connection) -> str:
    return connection.identity or "{}"  # @anycable/serverless-js cannot parse an empty string


def _merge(state: dict[str, Any], changes: dict[str, str]) -> None:
    for key, value in changes.items():
        if value:
            state[key] = value
        else:
            state.pop(key, None)


def _strings(members: dict[str, Any], key: str) -> list[str]:
    values = optional(members, key, list)
    if not all(isinstance(value, str) for value in values):
        raise ValueError(f'"{key}" must contain only strings')
    return values


def _string_map(members: dict[str, Any], key: str) -> dict[str, str]:
    values = optional(members, key, dict)
    return {name: optional(values, name, str) for name in values}
