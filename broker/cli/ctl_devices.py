"""`pybroker ctl devices`, `device`, `forget` and `refused`."""

from __future__ import annotations

import argparse
from collections import Counter
from collections.abc import Mapping
from datetime import datetime
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from broker.cli.ctl_bridges import AddAction, Output, index_or_all
from broker.cli.ctl_capacity import Table
from broker.cli.ctl_users import parse_seconds
from broker.runtime.diagnostics import describe_duration

if TYPE_CHECKING:
    from broker.operations.admin.admin_client import AdminClient

Device = Mapping[str, Any]

# The fields that say since when a device has been in a state, and why.
EVENT_FIELDS = {
    "online": ("connected_at", ""),
    "offline": ("left_at", "left_reason"),
    "refused": ("refused_at", "refused_reason"),
}
ORDERS = ("id", "state", "active", "denials")


def add_actions(add_action: AddAction, table: Table) -> None:
    summary = "list the clients that are connected, have left or were refused"
    add = add_action("devices", summary, partial(_devices, table)).add_argument
    add("search", metavar="TEXT", nargs="?", default="", help="list only entries that contain this")
    add(
        "--state",
        choices=(*EVENT_FIELDS, "denied", "attention"),
        default="all",
        help="list only these devices; attention is offline, refused or denied",
    )
    add(
        "--silent-for",
        metavar="TIME",
        type=parse_seconds,
        help="list only those that have sent nothing for so long",
    )
    add("--sort", dest="order", choices=ORDERS, help="with the suspects first (default: id)")
    add("--count", action="store_true", help="print only the number in each state")
    add("--limit", metavar="N", type=index_or_all, default=0, help="list only this many")
    add = add_action("device", "show the history of one client", _device).add_argument
    add("client", metavar="ID", help="the client ID")
    add = add_action(
        "forget", "delete the sessions and the history of devices that are offline", _forget
    ).add_argument
    add("search", metavar="NAME", nargs="?", default="", help="a whole ID, user or address; * is any text")
    add(
        "--silent-for",
        metavar="TIME",
        type=parse_seconds,
        default=0,
        help="only those silent for so long, as in 30d",
    )
    add("--yes", action="store_true", help="delete them; otherwise they are only counted")
    add_action("refused", "list the latest refusals and failed handshakes", partial(_refused, table))


def _ago(device: Device, field: str) -> str | None:
    return (
        None if device[field] is None else f"{describe_duration(max(0, device['now'] - device[field]))} ago"
    )


def _moment(device: Device, field: str) -> str | None:
    if device[field] is None:
        return None
    return (
        f"{datetime.fromtimestamp(device[field]).astimezone():%Y-%m-%d %H:%M:%S %Z} ({_ago(device, field)})"
    )


def _devices(table: Table, broker: AdminClient, args: argparse.Namespace) -> Output:
    query = {
        name: value for name in ("search", "state", "silent_for", "order") if (value := getattr(args, name))
    }
    devices = list(islice(broker.items("/devices", **query), args.limit or None))
    if args.count:
        counts = Counter(dict.fromkeys(EVENT_FIELDS, 0))
        counts.update(device["state"] for device in devices)
        counts.update(denied=sum(device.get("is_denied", 0) for device in devices), all=len(devices))
        return counts, [f"{name:9}{number}" for name, number in counts.items()]
    if not args.order:
        devices.sort(key=lambda device: device["client_id"])
    columns = ["client_id", "user_name", "state", "since", "active", "published", "delivered", "reason"]
    if any(map(_count_denials, devices)):
        columns.insert(-1, "denied")
    if devices and "node" in devices[0]:
        columns.insert(2, "node")
    return devices, table(list(map(_row, devices)), columns)


def _count_denials(device: Device) -> int:
    return int(device.get("denied_writes", 0) + device.get("denied_reads", 0))


def _last_denial(device: Device) -> str:
    action = max(("write", "read"), key=lambda each: device[f"denied_{each}_at"] or 0)
    return f"may not {action} {device[f'denied_{action}_topic']!r}"


def _forget(broker: AdminClient, args: argparse.Namespace) -> Output:
    body = {"search": args.search, "silent_for": args.silent_for, "confirm": args.yes}
    result = broker.call("POST", "/device-removals", body)
    if not result["devices"]:
        hint = "; use * to match part of a name" if args.search and "*" not in args.search else ""
        if args.silent_for:
            hint = f" and is known to have been silent that long{hint}"
        return result, ["no offline device matches" + hint]
    names = ", ".join(result["examples"]) + (", ..." if result["devices"] > len(result["examples"]) else "")
    counts = "devices: {devices}, sessions: {sessions}, queued messages: {queued}".format_map(result)
    return result, [f"{'deleted' if args.yes else 'with --yes, this would delete'} {names}", counts]


def _row(device: Device) -> dict[str, Any]:
    since, reason = EVENT_FIELDS[device["state"]]
    return {
        **device,
        "since": _ago(device, since),
        "active": _ago(device, "active_at"),
        "published": device["messages_received"],
        "delivered": device["messages_sent"],
        "denied": _count_denials(device),
        "reason": "; ".join(
            filter(None, (device.get("is_denied") and _last_denial(device), device.get(reason)))
        )
        or None,
    }


def _device(broker: AdminClient, args: argparse.Namespace) -> Output:
    device = broker.call("GET", f"/devices/{quote(args.client, safe='', errors='surrogateescape')}")
    repeats = f" ({device['refusals']} times)" if device["refusals"] > 1 else ""
    facts = {
        "state": device["state"],
        "node": device.get("node"),
        "user": device["user_name"],
        "address": device["address"],
        "connected": _moment(device, "connected_at"),
        "last active": _moment(device, "active_at"),
        "published": device["messages_received"],
        "delivered": device["messages_sent"],
        "connections": device["connections"],
        "last left": device["left_at"] and f"{_moment(device, 'left_at')}: {device['left_reason']}",
        "last refused": device["refused_at"]
        and f"{_moment(device, 'refused_at')}: {device['refused_reason']}{repeats}",
    }
    for action in ("write", "read"):
        if total := device.get(f"denied_{action}s"):
            last = f"{device[f'denied_{action}_topic']!r} at {_moment(device, f'denied_{action}_at')}"
            facts[f"denied {action}s"] = f"{total}, most recently {last}"
    return device, [f"{name:14}{value}" for name, value in facts.items() if value is not None]


def _refused(table: Table, broker: AdminClient, args: argparse.Namespace) -> Output:
    answer = broker.call("GET", "/refusals")
    broker.unreachable += answer.get("unreachable", ())
    items = answer["items"]
    rows = [
        each
        | {"client_id": each["client_id"] or None, "last": f"{describe_duration(each['seconds_ago'])} ago"}
        for each in items
    ]
    node = ["node"] if "unreachable" in answer else []
    return items, table(rows, ["client_id", "address", *node, "count", "last", "text"])
