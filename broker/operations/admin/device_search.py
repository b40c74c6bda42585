"""Counts, filters and sorts devices, without building a description of each.

A `Sighting` has what those jobs need of a device. In a cluster, each node that a device has used has one, and
`combine` makes of them what a single broker would have seen.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from fnmatch import fnmatchcase
from itertools import islice
from math import inf
from typing import Any, NamedTuple, TypeVar

from broker.core.denials import Denial
from broker.core.devices import Departure, Visit
from broker.core.state import Core
from broker.operations.admin.paging import contains
from broker.operations.device_info import State, find_node, is_denied, state_of
from broker.runtime.timing import sleep
from broker.stats import Refusal
from broker.transport.base import host_of

T = TypeVar("T")

GROUPS = ("all", "attention", "online", "offline", "refused", "denied")
STATE_RANKS = {"refused": 1, "offline": 2, "online": 3}
DEVICES_PER_STEP = 250


class Sighting(NamedTuple):
    """Times are in store time. Nodes exchange the fields in this order."""

    client_id: str
    state: State
    changed_at: float  # its latest departure or refusal, or -inf
    active_at: float  # its last packet, or -inf if that is unknown
    arrived_at: float  # its first connection, or inf
    origin: str  # the host and the user of its last connection, or "" if it had no user
    has_session: bool
    is_unsure: bool  # its session has not seen it since it came to its node, so a later visit may be unknown
    is_brief: bool  # it has connected once, and soon left by itself
    is_denied: bool
    denials: int
    is_match: bool  # for the search


class Search(NamedTuple):
    text: str = ""
    is_whole: bool = False  # the text is a whole name, in which `*` stands for any text
    has_details: bool = False  # it covers all that a row of the dashboard shows
    has_refused_names: bool = False  # the caller may see those, so a match reveals nothing


EVERY_DEVICE = Search()


def sight_devices(core: Core, client_ids: Iterable[str], search: Search) -> Iterator[Sighting]:
    """Yield what this broker or node knows."""
    offset = core.store_time.now() - core.clock()
    devices = core.access.devices
    has_denials = bool(devices.denied_writes.by_client or devices.denied_reads.by_client)
    for client_id in client_ids:
        client = core.access.find(client_id)
        departure = devices.history.last_departure(client_id)
        refusal = core.stats.refusals.last_of(client_id)
        session = core.sessions.get(client_id)
        state = state_of(departure, refusal, is_connected=client is not None, has_session=session is not None)
        if state is None:
            continue
        visit = client.describe_visit() if client is not None else departure and departure.visit
        arrived_at = departure.first_connected_at if departure else visit.connected_at if visit else inf
        denials = _find_denials(core, client_id) if has_denials else []
        is_denied_now = bool(denials) and is_denied(core, client_id)
        is_match = True
        if search.text:
            names = [client_id, visit.user_name if visit else session and session.user_name]
            topics = [each.topic for each in denials] if is_denied_now else []
            is_match = _is_match(core, search, state, names, topics, visit, departure, refusal)
        yield Sighting(
            client_id,
            state,
            offset + max(departure.left_at if departure else -inf, refusal.time if refusal else -inf),
            offset + visit.active_at if visit else -inf,
            offset + arrived_at,
            f"{host_of(visit.address)} {visit.user_name}" if visit and visit.user_name else "",
            session is not None,
            client is None and session is not None and _is_unsure(core, client_id, departure),
            client is None and departure is not None and departure.is_brief,
            is_denied_now,
            sum(each.total for each in denials) if denials else 0,
            is_match,
        )


def _is_unsure(core: Core, client_id: str, departure: Departure | None) -> bool:
    if departure is None or departure.node:
        return True
    return core.sessions.directory.has_moved_since(client_id, departure.left_at)


def _find_denials(core: Core, client_id: str) -> list[Denial]:
    devices = core.access.devices
    return [*filter(None, (devices.denied_writes.of(client_id), devices.denied_reads.of(client_id)))]


def _is_match(
    core: Core,
    search: Search,
    state: State,
    names: list[Any],
    denied_topics: list[str],
    visit: Visit | None,
    departure: Departure | None,
    refusal: Refusal | None,
) -> bool:
    """*names* are the ClientID and the user."""
    if state != "refused":
        refusal = None
    address = refusal.address if refusal else visit.address if visit else ""
    texts = [*names, address]
    if search.is_whole:
        pattern = re.sub(r"[?\[]", r"[\g<0>]", search.text)  # only * is a wildcard
        return any(fnmatchcase(text, pattern) for text in (*texts, host_of(address)) if text)
    if refusal and search.has_refused_names:
        texts.append(refusal.user_name)
    if search.has_details:
        # Only a whole word, or a search for line-3 would begin with every device that is online.
        if search.text.casefold() in (state, "denied" if denied_topics else None):
            return True
        texts.append(
            refusal.text if refusal else departure.reason if departure and state == "offline" else None
        )
        texts += (*denied_topics, find_node(core, state, departure))
    return contains(search.text, *texts)


def combine(one: Sighting, other: Sighting) -> Sighting:
    """Return what two nodes together know about a device."""
    latest = max(one, other, key=lambda each: (each.state == "online", each.changed_at))
    visited = max(
        one, other, key=lambda each: (each.state == "online", each.active_at, each.arrived_at < inf)
    )
    has_used_both = max(one.arrived_at, other.arrived_at) < inf
    return visited._replace(
        state=latest.state,
        changed_at=latest.changed_at,
        arrived_at=min(one.arrived_at, other.arrived_at),
        has_session=one.has_session or other.has_session,
        is_unsure=one.is_unsure or other.is_unsure,
        is_brief=visited.is_brief and not has_used_both,
        denials=one.denials + other.denials,
        is_match=one.is_match or other.is_match,
    )


# The time of the newest ClientID's first connection, and that ID, by origin and length of the ClientID.
# The IDs that one program generates are equally long.
Newcomers = dict[tuple[str, int], tuple[float, str]]


async def find_newcomers(devices: Iterable[Sighting]) -> Newcomers:
    """Find the programs that may have returned under a new ClientID, as Home Assistant does at each start."""
    found: Newcomers = {}
    async for step in in_steps(devices):
        for device in step:
            if device.origin and not device.is_brief:
                arrival = (device.arrived_at, device.client_id)
                key = (device.origin, len(device.client_id))
                found[key] = max(arrival, found.get(key, arrival))
    return found


def _has_returned(device: Sighting, newcomers: Newcomers) -> bool:
    arrived_at, newcomer = newcomers.get((device.origin, len(device.client_id)), (-inf, device.client_id))
    return newcomer != device.client_id and arrived_at >= device.changed_at


def groups_of(device: Sighting, newcomers: Newcomers) -> tuple[str, ...]:
    """Return the `GROUPS` of a device. A one-off tool and a program's former ClientID need no attention."""
    state = device.state
    if device.is_denied:
        return ("all", state, "denied", "attention")
    is_well = state == "online"
    if state == "offline" and not device.has_session:
        is_well = device.is_brief or _has_returned(device, newcomers)
    return ("all", state) if is_well else ("all", state, "attention")


