"""Routes for the history of devices, and for the clients that were refused."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict
from functools import partial
from typing import get_args

from broker.core.state import Core
from broker.operations.admin.openapi import INTEGER, NUMBER, STRING, array, nullable, record
from broker.operations.admin.paging import PAGING, Pager, contains, page_of
from broker.operations.admin.routing import API, Field, Json, not_found, route
from broker.operations.device_info import DeviceInfo, State, describe_device, device_ids
from broker.runtime.unix_time import unix_time

DEVICE = record(
    client_id=STRING,
    state={**STRING, "enum": get_args(State)},
    **dict.fromkeys(("user_name", "address", "ended_by", "left_reason", "refused_reason"), nullable(STRING)),
    **dict.fromkeys(("connected_at", "active_at", "left_at", "refused_at"), nullable(NUMBER)),
    **dict.fromkeys(("messages_received", "messages_sent"), nullable(INTEGER)),
    connections=INTEGER,
    refusals=INTEGER,
    now=NUMBER,
)
REFUSAL = record(
    client_id=STRING, address=STRING, cause=STRING, text=STRING, count=INTEGER, seconds_ago=INTEGER
)


def describe_refusals(core: Core) -> list[Json]:
    """Return the latest refusal of each client and cause, the most recent first."""
    return [
        {
            "client_id": each.client_id,
            "address": each.address,
            "cause": each.cause,
            "text": each.text,
            "count": each.times,
            "seconds_ago": int(core.clock() - each.time),
        }
        for each in reversed(core.stats.refusals.recent)
    ]


class DeviceRoutes:
    def __init__(self, core: Core, pager: Pager) -> None:
        self._core = core
        self._pager = pager

    @route(
        "GET",
        f"{API}/devices",
        page_of(DEVICE),
        Field("search", "Part of a client ID, user name or address.", ""),
        Field("state", "Which devices to list.", "all", choices=("all", *get_args(State))),
        *PAGING,
        scope="pages",
    )
    async def list_devices(self, search: str, state: str, limit: int, cursor: str) -> Json:
        """List the clients that are connected, have left or were refused. Times are Unix seconds."""

        def select(client_id: str) -> Iterator[DeviceInfo]:
            device = describe_device(self._core, client_id)
            is_listed = device is not None and state in ("all", device.state)
            if device and is_listed and contains(search, client_id, device.user_name, device.address):
                yield device

        keys = partial(device_ids, self._core)
        return await self._pager.page("devices", keys, select, self._describe, limit, cursor)

    @route("GET", API + "/devices/{client_id}", DEVICE, scope="owner")
    async def get_device(self, client_id: str) -> Json:
        """Describe a client's present or last connection, and why it last left or was refused."""
        device = describe_device(self._core, client_id)
        if device is None:
            raise not_found("known device", client_id)
        return self._describe(device)

    @route("GET", f"{API}/refusals", record(items=array(REFUSAL)))
    async def list_refusals(self) -> Json:
        """List the latest refusals and failed handshakes, with one item for each client and cause."""
        return {"items": describe_refusals(self._core)}

    def _describe(self, device: DeviceInfo) -> Json:
        """Add the broker's time, since the clock of a browser may differ."""
        return asdict(device) | {"now": round(unix_time(self._core.store_time), 3)}
