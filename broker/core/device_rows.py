"""The stored form of the history of devices: parts, each a compressed JSON list of rows."""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterable, Iterator
from itertools import islice
from math import inf
from typing import Any

from broker.core.denials import MAX_TEXT_CHARACTERS, Denial
from broker.core.devices import MAX_REGULAR, Departure, Visit
from broker.core.state import Core

DAMAGE = (zlib.error, ValueError, TypeError)


def pack_rows(rows: Iterable[str]) -> bytes:
    return zlib.compress(f"[{','.join(rows)}]".encode())


class DeviceRows:
    """A connected client is stored as if a crash had ended its connection, for *crash_reason*.

    That connection counts as *crash_count*, which is 0 if something else reports it after the crash.
    """

    def __init__(self, core: Core, crash_reason: str, crash_count: int) -> None:
        self._core = core
        self._devices = core.access.devices
        self._denials = (self._devices.denied_writes, self._devices.denied_reads)
        self._crash_reason = crash_reason
        self._crash_count = crash_count
        self._node_name = "" if core.cluster is None else core.cluster.name
        self.offset = core.store_time.now() - core.clock()

    def encode(self) -> Iterator[str]:
        """Yield the rows, with the least recent first. The caller may let other work run in between."""
        known = dict.fromkeys(
            (*islice(self._core.access.client_ids(), MAX_REGULAR), *self._devices.history.client_ids())
        )
        for client_id in reversed(known):
            if departure := self._departure_of(client_id):
                yield self._encode(client_id, departure)

    def _departure_of(self, client_id: str) -> Departure | None:
        """Return what a later reader should know about a client, if anything."""
        core = self._core
        last = self._devices.history.last_departure(client_id)
        if client := core.access.find(client_id):
            visit = client.describe_visit()
            first_at = last.first_connected_at if last else visit.connected_at
            connections = (last.connections if last else 0) + self._crash_count
            return Departure(visit, core.clock(), "server", self._crash_reason, connections, first_at)
        return last

    def _encode(self, client_id: str, departure: Departure) -> str:
        visit = departure.visit
        names = [text and text[:MAX_TEXT_CHARACTERS] for text in (client_id, visit.user_name, visit.address)]
        moments = (visit.connected_at, visit.active_at, departure.left_at, departure.first_connected_at)
        times = [None if each == -inf else round(each + self.offset) for each in moments]
        found = (each.of(client_id) for each in self._denials)
        denials = [
            each and [round(each.time + self.offset), each.topic, each.total, each.is_current]
            for each in found
        ]
        node = [departure.node or self._node_name] if self._node_name else []
        return json.dumps([*names, times, visit.received, visit.sent, *departure[2:5], denials, *node])

    def restore(self, part: bytes) -> None:
        """Add the rows of a part to what the broker knows. Raise one of DAMAGE."""
        for row in json.loads(zlib.decompress(part)):
            self._restore(row)

    def _restore(self, row: list[Any]) -> None:
        client_id, user_name, address, times, received, sent, ended_by, reason, connections, denials = row[
            :10
        ]
        node = row[10] if len(row) > 10 else ""  # only a cluster stores it
        now = self._core.clock()
        if len(times) == 3:  # store format 5 lacks the first connection
            times.append(times[0] if connections == 1 else 0)
        moments = (-inf if each is None else min(now, each - self.offset) for each in times)
        connected_at, active_at, left_at, first_at = moments
        reason = reason.replace("is shutting down", "was stopped")
        visit = Visit(user_name, address, connected_at, active_at, received, sent)
        history = self._devices.history
        is_outdated = self._core.access.find(client_id) is not None
        if known := history.last_departure(client_id):
            is_outdated |= known.visit.active_at > active_at
            visit = max(visit, known.visit, key=lambda each: each.active_at)
            first_at = min(first_at, known.first_connected_at)
            if known.left_at > left_at:
                left_at, ended_by, reason = known.left_at, known.ended_by, known.reason
                node = known.node
        history.record(client_id, visit, left_at, ended_by, reason, connections, first_at, node)
        for table, denial in zip(self._denials, denials, strict=True):
            if denial:
                time, topic, total, is_current = denial
                table.add(client_id, Denial(time - self.offset, topic, total, is_current and not is_outdated))