# Each order puts the suspects first, and then goes by ClientID. A minus sign before its name reverses it.
RANKS: dict[str, Callable[[Sighting], float]] = {
    "id": lambda device: 0,
    "state": lambda device: 0 if device.is_denied else STATE_RANKS[device.state],
    "active": lambda device: device.active_at,
    "denials": lambda device: -device.denials,
}
ORDERS = (*RANKS, *(f"-{name}" for name in RANKS))


async def in_steps(items: Iterable[T]) -> AsyncIterator[list[T]]:
    """Yield a few items at a time, and let other work run in between."""
    remaining = iter(items)
    while step := list(islice(remaining, DEVICES_PER_STEP)):
        yield step
        if len(step) == DEVICES_PER_STEP:
            await sleep(0)


async def count_devices(devices: list[Sighting]) -> dict[str, int]:
    counts = Counter(dict.fromkeys(GROUPS, 0))
    newcomers = await find_newcomers(devices)
    async for step in in_steps(devices):
        counts.update(group for device in step for group in groups_of(device, newcomers))
    return dict(counts)


async def sort_devices(devices: list[Sighting], order: str) -> list[str]:
    """Return the ClientIDs. *order* is one of ORDERS, or `none`."""
    if order == "none":
        return [device.client_id for device in devices]
    rank = RANKS[order.removeprefix("-")]
    ranked = [(rank(device), device.client_id) async for step in in_steps(devices) for device in step]
    return [client_id for _, client_id in sorted(ranked, reverse=order.startswith("-"))]
