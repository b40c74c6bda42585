"""Runs an operator's request on one node of a cluster, or on all of them."""

from __future__ import annotations

import asyncio
import json
import os
import zlib
from collections.abc import Awaitable, Callable
from typing import Any

from broker.core.cluster import ClusterNode
from broker.errors import AlreadyExists, BrokerError, ConfigError, NotFound
from broker.runtime.diagnostics import quote
from broker.transport.http11 import HttpError
from broker.web.statuses import error_status

COMMAND = "admin"
FINGERPRINTS_COMMAND = "access_files"  # asks another node for its name and its `Accounts.fingerprints`
PART_COMMAND = "admin_part"  # carries a piece of a request that exceeds the NATS server's max_payload
JOIN_METHOD = "JOIN"  # runs the request whose pieces have been sent; its path is their key
MAX_SPLIT_REQUESTS = 4
READ_SECONDS = 3
CHANGE_SECONDS = 20
IMPORT_USERS = ("POST", "import_users")
IMPORT_SECONDS = 90
UNKNOWN_REQUEST = "this node is starting, or has another release"

Json = dict[str, Any]
RequestName = tuple[str, str]  # the method and the path, for a request that the admin API has too


def known_nodes(cluster: ClusterNode) -> list[Json]:
    """Return the descriptions of the nodes, including this one even while it is not a member."""
    nodes = cluster.describe_nodes()
    if not any(node["is_self"] for node in nodes):
        nodes.append({"id": cluster.id, "name": cluster.name, "state": "unknown", "is_self": True})
    return nodes


def can_read_from(cluster: ClusterNode, node: Json) -> bool:
    """Return False if waiting for another node's answer would only delay a page."""
    return node["state"] == "live" and not node["is_silent"] and not cluster.problem()


class NodeUnreachable(HttpError):
    def __init__(self, node: Json) -> None:
        super().__init__(503, f"node {quote(node['name'])} does not answer")


class Unrecorded(BrokerError):
    """A change is in force on this node, but other nodes will not catch up with it."""


