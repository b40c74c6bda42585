"""What a new stream needs to know about the deleted streams of its topic: how recent their messages were.

An entry for each topic would grow without end. So topics share a fixed number of entries by their hash, and a
stream may take another's loss for its own. It never misses one.
"""

from __future__ import annotations

from zlib import crc32

from broker.store.notes import DELETED_STREAMS_PREFIX, NoteStore

ENTRIES = 1024


def entry_name(topic_name: str) -> str:
    return str(crc32(topic_name.encode()) % ENTRIES)


def decode_entry(value: bytes | None) -> int:
    """Return the timestamp of the newest deleted message in milliseconds, or 0."""
    return int(value) if value and value.isdigit() else 0


class DeletedStreams:
    """Keeps the entries as notes, which are committed together with the deletions."""

    def __init__(self, notes: NoteStore) -> None:
        self._notes = notes

    def lost_ms(self, topic_name: str) -> int:
        return decode_entry(self._notes.get(DELETED_STREAMS_PREFIX + entry_name(topic_name)))

    def add(self, topic_name: str, last_ms: int) -> None:
        if last_ms > self.lost_ms(topic_name):
            self._notes.put(DELETED_STREAMS_PREFIX + entry_name(topic_name), b"%d" % last_ms)
