"""The retained store of a node. Most messages are replaced unread, so it decodes them on demand."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, ClassVar, Final

from broker.cluster.entries import HEADER, HEADER_BYTES, KEEP, Codec
from broker.packet.message import Message, Retained, as_message
from broker.store.retained import MemoryRetainedStore, Stored

BATCH_BITS: Final = 24  # the higher bits of a message's sequence name its batch in the log


class Undecoded:
    """An entry with a payload, and without properties, members or an expiry."""

    __slots__ = ("entry", "size")

    def __init__(self, entry: bytes, size: int) -> None:
        self.entry = entry
        self.size = size  # as `Message.size`


class EntryStore(MemoryRetainedStore):
    """Also takes and returns entries of the log. An empty entry stands for the absence of a message."""

    encodes_plain: ClassVar[bool] = False

    def __init__(self, *arguments: Any, codec: Codec) -> None:
        super().__init__(*arguments)
        self._codec = codec
        self._first_sequence = 0  # the store's own sequence at log sequence 0

    def begin_log(self) -> None:
        """Count the following messages as those of a snapshot, whose place in the log is unknown."""
        self._first_sequence = self._sequence

    def advance_log(self, log_sequence: int) -> None:
        """Count the following messages as those of this batch, or of a later one."""
        self._sequence = max(self._sequence, self._first_sequence + (log_sequence << BATCH_BITS))

    def log_sequence(self, topic_name: str) -> int:
        """Return the earliest batch that can hold the topic's message, or 0 if that is unknown."""
        found = self._index.get(topic_name)
        return 0 if found is None else max(0, found[0] - self._first_sequence) >> BATCH_BITS

    def size_of(self, message: Stored) -> int:
        size: int = message.size  # of a Message or an Undecoded
        return size

    def put_entries(self, entries: Iterable[tuple[str, bytes]], now: float) -> None:
        """Store or delete the message of each topic, even beyond the quota."""
        index = self._index
        added = 0
        growth = 0
        for topic_name, entry in entries:
            if not entry:
                self.delete(topic_name)
                continue
            size, _, _, id_size, properties_size, names_size, expiry = header = HEADER.unpack_from(entry)
            size -= HEADER_BYTES + id_size
            if properties_size or names_size or expiry or size == header[2] or not topic_name.isascii():
                self._put_decoded(self._codec.decode(entry)[0], now)
                continue
            self._sequence += 1
            replaced = index.set(topic_name, (self._sequence, Undecoded(entry, size)))
            if replaced is None:
                added += 1
                growth += size
            else:
                growth += size - self.size_of(replaced[1])
        self.size += growth
        self._budget.used += growth + added * self._overhead

    def _put_decoded(self, message: Message, now: float) -> None:
        if message.payload and (message.expires_at is None or message.expires_at > now):
            self.put(message, owned=True)
        else:
            self.delete(message.topic_name)

    def get_entry(self, topic_name: str) -> bytes:
        found = self._index.get(topic_name)
        retained = None if found is None else found[1]
        if isinstance(retained, Undecoded):
            return retained.entry
        return b"" if retained is None else self._codec.encode(as_message(retained), KEEP)

    def find_stored(self, topic_name: str) -> Retained | None:
        found = self._index.get(topic_name)
        return None if found is None else self._decoded(*found)

    def _decoded(self, sequence: int, retained: Retained | Undecoded) -> Message:
        """Return the message, and keep it in this form, because `is_current` compares identities."""
        if not isinstance(retained, Undecoded):
            return as_message(retained)
        message = self._codec.decode(retained.entry)[0]
        self._index.set(message.topic_name, (sequence, message))
        return message

    def select(self, entries: list[tuple[int, Stored]], now: float, last_sequence: int) -> list[Retained]:
        messages = [self._decoded(*found) for found in entries if found[0] <= last_sequence]
        return [each for each in messages if each.expires_at is None or each.expires_at > now]
