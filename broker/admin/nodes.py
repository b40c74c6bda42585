"""Makes the API cover a whole cluster, by passing requests on to the other nodes.

Retained messages and queues need no such request, because every node has a copy of them.
"""

from __future__ import annotations

import asyncio
import json
import zlib
from collections.abc import Callable
from typing import Any

from broker.admin.controls import Controls
from broker.admin.missed_changes import MissedChanges
from broker.admin.routing import Handler, Json, Route, RouteTable, error_status
from broker.core.cluster import ClusterNode
from broker.diagnostics import quote
from broker.errors import BrokerError
from broker.transport.http11 import HttpError

COMMAND = "admin"
READ_SECONDS = 3
CHANGE_SECONDS = 20


def known_nodes(cluster: ClusterNode) -> list[Json]:
    """Return the descriptions of the nodes, including this one even while it is not a member."""
    nodes = cluster.describe_nodes()
    if not any(node["is_self"] for node in nodes):
        nodes.append({"id": cluster.id, "name": cluster.name, "state": "unknown", "is_self": True})
    return nodes


class NodeUnreachable(HttpError):
    def __init__(self, node: Json) -> None:
        super().__init__(503, f"node {quote(node['name'])} does not answer")


class Forwarder:
    """Runs a route on the nodes that its `scope` names. The node that got the request has authorised it."""

    def __init__(
        self,
        cluster: ClusterNode,
        broker: Controls,
        routes: RouteTable,
        transition: Callable[[], str | None],
        now: Callable[[], float],
    ) -> None:
        """*now* returns the store time, which in a cluster is Unix time."""
        self._now = now
        self._cluster = cluster
        self._transition = transition
        self._handlers: dict[tuple[str, str], Handler] = {
            (route.method, route.path): handler for route, handler in routes.entries
        }
        self.missed_changes = MissedChanges(cluster, broker, self._handlers)
        cluster.on_command(COMMAND, self._answer)

    async def call(self, route: Route, arguments: Json) -> Any:
        if route.scope == "owner":
            return await self._call_owner(route, arguments)
        if route.scope == "pages":
            return await self._join_pages(route, arguments)
        if route.scope == "all":
            return await self._call_all(route, arguments)
        if route.scope == "shared":
            self._check_available()
            await self._cluster.catch_up()
        return await self._handlers[route.method, route.path](**arguments)

    def _check_available(self) -> None:
        if problem := self._cluster.problem():
            raise HttpError(503, problem)

    async def _call_owner(self, route: Route, arguments: Json) -> Any:
        """Return the answer of the node that has the client. Report it missing only if all nodes say so."""
        if route.method != "GET":
            self._check_available()
        absent: Any = None
        unreachable = None
        for node in sorted(known_nodes(self._cluster), key=lambda node: not node["is_self"]):
            try:
                result = await self._call_node(node, route, arguments)
            except NodeUnreachable as error:
                unreachable = error
            except HttpError as error:
                if error.status != 404:
                    raise
                absent = error
            else:
                if result is None:
                    return None
                if all(finding["code"] != "no_session" for finding in result.get("findings", ())):
                    return result | {"node": node["name"]}
                absent = absent or result
        if unreachable is not None:
            raise HttpError(503, f"the client was not found, but {unreachable}; try again later")
        self._check_available()
        if isinstance(absent, HttpError):
            raise absent
        return absent

    async def _join_pages(self, route: Route, arguments: Json) -> Json:
        """List the nodes one after the other. A cursor is a node's id, a tilde and that node's cursor."""
        first_id, separator, cursor = arguments["cursor"].partition("~")
        if first_id and not separator:
            raise HttpError(400, "cursor must be the `next` value of the previous page")
        if not any(node["state"] == "live" for node in known_nodes(self._cluster)):
            self._check_available()  # a fenced node cannot even name the nodes that it leaves out
        page: Json = {"items": [], "next": None, "unreachable": []}
        for node in sorted(known_nodes(self._cluster), key=lambda node: node["id"]):
            if node["id"] < first_id:
                continue
            room = arguments["limit"] - len(page["items"])
            if not room:
                return page | {"next": f"{node['id']}~"}
            paging = {"limit": room, "cursor": cursor if node["id"] == first_id else ""}
            try:
                part = await self._call_node(node, route, arguments | paging)
            except NodeUnreachable:
                page["unreachable"].append(node["name"])
                continue
            page["items"] += [item | {"node": node["name"]} for item in part["items"]]
            if part["next"] is not None:
                return page | {"next": f"{node['id']}~{part['next']}"}
        return page

    async def _call_all(self, route: Route, arguments: Json) -> Json:
        """Run the route on every live node. An error says where it failed and where it succeeded."""
        nodes = [node for node in known_nodes(self._cluster) if node["state"] == "live" or node["is_self"]]
        result: Json = {}
        done: list[str] = []
        failures: list[tuple[int, str]] = []

        async def call(node: Json) -> None:
            try:
                _merge(result, await self._call_node(node, route, arguments))
                done.append(node["name"])
            except BrokerError as error:
                where = "" if isinstance(error, NodeUnreachable) else f"node {quote(node['name'])}: "
                failures.append((error_status(error), f"{where}{error}"))

        began_at = self._now()
        await asyncio.gather(*map(call, nodes))
        if done and "listener" in arguments:  # it has changed users or rules
            await self.missed_changes.record(route, arguments, began_at)
        done.sort()
        if problem := self._cluster.problem():  # the list of nodes may be out of date
            failures.append((503, problem))
        if failures:
            causes = "; ".join(text for _, text in failures)
            raise HttpError(failures[0][0], f"{causes} (done on {', '.join(map(quote, done)) or 'no node'})")
        return result | {"nodes": done}

    async def _call_node(self, node: Json, route: Route, arguments: Json) -> Any:
        if node["is_self"]:
            return await self._handlers[route.method, route.path](**arguments)
        if node["state"] != "live" or self._cluster.problem():
            raise NodeUnreachable(node)
        request = _encode([route.method, route.path, arguments])
        seconds = READ_SECONDS if route.method == "GET" else CHANGE_SECONDS
        try:
            status, result = _decode(await self._cluster.ask(node["id"], COMMAND, request, seconds))
        except BrokerError:
            raise NodeUnreachable(node) from None
        if status == 503:
            raise NodeUnreachable(node)
        if status != 200:
            raise HttpError(status, result)
        return result

    async def _answer(self, request: bytes) -> bytes:
        method, path, arguments = _decode(request)
        try:
            if method != "GET" and (transition := self._transition()):
                raise HttpError(503, transition)
            answer = _encode([200, await self._handlers[method, path](**arguments)])
            if len(answer) > self._cluster.maximum_packet_size:
                raise HttpError(413, "the page exceeds the NATS server's max_payload; use a smaller limit")
        except BrokerError as error:
            return _encode([error_status(error), str(error)])
        return answer


def _merge(result: Json, answer: Json) -> None:
    """Add one node's answer. Lists, such as the settings that need a restart, are joined."""
    for key, value in answer.items():
        is_list = isinstance(value, list)
        result[key] = list(dict.fromkeys([*result.get(key, ()), *value])) if is_list else value


def _encode(value: list[Any]) -> bytes:
    return zlib.compress(json.dumps(value).encode(), 1)


def _decode(data: bytes) -> Any:
    return json.loads(zlib.decompress(data))
