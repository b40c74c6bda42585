"""When a transient queue client was last in use, so that it expires only after being idle."""

from __future__ import annotations

import struct

from broker.core.state import Core
from broker.queues.names import GROUP
from broker.queues.storage import QueueClient, QueueClients
from broker.store.notes import ScopedNotes

TIME = struct.Struct("<d")
PRECISION = 1000  # a time is stored when it has moved by this fraction of `queues.transient_retention`
PRECISION_WHILE_READING = 24


def may_expire(client: QueueClient) -> bool:
    """A group keeps its place until it is deleted."""
    return not (client.persistent or client.name.startswith(GROUP))


class TransientClients:
    def __init__(self, core: Core, clients: QueueClients) -> None:
        self._core = core
        self._clients = clients
        self._retention = core.config.queues.transient_retention
        self._notes = ScopedNotes(core.notes, "$queue-clients")

    def _used_at(self, client: QueueClient) -> float:
        note = self._notes.get(client.name)
        return client.defined_at if note is None else max(client.defined_at, *TIME.unpack(note))

    def mark_used(self, name: str, precision: int = PRECISION) -> None:
        client = self._clients.get(name)
        now = self._core.store_time.now()
        if client and may_expire(client) and now - self._used_at(client) > self._retention / precision:
            self._notes.put(name, TIME.pack(now))

    def expire(self, is_reading: set[str]) -> None:
        """Delete the clients that have been idle for too long and have no MQTT session."""
        deadline = self._core.store_time.now() - self._retention
        for client in filter(may_expire, self._clients):
            if client.name in is_reading:
                self.mark_used(client.name, PRECISION_WHILE_READING)  # for a crash, which ends it unseen
            elif self._used_at(client) < deadline and self._core.sessions.get(client.name) is None:
                self._clients.unregister(client.name)
        for name, _ in self._notes.items():
            if self._clients.get(name) is None:
                self._notes.delete(name)
