"""`pybroker ctl nodes`: the nodes of a cluster."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from broker.admin.remote import RemoteBroker

SUMMARY = "list the nodes of the cluster"


def show_nodes(
    table: Callable[..., list[str]], broker: RemoteBroker, args: argparse.Namespace
) -> tuple[Any, list[str]]:
    nodes = broker.call("GET", "/nodes")["items"]
    if not nodes:
        return nodes, ["this broker is not part of a cluster (cluster.engine)"]
    return nodes, table(nodes, ["name", "state", "clients", "uptime", "id"])
