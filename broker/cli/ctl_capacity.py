"""`pybroker ctl capacity`: what is filling up, and who is slowed or refused because of it."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from broker.operations.admin.admin_client import AdminClient

Table = Callable[[Sequence[Mapping[str, Any]], Sequence[str]], list[str]]

SUMMARY = "show memory and disk use, what takes the room, slowed publishers and refused clients"
# The title and the columns of each list.
SECTIONS = {
    "limits": ("Other limits", "setting used maximum"),
    "contents": ("What takes the room", "kind count bytes place"),
    "logs": ("Largest queues and streams", "kind name messages bytes"),
    "backlogs": ("Largest backlogs", "client_id connected queued bytes limit_bytes"),
    "slowed": ("Slowed publishers", "publisher subscriber waiting count seconds_ago"),
    "refused": ("Refused clients", "cause count seconds_ago"),
    "recently_refused": ("Recently refused", "client_id address count seconds_ago text"),
}


def show_capacity(table: Table, broker: AdminClient, args: argparse.Namespace) -> tuple[Any, list[str]]:
    capacity = broker.call("GET", "/capacity")
    lines = [f"warning: {text}" for text in capacity["warnings"]]
    usage = [{"resource": name, **capacity[name]} for name in ("memory", "disk") if capacity[name]]
    lines += table(usage, ["resource", "used_bytes", "limit_bytes", "maximum_bytes"])
    for key, (title, columns) in SECTIONS.items():
        items = capacity.get(key)
        lines += ["", f"{title}:", *table(items, columns.split())] if items else ["", f"{title}: none"]
    return capacity, lines
