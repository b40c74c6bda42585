"""Counts, filters and sorts devices, without building a description of each."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Callable
from fnmatch import fnmatchcase
from math import inf

from broker.core.devices import Departure
from broker.core.state import Core
from broker.operations.device_info import DeviceInfo, device_ids, is_denied, last_visit, state_of
from broker.runtime.timing import sleep
from broker.transport.base import host_of

GROUPS = ("all", "attention", "online", "offline", "refused", "denied")
STATE_RANKS = {"refused": 1, "offline": 2, "online": 3, None: 4}
DEVICES_PER_STEP = 250


# The newest ClientID and the time of its first connection, by User Name, host and length of the ClientID.
# The IDs that one program generates are equally long.
Newcomers = dict[tuple[str | None, str, int], tuple[float, str]]


async def find_newcomers(core: Core) -> Newcomers:
    """Find the programs that may have returned under a new ClientID, as Home Assistant does at each start."""
    found: Newcomers = {}
    async for client_id in each_device(core):
        visit = last_visit(core, client_id)
        departure = core.access.devices.history.last_departure(client_id)
        if visit and visit.user_name and not (departure and departure.is_brief and departure.visit == visit):
            arrival = (departure.first_connected_at if departure else visit.connected_at, client_id)
            key = (visit.user_name, host_of(visit.address), len(client_id))
            found[key] = max(arrival, found.get(key, arrival))
    return found


def _has_returned(client_id: str, departure: Departure, newcomers: Newcomers) -> bool:
    key = (departure.visit.user_name, host_of(departure.visit.address), len(client_id))
    arrived_at, newcomer = newcomers.get(key, (-inf, ""))
    return newcomer != client_id and arrived_at >= departure.left_at


def groups_of(core: Core, client_id: str, newcomers: Newcomers) -> list[str]:
    """Return the `GROUPS` of a device. A one-off tool and a program's former ClientID need no attention."""
    state = state_of(core, client_id)
    if state is None:
        return []
    if is_denied(core, client_id):
        return ["all", state, "denied", "attention"]
    is_well = state == "online"
    if state == "offline" and core.sessions.get(client_id) is None:
        departure = core.access.devices.history.last_departure(client_id)
        is_well = departure is not None and (
            departure.is_brief or _has_returned(client_id, departure, newcomers)
        )
    return ["all", state] if is_well else ["all", state, "attention"]


def active_at(core: Core, client_id: str) -> float:
    """Return the time of a device's last packet on the broker's clock, or -inf if that is unknown."""
    visit = last_visit(core, client_id)
    return visit.active_at if visit else -inf


def silent_seconds(core: Core, client_id: str) -> float:
    """Return the time since a device's last packet, or since the start if a crash has lost its history."""
    if visit := last_visit(core, client_id):
        return core.clock() - visit.active_at
    return 0 if core.sessions.get(client_id) is None else core.clock() - core.stats.started_at


def is_named(device: DeviceInfo, name: str) -> bool:
    """Return True if *name* is the whole ClientID, user name or address. Only `*` is a wildcard."""
    pattern = re.sub(r"[?\[]", r"[\g<0>]", name)
    host = (device.address or "").rpartition(":")[0].strip("[]")
    texts = (device.client_id, device.user_name, device.address, host)
    return any(fnmatchcase(text, pattern) for text in texts if text)


def _rank_by_state(core: Core, client_id: str) -> float:
    return 0 if is_denied(core, client_id) else STATE_RANKS[state_of(core, client_id)]


def _rank_by_denials(core: Core, client_id: str) -> float:
    devices = core.access.devices
    return -sum(
        each.total
        for each in (devices.denied_writes.of(client_id), devices.denied_reads.of(client_id))
        if each
    )


# Each order puts the suspects first, and then goes by ClientID. A minus sign before its name reverses it.
RANKS: dict[str, Callable[[Core, str], float]] = {
    "id": lambda core, client_id: 0,
    "state": _rank_by_state,
    "active": active_at,
    "denials": _rank_by_denials,
}
ORDERS = (*RANKS, *(f"-{name}" for name in RANKS))


async def each_device(core: Core) -> AsyncIterator[str]:
    for number, client_id in enumerate(list(device_ids(core)), 1):
        if number % DEVICES_PER_STEP == 0:
            await sleep(0)
        yield client_id


async def count_devices(core: Core) -> dict[str, int]:
    counts = dict.fromkeys(GROUPS, 0)
    newcomers = await find_newcomers(core)
    async for client_id in each_device(core):
        for group in groups_of(core, client_id, newcomers):
            counts[group] += 1
    return counts


async def sort_devices(core: Core, order: str) -> list[str]:
    rank = RANKS[order.removeprefix("-")]
    ranked = [(rank(core, client_id), client_id) async for client_id in each_device(core)]
    return [client_id for _, client_id in sorted(ranked, reverse=order.startswith("-"))]
