"""`pybroker ctl devices`, `device` and `refused`."""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from datetime import datetime
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from broker.cli.ctl_bridges import AddAction, Output, index_or_all
from broker.cli.ctl_capacity import Table
from broker.runtime.diagnostics import describe_duration

if TYPE_CHECKING:
    from broker.operations.admin.remote import RemoteBroker

Device = Mapping[str, Any]

# The fields that say since when a device has been in a state, and why.
EVENT_FIELDS = {
    "online": ("connected_at", ""),
    "offline": ("left_at", "left_reason"),
    "refused": ("refused_at", "refused_reason"),
}


def add_actions(add_action: AddAction, table: Table) -> None:
    summary = "list the clients that are connected, have left or were refused"
    add = add_action("devices", summary, partial(_devices, table)).add_argument
    add("search", metavar="TEXT", nargs="?", default="", help="list only entries that contain this")
    add("--state", choices=tuple(EVENT_FIELDS), default="all", help="list only devices in this state")
    add("--limit", metavar="N", type=index_or_all, default=0, help="list only this many")
    add = add_action("device", "show the history of one client", _device).add_argument
    add("client", metavar="ID", help="the client ID")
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


def _devices(table: Table, broker: RemoteBroker, args: argparse.Namespace) -> Output:
    devices = list(islice(broker.items("/devices", search=args.search, state=args.state), args.limit or None))
    devices.sort(key=lambda device: device["client_id"])
    columns = ["client_id", "user_name", "state", "since", "active", "published", "delivered", "reason"]
    if devices and "node" in devices[0]:
        columns.insert(2, "node")
    return devices, table(list(map(_row, devices)), columns)


def _row(device: Device) -> dict[str, Any]:
    since, reason = EVENT_FIELDS[device["state"]]
    return {
        **device,
        "since": _ago(device, since),
        "active": _ago(device, "active_at"),
        "published": device["messages_received"],
        "delivered": device["messages_sent"],
        "reason": device.get(reason),
    }


def _device(broker: RemoteBroker, args: argparse.Namespace) -> Output:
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
    return device, [f"{name:14}{value}" for name, value in facts.items() if value is not None]


def _refused(table: Table, broker: RemoteBroker, args: argparse.Namespace) -> Output:
    items = broker.call("GET", "/refusals")["items"]
    rows = [
        each
        | {"client_id": each["client_id"] or None, "last": f"{describe_duration(each['seconds_ago'])} ago"}
        for each in items
    ]
    return items, table(rows, ["client_id", "address", "count", "last", "text"])
