"""Write a bridge's packets in order, holding back those that depend on a commit."""

from __future__ import annotations

from collections import deque

from broker.outgoing.mqtt import OutgoingConnection
from broker.store.journal import Journal


class GatedOutput:
    """A QoS 2 packet must not leave before the store knows of it, and later packets must not overtake it."""

    def __init__(self, connection: OutgoingConnection, journal: Journal) -> None:
        self._connection = connection
        self._journal = journal
        self._held: deque[tuple[int, bytes]] = deque()  # each with the journal batch that it waits for
        self.held_bytes = 0

    def put(self, data: bytes, batch: int = 0) -> None:
        if batch <= self._journal.committed_batch and not self._held:
            self._connection.flush(data)
        elif data:
            self._held.append((batch, data))
            self.held_bytes += len(data)
            self._journal.add_waiter(self)

    def on_commit(self, number: int) -> bool:
        ready = []
        while self._held and self._held[0][0] <= number:
            ready.append(self._held.popleft()[1])
        data = b"".join(ready)
        self.held_bytes -= len(data)
        self._connection.flush(data)
        return bool(self._held)

    def on_commit_failed(self, number: int, failure: Exception) -> bool:
        """Keep waiting: the journal retries its notes with a later batch."""
        return not self._connection.ended.done()
