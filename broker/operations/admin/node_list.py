"""Lists the nodes of a cluster, including those that are missing."""

from __future__ import annotations

from collections.abc import Iterator
from operator import itemgetter

from broker.core.service import Name, Problem
from broker.core.state import Core
from broker.operations.admin.access_files import AccessFileCheck
from broker.operations.admin.openapi import BOOLEAN, INTEGER, STRING, array, in_cluster, nullable, record
from broker.operations.admin.routing import API, Json, not_found, route
from broker.operations.node_requests import known_nodes
from broker.runtime.diagnostics import describe_duration, quote
from broker.transport.http11 import HttpError

NODE = record(
    name=STRING,
    id=STRING,
    state={**STRING, "enum": ["live", "silent", "dead", "stopped", "unknown"]},
    clients=nullable(INTEGER),
    uptime=nullable(INTEGER),
    silent_for=nullable(INTEGER),
    is_self=BOOLEAN,
    is_older=BOOLEAN,
)


class NodeRoutes:
    def __init__(self, core: Core, access_files: AccessFileCheck | None) -> None:
        self._core = core
        self._cluster = core.cluster
        self._access_files = access_files

    @route("GET", f"{API}/nodes", in_cluster(record(items=array(NODE)), warnings=array(STRING)), scope="node")
    async def list_nodes(self) -> Json:
        """List the nodes of the cluster. The list is empty for a single broker.

        A `silent` node has not been heard for some seconds, and becomes `dead` when its lease ends. One that
        `is_older` runs a release that cannot add its part to the lists of devices and handlers.
        """
        result: Json = {"items": self.describe()}
        if self._access_files is not None:
            await self._access_files.compare()
        if warnings := self.warnings():
            result["warnings"] = warnings
        return result

    @route("DELETE", API + "/nodes/{name}", scope="shared")
    async def dismiss_node(self, name: str) -> None:
        """Stop listing a dead node. The status is 409 while the node still has its lease."""
        states = {node["state"] for node in self.describe() if node["name"] == name}
        if self._cluster is None or states <= {"stopped"}:
            raise not_found("node", name)
        if "dead" not in states:
            cause = (
                "may still return; try again when its lease has ended" if "silent" in states else "is running"
            )
            raise HttpError(409, f"only a dead node can be dismissed, and {quote(name)} {cause}")
        await self._cluster.dismiss_node(name)

    def describe(self) -> list[Json]:
        if self._cluster is None:
            return []
        replaced = self._cluster.replaced_nodes()
        members = [
            node
            for node in known_nodes(self._cluster)
            if node["state"] != "dead" and node["id"] not in replaced
        ]
        nodes = sorted([*members, *self._cluster.describe_lost_nodes()], key=itemgetter("name", "id"))
        is_cut_off = self._cluster.problem() is not None
        return [self._describe_node(node, is_cut_off=is_cut_off) for node in nodes]

    def _describe_node(self, node: Json, *, is_cut_off: bool) -> Json:
        now = self._core.store_time.now()
        state = node["state"]
        if is_cut_off:
            state = "unknown"
        elif state == "live" and node["is_silent"]:
            state = "silent"
        description = {key: node.get(key) for key in NODE["properties"]} | {"state": state, "clients": None}
        description["is_older"] = node.get("is_older", False)
        if state == "live":
            description["clients"] = node["clients"]
            description["uptime"] = max(0, int(now - node["started_at"]))
        elif state in ("silent", "dead") and node["renewed_at"]:
            description["silent_for"] = max(0, int(now - node["renewed_at"]))
        return description

    def warnings(self) -> list[str]:
        """Return what `/ready` reports too. A missing node is not among that."""
        if self._cluster is None or self._access_files is None:
            return []
        return [*self._cluster.warnings(), *self._access_files.warnings]

    def problems(self) -> Iterator[Problem]:
        nodes = self.describe()
        for text in self.warnings():
            names = tuple(Name("node", node["name"]) for node in nodes if quote(node["name"]) in text)
            yield Problem(text, names=names, is_shared=True)
        for node in nodes:
            names = (Name("node", node["name"]),)
            if node["state"] in ("silent", "dead"):
                yield Problem(_describe_absence(node), names=names, is_shared=True)
            elif node["state"] == "live" and node["is_older"]:
                effect = "so the lists of devices and handlers lack its part; upgrade it"
                text = f"the node {quote(node['name'])} runs an earlier release, {effect}"
                yield Problem(text, names=names, is_shared=True)


def _describe_absence(node: Json) -> str:
    name = node["name"]
    heard = (
        ""
        if node["silent_for"] is None
        else f", and was last heard {describe_duration(node['silent_for'])} ago"
    )
    if node["state"] == "silent":
        return f"the node {quote(name)} does not answer{heard}"
    return (
        f"the node {quote(name)} is dead{heard}; start it again, "
        f"or run `pybroker ctl nodes --dismiss {name}` if it is retired"
    )
