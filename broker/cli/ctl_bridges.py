"""`pybroker ctl bridges`, `set-aside` and `differences`."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from broker.cli.ctl_capacity import Table

if TYPE_CHECKING:
    from broker.operations.admin.admin_client import AdminClient

AddAction = Callable[[str, str, object], argparse.ArgumentParser]
Output = tuple[Any, list[str]]

BRIDGE_COLUMNS = ("name", "address", "connected", "queued", "retrying", "set_aside", "sent", "received")
MESSAGE_COLUMNS = ("index", "seconds_ago", "topic", "qos", "size", "reason")
REMEDIES = {  # the help, and the word in the answer
    "send": ("give the remote broker the local values", "queued for the remote broker"),
    "send_all": ("also those that are not listed, after a restore there", "queued for the remote broker"),
    "delete": ("delete them here and, for outgoing topics, on the remote broker", "deleted"),
    "keep": ("leave both ends as they are", "left as they are"),
}


def add_actions(add_action: AddAction, table: Table) -> None:
    add_action("bridges", "show the state and backlog of each bridge", partial(_show_bridges, table))
    summary = "list, retry or delete the messages that a bridge has set aside"
    action = add_action("set-aside", summary, partial(_set_aside, table))
    action.add_argument("bridge", metavar="BRIDGE", help="the name of the bridge")
    action.add_argument("--limit", metavar="N", type=index_or_all, default=0, help="list only this many")
    add = action.add_mutually_exclusive_group().add_argument
    add("--show", metavar="INDEX", type=_index, help="print this message with its whole payload")
    add("--retry", metavar="INDEX|all", type=index_or_all, help="move to the end of the backlog")
    add("--delete", metavar="INDEX|all", type=index_or_all, help="delete for good")

    summary = "list or settle the retained topics that may differ across a bridge, as after a restore"
    action = add_action("differences", summary, partial(_differences, table))
    action.add_argument("bridge", metavar="BRIDGE", help="the name of the bridge")
    action.add_argument("--topic", metavar="FILTER", default="", help="only these local topics")
    add = action.add_mutually_exclusive_group().add_argument
    for remedy, (text, _) in REMEDIES.items():
        add(f"--{remedy.replace('_', '-')}", dest="remedy", action="store_const", const=remedy, help=text)


def _index(text: str) -> int:
    if not text.isdecimal() or len(text) > 15 or not int(text):
        raise argparse.ArgumentTypeError(f"expected an index from the list, got {text!r}")
    return int(text)


def index_or_all(text: str) -> int:
    return 0 if text == "all" else _index(text)


def _show_bridges(table: Table, broker: AdminClient, args: argparse.Namespace) -> Output:
    bridges = broker.call("GET", "/bridges")["items"]
    if not bridges:
        return bridges, ["this broker has no [[bridges]]"]
    lines = table(bridges, BRIDGE_COLUMNS)
    for bridge in bridges:
        name = bridge["name"]
        if pace := bridge.get("pace"):
            lines.append(f"{name}: sends at most {pace} messages a second")
        if oldest := bridge["oldest"]:
            lines.append(f"{name}: oldest message, {oldest['seconds_ago']:.0f} s old: {oldest['topic']}")
        if error := bridge["last_error"]:
            lines.append(f"{name}: last error, {error['seconds_ago']:.0f} s ago: {error['text']}")
        lines += [f"{name}: retrying {each['topic']}: {each['reason']}" for each in bridge["retries"]]
    return bridges, lines


def _set_aside(table: Table, broker: AdminClient, args: argparse.Namespace) -> Output:
    name = quote(args.bridge, safe="", errors="surrogateescape")
    if args.retry is not None:
        result = broker.call("POST", f"/bridge-retries/{name}", {"index": args.retry})
        return result, [f"moved {result['retried']} messages to the backlog of the bridge {args.bridge}"]
    if args.delete is not None:
        result = broker.call("DELETE", f"/bridge-messages/{name}", index=args.delete)
        return result, [f"deleted {result['deleted']} messages of the bridge {args.bridge}"]
    if args.show is not None:
        (message,) = broker.call("GET", f"/bridge-messages/{name}", index=args.show)["items"]
        return message, [f"{key}: {message[key]}" for key in (*MESSAGE_COLUMNS, "encoding", "payload")]
    messages = list(islice(broker.items(f"/bridge-messages/{name}"), args.limit or None))
    return messages, table(messages, MESSAGE_COLUMNS)


def _differences(table: Table, broker: AdminClient, args: argparse.Namespace) -> Output:
    path = f"/bridge-differences/{quote(args.bridge, safe='', errors='surrogateescape')}"
    if args.remedy:
        result = broker.call("POST", path, {"remedy": args.remedy, "topic_filter": args.topic})
        lines = [f"retained values {REMEDIES[args.remedy][1]}: {result['settled']}"]
        if result["remaining"]:
            cause = "" if args.topic else "; a topic without an outgoing rule needs --delete or --keep"
            lines.append(f"still listed: {result['remaining']}{cause}")
        return result, lines
    items = broker.call("GET", path, topic_filter=args.topic)["items"]
    if not items:
        return items, ["no retained topic is known to differ"]
    advice = "a topic's next retained message settles it, and so does --send, --delete or --keep"
    return items, [*table(items, ("topic", "cause")), advice]
