"""`pybroker ctl nodes`: the nodes of a cluster."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from broker.operations.admin.admin_client import AdminClient

SUMMARY = "list the nodes of the cluster"


def show_nodes(
    table: Callable[..., list[str]], broker: AdminClient, args: argparse.Namespace
) -> tuple[Any, list[str]]:
    answer = broker.call("GET", "/nodes")
    nodes = answer["items"]
    if not nodes:
        return nodes, ["this broker is not part of a cluster (cluster.engine)"]
    warnings = [f"warning: {text}" for text in answer.get("warnings", ())]
    return nodes, [*table(nodes, ["name", "state", "clients", "uptime", "id"]), *warnings]
