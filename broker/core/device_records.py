"""Keeps the history of devices across restarts.

A write for each connection would wear out an SD card. So the whole history is compressed into a few notes,
at a stop and at intervals that grow to an hour. A note that has not changed is not written.

A connection does cause a write if its `offline` event has a reader that outlasts a crash. A note then stands
for the event until that is published, and a start publishes the events of the notes that are left.
"""

from __future__ import annotations

import json
import logging
import zlib
from collections.abc import Iterator
from itertools import count, islice
from math import inf
from typing import Any, Final

from broker.core.denials import MAX_TEXT_CHARACTERS, Denial
from broker.core.devices import MAX_REGULAR, Departure, Visit
from broker.core.service import Service
from broker.core.state import Core
from broker.runtime.timing import sleep
from broker.store.notes import DEVICES_PREFIX, ONLINE_PREFIX

log = logging.getLogger("broker")

ROWS_PER_NOTE: Final = 250
FIRST_INTERVAL_SECONDS: Final = 120
MAX_INTERVAL_SECONDS: Final = 3600
EVENTS_PER_STEP: Final = 500
LOST_REASON: Final = "the broker ended unexpectedly"
CRASH_REASON: Final = "the broker ended unexpectedly, or was restored, up to an hour after this time"


class DeviceRecords(Service):
    """Must precede the front ends, so that it stops after their clients have left."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._devices = core.access.devices
        self._denials = (self._devices.denied_writes, self._devices.denied_reads)
        self._interval = FIRST_INTERVAL_SECONDS
        self._save_at = inf  # until the history is loaded
        self._offset = 0.0  # store time minus the broker's clock
        self._readers = (0, False)  # changes when the events may have got a new reader
        self._devices.recorder = self

    async def load(self) -> None:
        core = self._core
        self._offset = core.store_time.now() - core.clock()
        for key, stored in core.notes.items_with_prefix(DEVICES_PREFIX):
            try:
                for row in json.loads(zlib.decompress(stored)):
                    self._restore(row)
            except (zlib.error, ValueError, TypeError) as error:
                log.warning("ignoring the damaged history of devices in the note %s: %s", key, error)
        self._save_at = core.clock() + self._interval

    async def start(self) -> None:
        """Announce the departures that a crash has kept from their readers."""
        core = self._core
        for number, (key, stored) in enumerate(core.notes.items_with_prefix(ONLINE_PREFIX), 1):
            client_id = key.removeprefix(ONLINE_PREFIX)
            try:
                visit = self._read_visit(client_id, stored)
            except (ValueError, TypeError) as error:
                log.warning("deleting the damaged note %.100r: %s", key, error)
                core.notes.delete(key)
                continue
            self._devices.announce_departure(client_id, visit, visit.active_at, "server", LOST_REASON)
            if number % EVENTS_PER_STEP == 0:
                await sleep(0)

    def _read_visit(self, client_id: str, stored: bytes) -> Visit:
        """Return the latest that the note or the history knows of a connection that a crash has ended."""
        user_name, address, connected_at = json.loads(stored)
        connected_at = min(self._core.clock(), connected_at - self._offset)
        last = self._devices.history.last_departure(client_id)
        if last and last.reason == CRASH_REASON and last.visit.active_at > connected_at:
            return last.visit._replace(user_name=user_name, address=address, connected_at=connected_at)
        return Visit(user_name, address, connected_at, connected_at, 0, 0)

    def record_arrival(self, client_id: str, visit: Visit) -> None:
        events = self._devices.events
        if events is not None and events.has_lasting_reader(client_id):
            row = [visit.user_name, visit.address, visit.connected_at + self._offset]
            self._core.notes.put(ONLINE_PREFIX + client_id, json.dumps(row).encode())

    def record_departure(self, client_id: str) -> None:
        self._core.notes.delete(ONLINE_PREFIX + client_id)

    def _record_earlier_arrivals(self) -> Iterator[None]:
        """Add the notes of the clients that connected before their events had a reader."""
        core = self._core
        for client_id in list(core.access.client_ids()):
            client = core.access.find(client_id)
            if client is not None and core.journal.ready and not core.notes.get(ONLINE_PREFIX + client_id):
                self.record_arrival(client_id, client.describe_visit())
            yield

    def sweep(self, now: float) -> Iterator[None]:
        readers = (self._core.tree.system_count, self._core.sinks.watch_system_topics)
        may_have_new_reader = readers != self._readers or now >= self._save_at
        self._readers = readers
        if may_have_new_reader and any(readers):
            yield from self._record_earlier_arrivals()
        if now >= self._save_at:
            self._interval = min(2 * self._interval, MAX_INTERVAL_SECONDS)
            self._save_at = now + self._interval
            for _ in self._save():
                yield
                if self._save_at == inf:  # a stop has saved a newer history
                    return

    async def stop(self) -> None:
        if self._save_at != inf:
            self._save_at = inf
            for _ in self._save():
                pass

    def _save(self) -> Iterator[None]:
        core = self._core
        known = dict.fromkeys(
            (*islice(core.access.client_ids(), MAX_REGULAR), *self._devices.history.client_ids())
        )
        rows = []
        for client_id in reversed(known):  # the least recent first
            if departure := self._departure_of(client_id):
                rows.append(self._encode(client_id, departure))
            yield
        for number in count():
            key = f"{DEVICES_PREFIX}{number}"
            part = rows[number * ROWS_PER_NOTE : (number + 1) * ROWS_PER_NOTE]
            if not core.journal.ready or core.journal.failure or not (part or core.notes.get(key)):
                return
            stored = zlib.compress(f"[{','.join(part)}]".encode())
            if not part:
                core.notes.delete(key)
            elif stored != core.notes.get(key) and core.journal.has_room(len(stored)):
                core.notes.put(key, stored)
            yield

    def _departure_of(self, client_id: str) -> Departure | None:
        """Return what the next start should know about a client, if anything."""
        core = self._core
        last = self._devices.history.last_departure(client_id)
        if client := core.access.find(client_id):
            visit = client.describe_visit()
            first_at = last.first_connected_at if last else visit.connected_at
            return Departure(
                visit, core.clock(), "server", CRASH_REASON, last.connections + 1 if last else 1, first_at
            )
        return last

    def _encode(self, client_id: str, departure: Departure) -> str:
        visit = departure.visit
        names = [text and text[:MAX_TEXT_CHARACTERS] for text in (client_id, visit.user_name, visit.address)]
        moments = (visit.connected_at, visit.active_at, departure.left_at, departure.first_connected_at)
        times = [round(each + self._offset) for each in moments]
        found = (each.of(client_id) for each in self._denials)
        denials = [each and [round(each.time + self._offset), *each[1:]] for each in found]
        return json.dumps([*names, times, visit.received, visit.sent, *departure[2:5], denials])

    def _restore(self, row: list[Any]) -> None:
        client_id, user_name, address, times, received, sent, ended_by, reason, connections, denials = row
        now = self._core.clock()
        if len(times) == 3:  # store format 5 lacks the first connection
            times.append(times[0] if connections == 1 else 0)
        connected_at, active_at, left_at, first_at = (min(now, each - self._offset) for each in times)
        reason = reason.replace("is shutting down", "was stopped")
        visit = Visit(user_name, address, connected_at, active_at, received, sent)
        self._devices.history.record(client_id, visit, left_at, ended_by, reason, connections, first_at)
        for table, denial in zip(self._denials, denials, strict=True):
            if denial:
                table.by_client[client_id] = Denial(denial[0] - self._offset, *denial[1:])
