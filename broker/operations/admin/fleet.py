"""Collects the devices of a broker, or of all nodes of a cluster, with one entry for each ClientID."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import fields
from itertools import islice

from broker.core.denials import MAX_TEXT_CHARACTERS
from broker.core.state import Core
from broker.operations.admin.device_search import (
    EVERY_DEVICE,
    Search,
    Sighting,
    combine,
    in_steps,
    sight_devices,
)
from broker.operations.admin.routing import Json
from broker.operations.device_info import DeviceInfo, describe_device, device_ids, find_node
from broker.operations.node_queries import NodeQueries, gather_answers
from broker.runtime.bounded import BoundedCache
from broker.runtime.unix_time import unix_time
from broker.transport.http11 import HttpError

DEVICES_PER_ANSWER = 2000  # encoding an answer blocks the event loop
MAX_UNFINISHED_SURVEYS = 32
FIELD_NAMES = tuple(each.name for each in fields(DeviceInfo))
VISIT_FIELDS = (
    "user_name", "address", "connected_at", "active_at", "messages_received", "messages_sent", "is_denied",
)  # fmt: skip
# The fields that the latest event of each kind decides, by the field that has its time.
EVENT_FIELDS = {
    "left_at": ("ended_by", "left_reason"),
    "refused_at": ("refused_reason", "refused_user_name"),
    "denied_write_at": ("denied_write_topic",),
    "denied_read_at": ("denied_read_topic",),
}


class Fleet:
    def __init__(self, core: Core, queries: NodeQueries) -> None:
        self._core = core
        self._queries = queries
        self._surveys: BoundedCache[str, Iterator[Sighting]] = BoundedCache(MAX_UNFINISHED_SURVEYS)
        queries.handlers["survey_devices"] = self._survey_here
        queries.handlers["describe_devices"] = self._describe_here

    async def survey(self, search: Search, nodes: list[Json]) -> tuple[list[list[Sighting]], list[str]]:
        """Return the devices of each of the *nodes* that answers, and the names of the others."""

        async def read(node: Json) -> list[Sighting]:
            devices: list[Sighting] = []
            key = None
            while key != "":
                rows, key = await self._queries.ask(node, "survey_devices", search=search, key=key)
                devices += rows if node["is_self"] else map(Sighting._make, rows)
            return devices

        answers = await gather_answers(nodes, read)
        return [devices for _, devices in answers.found], answers.unreachable

    async def describe(self, client_ids: list[str]) -> tuple[list[tuple[Sighting, Json]], list[str]]:
        """Return those of the devices that still exist, and the names of the nodes that do not answer."""
        ask = self._queries.ask
        answers = await gather_answers(
            self._queries.nodes(), lambda node: ask(node, "describe_devices", client_ids=client_ids)
        )
        sightings: dict[str, Sighting] = {}
        descriptions: dict[str, list[tuple[str, Json]]] = {}
        for node, rows in answers.found:
            for row, description in rows:
                _add(sightings, Sighting._make(row))
                descriptions.setdefault(description["client_id"], []).append((node, description))
        found = [
            (sightings[each], merge_descriptions(descriptions[each]))
            for each in client_ids
            if each in sightings
        ]
        return found, answers.unreachable

    async def list_own(self) -> list[DeviceInfo]:
        """Return the devices that no other node has seen later, so that each is on one node's list."""
        own_name = self._queries.nodes()[0]["name"]
        devices = []
        async for client_ids in in_steps(list(device_ids(self._core))):
            found, _ = await self.describe(client_ids)
            own = (device for _, device in found if device["remembered_by"] == own_name)
            devices += [DeviceInfo(**{name: device[name] for name in FIELD_NAMES}) for device in own]
        return devices

    # ---- this node

    async def _survey_here(self, search: Search, key: str | None) -> tuple[list[Sighting], str]:
        """Return the next devices, and the key that continues the survey, or "" at its end."""
        core = self._core
        if key is None:
            remaining = sight_devices(core, list(device_ids(core)), Search(*search))
        elif (unfinished := self._surveys.pop(key, None)) is not None:
            remaining = unfinished
        else:
            raise HttpError(429, "too many lists of devices are under way; try again")
        devices = [each async for step in in_steps(islice(remaining, DEVICES_PER_ANSWER)) for each in step]
        if len(devices) < DEVICES_PER_ANSWER:
            return devices, ""
        key = os.urandom(8).hex()
        self._surveys.store(key, remaining)
        return devices, key

    async def _describe_here(self, client_ids: list[str]) -> list[tuple[Sighting, Json | None]]:
        found = []
        async for step in in_steps(sight_devices(self._core, client_ids, EVERY_DEVICE)):
            found += [(each, describe_locally(self._core, each.client_id)) for each in step]
        return found


def describe_locally(core: Core, client_id: str) -> Json | None:
    """Return what this node knows, with its time, since the clock of a browser may differ."""
    device = describe_device(core, client_id)
    if device is None:
        return None
    description = {name: getattr(device, name) for name in FIELD_NAMES}
    if node := find_node(core, device.state, core.access.devices.history.last_departure(client_id)):
        description["node"] = node
    return description | {"now": round(unix_time(core.store_time), 3)}


async def join_surveys(surveys: list[list[Sighting]]) -> list[Sighting]:
    if len(surveys) == 1:
        return surveys[0]
    devices: dict[str, Sighting] = {}
    for survey in surveys:
        async for step in in_steps(survey):
            for device in step:
                _add(devices, device)
    # A history keeps only the start of a long ClientID, which must not look like another device.
    for client_id in [each for each in devices if len(each) > MAX_TEXT_CHARACTERS]:
        if start := devices.pop(client_id[:MAX_TEXT_CHARACTERS], None):
            _add(devices, start._replace(client_id=client_id))
    return list(devices.values())


def _add(devices: dict[str, Sighting], device: Sighting) -> None:
    known = devices.get(device.client_id)
    devices[device.client_id] = device if known is None else combine(known, device)


def merge_descriptions(found: list[tuple[str, Json]]) -> Json:
    """Describe a device by all nodes that know it. `remembered_by` has its connection or latest news."""

    def rank(device: Json, *times: str) -> tuple[bool, float, bool]:
        latest = max(device[name] or 0 for name in times)
        return device["state"] == "online", latest, device["user_name"] is not None

    node, latest = max(found, key=lambda each: rank(each[1], "left_at", "refused_at"))
    merged = ({"node": node, "remembered_by": node} if node else {}) | latest
    devices = [device for _, device in found]
    if len(devices) == 1:
        return merged
    visited = max(devices, key=lambda device: rank(device, "active_at"))
    merged |= {name: visited[name] for name in VISIT_FIELDS}
    if latest["state"] == "refused":
        merged["address"] = latest["address"]
    for time, names in EVENT_FIELDS.items():
        source = max(devices, key=lambda device: device[time] or 0)
        merged |= {name: source[name] for name in (time, *names)}
    for name in ("connections", "denied_writes", "denied_reads"):
        merged[name] = sum(device[name] for device in devices)
    merged["refusals"] = sum(
        each["refusals"] for each in devices if each["refused_reason"] == merged["refused_reason"]
    )
    return merged
