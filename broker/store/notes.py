"""Notes: small key-value records that hooks store with the broker's state."""

from __future__ import annotations

from dataclasses import dataclass

from broker.runtime.extension import replaceable
from broker.store.base import Row, Table
from broker.store.budget import ByteBudget
from broker.store.journal import Journal

# These notes have limits of their own, and take no room from messages.
DEVICES_PREFIX = "$devices/"
DELETED_STREAMS_PREFIX = "$deleted-streams/"
ONLINE_PREFIX = "$online/"
UNCOUNTED_PREFIXES = (DEVICES_PREFIX, DELETED_STREAMS_PREFIX, ONLINE_PREFIX)


@dataclass(slots=True)
class Note:
    """One key and its value. The journal encodes the latest value when it closes the batch."""

    key: str
    value: bytes
    row_id: int  # 0 without a durable store


def note_row(source: Note) -> Row:
    return Row((source.key,), (source.value,))


class NoteStore:
    """The notes of all hooks, in one table.

    Each change joins the journal's open batch, so it is committed atomically with the other changes from
    the same iteration of the event loop.
    """

    def __init__(self, budget: ByteBudget, journal: Journal, overhead: int = 0) -> None:
        self._budget = budget
        self._journal = journal
        self._overhead = overhead
        self._notes: dict[str, Note] = {}

    @property
    def durable(self) -> bool:
        """True if notes survive a restart."""
        return self._journal.has_store

    def restore(self, row_id: int, key: str, value: bytes) -> None:
        """Add a note that was read from the store. Raise ValueError if the key already exists."""
        if key in self._notes:
            raise ValueError(f"duplicate note {key!r:.100}")
        self._notes[key] = Note(key, value, row_id)
        self._budget.reserve(self._cost(key, value))

    def check(self) -> None:
        """Raise StoreUnavailable while the store cannot be written."""
        self._journal.check_writable()

    def get(self, key: str) -> bytes | None:
        note = self._notes.get(key)
        return None if note is None else note.value

    def items_with_prefix(self, prefix: str) -> list[tuple[str, bytes]]:
        """Return the matching keys and values in insertion order. This scans all notes."""
        return [(key, note.value) for key, note in self._notes.items() if key.startswith(prefix)]

    def put(self, key: str, value: bytes) -> None:
        """Add or replace a note."""
        journal = self._journal
        note = self._notes.get(key)
        is_new = note is None
        if note is None:
            row_id = journal.new_id() if journal.has_store else 0
            note = Note(key, value, row_id)
            self._notes[key] = note
            self._budget.reserve(self._cost(key, value))
        else:
            self._budget.reserve(self._cost(key, value) - self._cost(key, note.value))
            note.value = value
        if journal.has_store:
            journal.put(Table.NOTE, note.row_id, note_row, note, new=is_new)

    def delete(self, key: str) -> None:
        """Delete a note, if it exists."""
        note = self._notes.pop(key, None)
        if note is not None:
            self._budget.release(self._cost(key, note.value))
            if self._journal.has_store:
                self._journal.delete(Table.NOTE, note.row_id)

    def _cost(self, key: str, value: bytes) -> int:
        return 0 if key.startswith(UNCOUNTED_PREFIXES) else len(key) + len(value) + self._overhead


class ScopedNotes:
    """One owner's view of the NoteStore, with keys prefixed by its name. Implements `hook.base.Notes`."""

    def __init__(self, store: NoteStore, owner: str) -> None:
        """*owner* is a short name without a slash."""
        if not owner or "/" in owner:
            raise ValueError(f"the owner of notes must be a non-empty name without a slash, got {owner!r}")
        self._store = store
        self._prefix = owner + "/"

    @property
    @replaceable
    def durable(self) -> bool:
        """True if the notes survive a restart."""
        return self._store.durable

    def check(self) -> None:
        self._store.check()

    def get(self, key: str) -> bytes | None:
        return self._store.get(self._prefix + key)

    @replaceable
    def put(self, key: str, value: bytes) -> None:
        """Add or replace a note."""
        self._store.put(self._prefix + key, value)

    @replaceable
    def delete(self, key: str) -> None:
        """Delete a note, if it exists."""
        self._store.delete(self._prefix + key)

    def items(self) -> list[tuple[str, bytes]]:
        items = self._store.items_with_prefix(self._prefix)
        return [(key.removeprefix(self._prefix), value) for key, value in items]
