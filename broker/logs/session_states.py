"""Durable state of the sessions that read logs, such as the offsets they have in flight."""

from __future__ import annotations

from collections.abc import Callable

from broker.logs.storage import LogStorage
from broker.store.base import Row, Table

STATE_ENCODING = 1


class SessionStates:
    """Stores one opaque value for each key, for the next start. Does nothing without a store.

    Unlike a note, a value is encoded only when its batch closes, so it can be saved on every delivery.
    """

    def __init__(self, storage: LogStorage) -> None:
        self._storage = storage
        self._journal = storage.journal
        self._row_ids: dict[str, int] = {}
        self._restored: dict[str, bytes] = {}

    async def load(self) -> None:
        async for row_id, row in self._storage.load(Table.SESSION_STATE):
            key = row.values[0]
            self._row_ids[key] = row_id
            self._restored[key] = row.blobs[0]

    def take_restored(self) -> dict[str, bytes]:
        """Return the values found at start-up, once. They stay stored until replaced or deleted."""
        restored, self._restored = self._restored, {}
        return restored

    def save(self, key: str, encode: Callable[[], bytes], urgent: bool = False) -> int:
        """Store the result of `encode()` under *key*. Return the journal batch, or 0 without a store.

        A cluster waits for its next checkpoint unless the change is *urgent*.
        """
        if not self._storage.is_durable:
            return 0
        row_id = self._row_ids.get(key)
        if row_id is None:
            row_id = self._row_ids[key] = self._journal.new_id()
        self._journal.put(Table.SESSION_STATE, row_id, _to_row, (key, encode))
        return self._journal.open_batch

    def delete(self, key: str) -> None:
        row_id = self._row_ids.pop(key, None)
        if row_id is not None:
            self._journal.delete(Table.SESSION_STATE, row_id)


def _to_row(source: tuple[str, Callable[[], bytes]]) -> Row:
    key, encode = source
    return Row((key, STATE_ENCODING), (encode(),))
