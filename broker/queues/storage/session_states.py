"""Durable state of the sessions that read logs, such as the offsets they have in flight."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field

from broker.queues.storage.storage import LogStorage
from broker.store.base import Row, Table

STATE_ENCODING = 1
PART_ENCODING = 2
PART_SEPARATOR = "\0"  # neither a ClientID nor a Topic Filter can contain it


@dataclass(slots=True)
class RestoredState:
    """What was stored under one key."""

    value: bytes = b""
    parts: dict[str, bytes] = field(default_factory=dict)


class SessionStates(ABC):
    """Stores one opaque value for each key, for the next start.

    Unlike a note, a value is encoded only when it is written, so it can be saved on every delivery. A key
    can also have named parts, which are written separately.
    """

    has_parts = True  # if False, `save_part` does nothing and the value must contain everything

    @abstractmethod
    def take_restored(self) -> dict[str, RestoredState]:
        """Return the states found at start-up, once. They stay stored until replaced or deleted."""

    @abstractmethod
    def save(self, key: str, encode: Callable[[], bytes], urgent: bool = False) -> None:
        """Store the result of `encode()` under *key*.

        A cluster waits for its next checkpoint unless the change is *urgent*.
        """

    @abstractmethod
    def save_part(self, key: str, part: str, encode: Callable[[], bytes] | None) -> None:
        """Like `save` for one part. None deletes it."""

    @abstractmethod
    def delete(self, key: str) -> None:
        """Delete the value and all parts."""


class JournalSessionStates(SessionStates):
    """Writes each change with the journal's open batch. Does nothing without a store."""

    def __init__(self, storage: LogStorage) -> None:
        self._storage = storage
        self._journal = storage.journal
        self._row_ids: dict[str, dict[str, int]] = {}  # by key and part; the value is the part ""
        self._restored: dict[str, RestoredState] = {}

    async def load(self) -> None:
        async for row_id, row in self._storage.load(Table.SESSION_STATE):
            key, _, part = row.values[0].partition(PART_SEPARATOR)
            self._row_ids.setdefault(key, {})[part] = row_id
            state = self._restored.setdefault(key, RestoredState())
            if part:
                state.parts[part] = row.blobs[0]
            else:
                state.value = row.blobs[0]

    def take_restored(self) -> dict[str, RestoredState]:
        restored, self._restored = self._restored, {}
        return restored

    def save(self, key: str, encode: Callable[[], bytes], urgent: bool = False) -> None:
        self.save_part(key, "", encode)

    def save_part(self, key: str, part: str, encode: Callable[[], bytes] | None) -> None:
        if encode is None:
            row_id = self._row_ids.get(key, {}).pop(part, None)
            if row_id is not None:
                self._journal.delete(Table.SESSION_STATE, row_id)
        elif self._storage.is_durable:
            row_ids = self._row_ids.setdefault(key, {})
            if part not in row_ids:
                row_ids[part] = self._journal.new_id()
            self._journal.put(Table.SESSION_STATE, row_ids[part], _to_row, (key, part, encode))

    def delete(self, key: str) -> None:
        for row_id in self._row_ids.pop(key, {}).values():
            self._journal.delete(Table.SESSION_STATE, row_id)


def _to_row(source: tuple[str, str, Callable[[], bytes]]) -> Row:
    key, part, encode = source
    values = (key + PART_SEPARATOR + part, PART_ENCODING) if part else (key, STATE_ENCODING)
    return Row(values, (encode(),))