class NodeRequests:
    """Sends requests, and answers those of the other nodes. The sender has authorised them."""

    def __init__(self, cluster: ClusterNode) -> None:
        self.cluster = cluster
        self.handlers: dict[RequestName, Callable[..., Awaitable[Any]]] = {}  # each acts on this node only
        self._parts: dict[str, dict[int, bytes]] = {}  # by key and offset
        cluster.on_command(COMMAND, self._answer)
        cluster.on_command(PART_COMMAND, self._keep_part)

    async def call(self, node: Json, name: RequestName, arguments: Json) -> Any:
        """Return one node's answer. Raise NodeUnreachable, or the node's error."""
        if node["is_self"]:
            return await self.handlers[name](**arguments)
        if node["state"] != "live" or self.cluster.problem():
            raise NodeUnreachable(node)
        if name[0] == "GET" and not can_read_from(self.cluster, node):
            raise NodeUnreachable(node)
        request = encode([*name, arguments])
        seconds = (
            READ_SECONDS if name[0] == "GET" else IMPORT_SECONDS if name == IMPORT_USERS else CHANGE_SECONDS
        )
        try:
            request = await self.shorten(node, request)
            status, result = decode(await self.cluster.ask(node["id"], COMMAND, request, seconds))
        except BrokerError:
            raise NodeUnreachable(node) from None
        if status == 503:
            raise NodeUnreachable(node)
        if status != 200:
            raise HttpError(status, result)
        return result

    async def shorten(self, node: Json, request: bytes) -> bytes:
        """Return a request that fits NATS. A long one is sent ahead in pieces, which `expand` joins."""
        if len(request) <= self.cluster.maximum_packet_size:
            return request
        key = os.urandom(8).hex()
        size = self.cluster.maximum_packet_size // 2
        for offset in range(0, len(request), size):
            part = f"{key} {offset} ".encode() + request[offset : offset + size]
            await self.cluster.ask(node["id"], PART_COMMAND, part, CHANGE_SECONDS)
        return encode([JOIN_METHOD, key, {}])

    async def _keep_part(self, part: bytes) -> bytes:
        key, offset, data = part.split(b" ", 2)
        self._parts.setdefault(key.decode(), {})[int(offset)] = data
        if len(self._parts) > MAX_SPLIT_REQUESTS:
            del self._parts[next(iter(self._parts))]
        return b""

    async def call_all(self, name: RequestName, arguments: Json, is_trial: bool = False) -> Json:
        """Return the merged answers of the live nodes. An error says where it failed and where it succeeded.

        A deletion succeeds if any node had something to delete, so it can be repeated after a failure.
        A trial changes nothing, so its error names no node as done.
        """
        result: Json = {}
        done: list[str] = []
        failures: list[tuple[Json, BrokerError]] = []

        async def call(node: Json) -> None:
            try:
                _merge(result, await self.call(node, name, arguments))
                done.append(node["name"])
            except BrokerError as error:
                failures.insert(0 if node["is_self"] else len(failures), (node, error))
                if isinstance(error, Unrecorded):
                    done.append(node["name"])

        own, *others = sorted(known_nodes(self.cluster), key=lambda node: not node["is_self"])
        remote = asyncio.gather(*(call(node) for node in others if node["state"] == "live"))
        await call(own)  # in the caller's task, by which the broker recognizes a client's own hook
        await remote
        if done and name[0] == "DELETE":
            done += [node["name"] for node, error in failures if error_status(error) == 404]
            failures = [(node, error) for node, error in failures if error_status(error) != 404]
        done.sort()
        if problem := self.cluster.problem():  # the list of nodes may be out of date
            failures.append((own, HttpError(503, problem)))
        if failures:
            raise _join_failures(failures, [] if is_trial else done)
        return result | {"nodes": done}

    def expand(self, request: bytes) -> tuple[str, str, Json]:
        """Return the method, the path and the arguments of another node's request. Raise HttpError."""
        method, path, arguments = decode(request)
        if method == JOIN_METHOD:
            parts = self._parts.pop(path, {})
            if 0 not in parts:
                raise HttpError(429, "too many large requests are under way; try again")
            method, path, arguments = decode(b"".join(parts.values()))
        return method, path, arguments

    async def _answer(self, request: bytes) -> bytes:
        try:
            method, path, arguments = self.expand(request)
            if (method, path) not in self.handlers:
                raise HttpError(503, UNKNOWN_REQUEST)
            answer = encode([200, await self.handlers[method, path](**arguments)])
            if len(answer) > self.cluster.maximum_packet_size:
                raise HttpError(413, "the page exceeds the NATS server's max_payload; use a smaller limit")
        except BrokerError as error:
            return encode([error_status(error), str(error)])
        return answer


def _join_failures(failures: list[tuple[Json, BrokerError]], done: list[str]) -> BrokerError:
    """Return an error of the kind that a single broker raises, unless a node's outcome is unknown."""
    causes = "; ".join(
        str(error) if isinstance(error, NodeUnreachable) else f"node {quote(node['name'])}: {error}"
        for node, error in failures
    )
    text = f"{causes} (done on {', '.join(map(quote, done)) or 'no node'})"
    first = next((error for _, error in failures if error_status(error) == 503), failures[0][1])
    if isinstance(first, AlreadyExists | ConfigError | NotFound):
        return type(first)(text)
    return HttpError(error_status(first), text)


def _merge(result: Json, answer: Json) -> None:
    """Add one node's answer. Lists are joined, and counts are summed."""
    for key, value in answer.items():
        if isinstance(value, list):
            result[key] = list(dict.fromkeys([*result.get(key, ()), *value]))
        elif isinstance(value, int):
            result[key] = result.get(key, 0) + value
        else:
            result[key] = value


def encode(value: list[Any]) -> bytes:
    return zlib.compress(json.dumps(value).encode(), 1)


def decode(data: bytes) -> Any:
    return json.loads(zlib.decompress(data))
