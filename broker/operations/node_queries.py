"""Asks each node of a cluster what it knows, so that the admin API can describe them as one system.

A single broker is the only node, so a route needs no second way to work. An answer may have any size. Queries
have a command of their own, which a node of release 0.16.0 refuses without logging an error.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from broker.errors import BrokerError
from broker.operations.node_requests import (
    READ_SECONDS,
    UNKNOWN_REQUEST,
    Json,
    NodeRequests,
    NodeUnreachable,
    can_read_from,
    decode,
    encode,
    known_nodes,
)
from broker.runtime.bounded import BoundedCache
from broker.transport.http11 import HttpError
from broker.web.statuses import error_status

COMMAND = "query"
PART_COMMAND = "query_part"
MAX_UNFINISHED_ANSWERS = 8
KEY_BYTES = 8
LAST_PART = bytes(KEY_BYTES)  # any other part begins with the key that fetches the next
SINGLE_BROKER: Json = {"id": "", "name": "", "state": "live", "is_self": True}


class Answers(NamedTuple):
    """What the nodes have answered to one request. Those that did not find its subject are left out."""

    found: list[tuple[str, Any]]  # with the names of the nodes; never empty, and this node comes first
    unreachable: list[str]


class NodeQueries:
    def __init__(self, requests: NodeRequests | None) -> None:
        self._requests = requests
        self.cluster = cluster = None if requests is None else requests.cluster
        self.handlers: dict[str, Callable[..., Awaitable[Any]]] = {}  # each describes this node only
        self._unsent: BoundedCache[bytes, memoryview] = BoundedCache(MAX_UNFINISHED_ANSWERS)
        if cluster is not None:
            cluster.on_command(COMMAND, self._answer)
            cluster.on_command(PART_COMMAND, self._answer_part)

    def nodes(self) -> list[Json]:
        """Return this node, and then the others, including dead ones whose sessions have not moved."""
        if self.cluster is None:
            return [SINGLE_BROKER]
        return sorted(known_nodes(self.cluster), key=lambda node: (not node["is_self"], node["name"]))

    def running_nodes(self) -> list[Json]:
        """Like `nodes`, without those that have ended or have started again."""
        replaced = set() if self.cluster is None else self.cluster.replaced_nodes()
        own, *others = self.nodes()
        return [own, *(node for node in others if node["state"] == "live" and node["id"] not in replaced)]

    def report_missing(self, unreachable: list[str]) -> Json:
        """Return the field that names the nodes whose part an answer lacks. A single broker has none."""
        return {} if self.cluster is None else {"unreachable": unreachable}

    async def ask(self, node: Json, name: str, /, **arguments: Any) -> Any:
        """Return one node's answer. Raise NodeUnreachable, or the node's error."""
        if self._requests is None or node["is_self"]:
            return await self.handlers[name](**arguments)
        cluster = self._requests.cluster
        if not can_read_from(cluster, node):
            raise NodeUnreachable(node)
        try:
            request = await self._requests.shorten(node, encode(["GET", name, arguments]))
            parts = [await cluster.ask(node["id"], COMMAND, request, READ_SECONDS)]
            while (key := parts[-1][:KEY_BYTES]) != LAST_PART:
                if not key:  # the node has forgotten the rest
                    raise NodeUnreachable(node)
                parts.append(await cluster.ask(node["id"], PART_COMMAND, key, READ_SECONDS))
        except BrokerError:
            raise NodeUnreachable(node) from None
        status, result = decode(b"".join(part[KEY_BYTES:] for part in parts))
        if status != 200:
            raise NodeUnreachable(node) if status == 503 else HttpError(status, result)
        return result

    async def ask_all(self, name: str, /, **arguments: Any) -> Answers:
        """Ask the running nodes at once."""
        return await gather_answers(self.running_nodes(), lambda node: self.ask(node, name, **arguments))

    async def _answer(self, request: bytes) -> bytes:
        assert self._requests is not None
        try:
            _, name, arguments = self._requests.expand(request)
            if name not in self.handlers:
                raise HttpError(503, UNKNOWN_REQUEST)
            answer = [200, await self.handlers[name](**arguments)]
        except BrokerError as error:
            answer = [error_status(error), str(error)]
        return self._cut_part(memoryview(encode(answer)))

    async def _answer_part(self, key: bytes) -> bytes:
        return self._cut_part(self._unsent.pop(key)) if key in self._unsent else b""

    def _cut_part(self, data: memoryview) -> bytes:
        assert self.cluster is not None
        size = self.cluster.maximum_packet_size
        if len(data) <= size:
            return LAST_PART + data
        key = os.urandom(KEY_BYTES)
        self._unsent.store(key, data[size:])
        return key + data[:size]


async def gather_answers(nodes: list[Json], ask: Callable[[Json], Awaitable[Any]]) -> Answers:
    """Call *ask* for all *nodes* at once, and name those for which it raises NodeUnreachable."""

    async def try_node(node: Json) -> Any:
        try:
            return await ask(node)
        except NodeUnreachable as error:
            return error

    outcomes = zip(nodes, await asyncio.gather(*map(try_node, nodes)), strict=True)
    answers = Answers([], [])
    for node, outcome in outcomes:
        if isinstance(outcome, NodeUnreachable):
            answers.unreachable.append(node["name"])
        else:
            answers.found.append((node["name"], outcome))
    return answers
