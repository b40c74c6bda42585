"""The built-in store for retained messages [MQTT5 3.3.1.3].

All retained messages are in memory, in an index that is searched by topic filter. Each is a `Message`, or a
`Plain` tuple with the encoded packet if that can represent it. With a durable store, each change also goes
to the journal, and is undone if the write fails.

Every `put` has a sequence number. It lets a search skip messages that are newer than the search, and
identifies expiry deadlines of messages that have since been replaced.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator

from broker.errors import QuotaExceeded
from broker.extension import replaceable
from broker.packet.message import Message, Plain, Retained, as_message, as_plain, plain_size, retained_size
from broker.store.base import Row, Table
from broker.store.budget import ByteBudget, Shortage
from broker.store.journal import Journal
from broker.store.rows import encoded_message_row, new_row
from broker.topic.index import TopicIndex

MESSAGE = Table.MESSAGE  # avoids a slow enum lookup on the hot path
RETAINED = Table.RETAINED


class RetainedRow:
    """A retained message on its way to the disk."""

    __slots__ = ("batch", "message", "previous", "store")

    def __init__(
        self, store: MemoryRetainedStore, message: Message, previous: Retained | None, batch: int
    ) -> None:
        self.store = store
        self.message = message
        self.previous = previous
        self.batch = batch

    def revoke(self) -> None:
        """Bring the previous message back, because the write failed."""
        self.store.revoke(self.message, self.previous)


def retained_row(source: RetainedRow | int) -> Row:
    """Encode a retained row. A message that cannot be revoked is given by its row ID."""
    return new_row(Row, ((source if isinstance(source, int) else source.message.record.id,), ()))


def _is_live(message: Message, now: float) -> bool:
    return message.expires_at is None or message.expires_at > now


class MemoryRetainedStore:
    """The latest retained message of each topic. Implements RetainedStore."""

    encodes_plain = True  # False in a subclass that keeps messages in a form of its own

    def __init__(
        self,
        maximum_messages: int,
        maximum_bytes: int,
        budget: ByteBudget,
        journal: Journal | None = None,
        overhead: int = 0,
        shortage: Shortage | None = None,
    ) -> None:
        self._journal = journal if journal is not None and journal.has_store else None
        self._row_ids: dict[str, int] = {}  # by topic name
        self._encoded_row_ids: dict[str, int] = {}  # the message rows of Plain tuples, by topic name
        self._unstored: dict[str, RetainedRow] = {}  # the latest uncommitted row of each topic
        self._deleted_row_id = 0  # of the latest deletion
        self._deletion_batch = 0
        self._maximum_messages = maximum_messages
        self._maximum_bytes = maximum_bytes
        self._budget = budget
        self._shortage = shortage or Shortage(budget)
        self._overhead = overhead  # bytes budgeted per message, in addition to its size
        self._index: TopicIndex[tuple[int, Retained]] = TopicIndex()  # of (sequence, message)
        self._deadlines: list[tuple[float, int, str]] = []  # a heap of (expires_at, sequence, topic name)
        self._sequence = 0
        self.size = 0  # total bytes, without overhead
        if self._journal is not None:
            self._journal.commit_observers.append(self._forget_committed)

    @replaceable
    def size_of(self, message: Retained) -> int:
        """Return the bytes that a stored message counts toward the limits."""
        return retained_size(message)

    def __len__(self) -> int:
        return len(self._index)

    # ---- reading

    def has_topic(self, topic_name: str) -> bool:
        return topic_name in self._index

    def topic_names(self) -> Iterator[str]:
        """Iterate over all topics, oldest first. The store must not change meanwhile."""
        return iter(self._index)

    def get(self, topic_name: str, now: float) -> Message | None:
        """Return the topic's message, unless it has expired."""
        retained = self.find_stored(topic_name)
        message = None if retained is None else as_message(retained)
        return message if message is not None and _is_live(message, now) else None

    @replaceable
    def find_stored(self, topic_name: str) -> Retained | None:
        """Return the topic's message, even if it has expired."""
        entry = self._index.get(topic_name)
        return None if entry is None else entry[1]

    def find_in_chunks(self, topic_filter: str, now: float) -> Iterator[list[Retained]]:
        """Iterate over unexpired matches. Later messages are skipped, since the subscriber gets them live."""
        return self.find_up_to(topic_filter, now, self._sequence) if self._index else iter(())

    @replaceable
    def find_up_to(self, topic_filter: str, now: float, last_sequence: int) -> Iterator[list[Retained]]:
        """Iterate over the unexpired matches that were stored up to *last_sequence*."""
        for chunk in self._index.slices(topic_filter):
            yield [
                message
                for sequence, message in chunk
                if sequence <= last_sequence and (isinstance(message, tuple) or _is_live(message, now))
            ]

    def is_current(self, message: Retained) -> bool:
        """Return True if a message found earlier has not been replaced or deleted."""
        if isinstance(message, Message):
            return self.find_stored(message.topic_name) is message
        packet, topic_name, _ = message
        current = self.find_stored(topic_name)
        # Compare the packets, because compiled code does not preserve the identity of tuples.
        return isinstance(current, tuple) and current[0] is packet

    # ---- limits

    def check_quota(self, message: Message) -> None:
        """Raise QuotaExceeded if `put` would exceed a limit."""
        growth = message.size
        is_within_limits = (
            len(self._index) < self._maximum_messages and self.size + growth <= self._maximum_bytes
        )
        if is_within_limits and self._shortage.is_ample(growth + self._overhead):
            return
        entry = self._index.get(message.topic_name)
        if entry is not None:
            growth -= self.size_of(entry[1])
        elif len(self._index) >= self._maximum_messages:
            raise _store_full_error("maximum_retained_messages", self._maximum_messages)
        if growth <= 0:
            return
        if self.size + growth > self._maximum_bytes:
            raise _store_full_error("maximum_retained_bytes", self._maximum_bytes)
        for on_disk in (False, True):
            if growth + (self._overhead if entry is None else 0) > self._shortage.live_room(on_disk):
                raise self._shortage.limit_error(on_disk)

    def free_slots(self, size: int) -> int:
        """Return how many messages that total *size* bytes `put_encoded` may store. If 0, use `put`."""
        shortage = self._shortage
        free_bytes = size * (self._overhead or 1)  # each message has at least one byte
        if not shortage.is_ample(size + free_bytes):
            free_bytes = min(shortage.live_room(on_disk=False), shortage.live_room(on_disk=True)) - size
        if self.size + size > self._maximum_bytes or free_bytes < 0:
            return 0
        return min(self._maximum_messages - len(self._index), free_bytes // (self._overhead or 1))

    # ---- storing

    def put(self, message: Message, *, owned: bool = False) -> None:
        """Store a message. Raise QuotaExceeded at a limit, unless it is *owned* (already acknowledged)."""
        if not owned:
            self.check_quota(message)
        plain = as_plain(message) if not message.qos and self.encodes_plain else None
        if plain is not None:
            self.put_encoded([plain])
            return
        journal = self._journal
        if journal is not None:
            journal.add_reference(message)
        stored = message.bare()
        replaced = self._add_to_index(stored)
        if journal is not None:
            self._write_row(journal, stored, replaced)

    def put_encoded(self, messages: list[Plain]) -> None:
        """Store encoded messages. The caller checks `free_slots` first."""
        journal = self._journal
        index = self._index
        sequence = self._sequence
        added = 0
        growth = 0
        for message in messages:
            packet, topic_name, _ = message
            sequence += 1
            replaced = index.set(topic_name, (sequence, message))
            growth += plain_size(packet)
            if replaced is None:
                added += 1
            else:
                growth -= retained_size(replaced[1])
            if journal is not None:
                self._write_encoded(journal, message, None if replaced is None else replaced[1])
        self._budget.reserve(growth + added * self._overhead)
        self._sequence = sequence
        self.size += growth

    def _write_encoded(self, journal: Journal, message: Plain, replaced: Retained | None) -> None:
        """Write a QoS 0 message. Nothing else refers to its row, so the topic's next one overwrites it."""
        topic_name = message[1]
        if isinstance(replaced, tuple):
            journal.put(MESSAGE, self._encoded_row_ids[topic_name], encoded_message_row, message)
            return
        message_id = self._encoded_row_ids[topic_name] = journal.new_id()
        journal.put(MESSAGE, message_id, encoded_message_row, message, new=True)
        self._put_row(journal, topic_name, message_id)
        if replaced is not None:
            journal.remove_reference(replaced)

    def _put_row(self, journal: Journal, topic_name: str, source: RetainedRow | int) -> None:
        row_id = self._row_ids.get(topic_name)
        is_new = row_id is None
        if row_id is None:
            row_id = self._row_ids[topic_name] = journal.new_id()
        journal.put(RETAINED, row_id, retained_row, source, new=is_new)

    def _release_message_row(self, journal: Journal, message: Retained) -> None:
        if isinstance(message, Message):
            journal.remove_reference(message)
        else:
            journal.delete(MESSAGE, self._encoded_row_ids.pop(message[1]))

    def restore(self, row_id: int, message: Message) -> None:
        """Add a message that was read from the durable store, without checking limits."""
        self._row_ids[message.topic_name] = row_id
        self._add_to_index(message.bare())

    def _add_to_index(self, message: Message) -> Retained | None:
        """Make *message* the current one of its topic, and return the one that it replaces."""
        self._sequence += 1
        entry = self._index.set(message.topic_name, (self._sequence, message))
        growth = message.size
        if entry is None:
            self._budget.used += self._overhead
        else:
            growth -= self.size_of(entry[1])
        self._budget.used += growth
        self.size += growth
        if message.expires_at is not None:
            self._schedule_expiry(message.expires_at, message.topic_name)
        return None if entry is None else entry[1]

    def _write_row(self, journal: Journal, message: Message, replaced: Retained | None) -> None:
        topic_name = message.topic_name
        previous = replaced
        # An encoded message is never refused, so what it has replaced does not come back.
        pending = None if isinstance(replaced, tuple) else self._unstored.get(topic_name)
        if pending is not None and pending.batch == journal.open_batch and pending.message.qos == 1:
            previous = pending.previous  # if this batch fails, both messages are refused
        row = self._unstored[topic_name] = RetainedRow(self, message, previous, journal.open_batch)
        self._put_row(journal, topic_name, row)
        if replaced is not None:
            self._release_message_row(journal, replaced)

    def _forget_committed(self) -> None:
        if self._unstored and self._journal is not None:
            committed = self._journal.committed_batch
            self._unstored = {name: row for name, row in self._unstored.items() if row.batch > committed}

    # ---- removing

    def delete(self, topic_name: str) -> None:
        """Delete the topic's retained message, if it has one."""
        journal = self._journal
        entry = self._index.pop(topic_name)
        if entry is None:
            if journal is not None and self._deletion_batch > journal.committed_batch:
                # The message may still be on disk. Repeating a deletion makes the caller wait for a commit.
                journal.delete(RETAINED, self._deleted_row_id)
            return
        _, message = entry
        if journal is not None:
            self._deleted_row_id = self._row_ids.pop(topic_name)
            journal.delete(RETAINED, self._deleted_row_id)
            self._deletion_batch = journal.pending_batch
            self._release_message_row(journal, message)
        size = self.size_of(message)
        self.size -= size
        self._budget.release(size + self._overhead)

    def revoke(self, message: Message, previous: Retained | None) -> None:
        """Undo the `put` that replaced *previous* with *message*."""
        current = self.find_stored(message.topic_name)
        if current is not None and as_message(current).record is message.record:
            if previous is None:
                self.delete(message.topic_name)
            else:
                self.put(as_message(previous), owned=True)
            return
        # A newer message has replaced it. If that one fails too, it must not bring this one back.
        pending = self._unstored.get(message.topic_name)
        replaced = None if pending is None else pending.previous
        if pending is not None and isinstance(replaced, Message) and replaced.record is message.record:
            pending.previous = previous

    def _schedule_expiry(self, expires_at: float, topic_name: str) -> None:
        heapq.heappush(self._deadlines, (expires_at, self._sequence, topic_name))
        if len(self._deadlines) > 2 * len(self._index) + 1000:
            # Messages replaced long before their deadline leave stale entries behind.
            self._deadlines = [
                (message.expires_at, sequence, name)
                for name, (sequence, message) in self._index.items()
                if isinstance(message, Message) and message.expires_at is not None
            ]
            heapq.heapify(self._deadlines)

    def clean_expired(self, now: float) -> int:
        """Delete the expired messages, without visiting the others. Return how many were deleted."""
        deleted = 0
        while self._deadlines and self._deadlines[0][0] <= now:
            _, sequence, topic_name = heapq.heappop(self._deadlines)
            entry = self._index.get(topic_name)
            if entry is not None and entry[0] == sequence:
                self.delete(topic_name)
                deleted += 1
        return deleted


def _store_full_error(setting: str, value: int) -> QuotaExceeded:
    return QuotaExceeded(f"the retained store is full (capacity.{setting} = {value})")
