"""`pybroker ctl nodes`: the nodes of a cluster."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

if TYPE_CHECKING:
    from broker.operations.admin.admin_client import AdminClient

SUMMARY = "list the nodes of the cluster, or dismiss a dead one"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--dismiss", metavar="NAME", help="stop listing a dead node that will not return")


def show_nodes(
    table: Callable[..., list[str]], broker: AdminClient, args: argparse.Namespace
) -> tuple[Any, list[str]]:
    if args.dismiss:
        broker.call("DELETE", f"/nodes/{quote(args.dismiss, safe='', errors='surrogateescape')}")
        return {"dismissed": args.dismiss}, [f"dismissed the node {args.dismiss}"]
    answer = broker.call("GET", "/nodes")
    nodes = answer["items"]
    if not nodes:
        return nodes, ["this broker is not part of a cluster (cluster.engine)"]
    warnings = [f"warning: {text}" for text in answer.get("warnings", ())]
    return nodes, [*table(nodes, ["name", "state", "clients", "uptime", "id"]), *warnings]
