"""Keeps the history of devices across restarts.

A write for each connection would wear out an SD card. So the whole history is compressed into a few notes,
at a stop and at intervals that grow to an hour. A note that has not changed is not written.

A connection does cause a write if its `offline` event has a reader that outlasts a crash. A note then stands
for the event until that is published, and a start publishes the events of the notes that are left.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator
from itertools import count
from math import inf
from typing import Final

from broker.core.device_rows import DAMAGE, DeviceRows, pack_rows
from broker.core.devices import Visit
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
        self._interval = FIRST_INTERVAL_SECONDS
        self._save_at = inf  # until the history is loaded
        self._offset = 0.0  # store time minus the broker's clock
        self._readers = (0, False)  # changes when the events may have got a new reader
        self._devices.recorder = self

    async def load(self) -> None:
        core = self._core
        self._rows = DeviceRows(core, CRASH_REASON, crash_count=1)
        self._offset = self._rows.offset
        for key, stored in core.notes.items_with_prefix(DEVICES_PREFIX):
            try:
                self._rows.restore(stored)
            except DAMAGE as error:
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
        rows = []
        for row in self._rows.encode():
            rows.append(row)
            yield
        for number in count():
            key = f"{DEVICES_PREFIX}{number}"
            part = rows[number * ROWS_PER_NOTE : (number + 1) * ROWS_PER_NOTE]
            if not core.journal.ready or core.journal.failure or not (part or core.notes.get(key)):
                return
            stored = pack_rows(part)
            if not part:
                core.notes.delete(key)
            elif stored != core.notes.get(key) and core.journal.has_room(len(stored)):
                core.notes.put(key, stored)
            yield
