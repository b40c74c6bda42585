"""The format of one message in NATS. `batch_format.py` combines these *entries* into records.

An entry is a header, the topic, the publisher's ClientID, the MQTT properties, the chosen members of shared
subscriptions and the payload.
"""

from __future__ import annotations

from collections.abc import Callable
from struct import Struct
from typing import NamedTuple

from broker.cluster.errors import ClusterError
from broker.packet.message import Message
from broker.packet.packets import NO_PROPERTIES
from broker.packet.properties import Place, PropertyBlocks, copied, property_block

# Total length; flags; lengths of the topic, ClientID, properties and members; expiry in Unix time, or 0.
HEADER = Struct(">IBHHIId")
HEADER_BYTES = HEADER.size
FLAGS_OFFSET = 4
QOS_MASK = 3
RETAIN = 4
DIRECT = 8  # the entry is for ordinary subscriptions too
KEEP = 16  # the entry replaces or deletes the retained message of its topic
WILL = 32  # see late_wills.py
UNAWAITED = 64  # see `Message.is_unawaited`
RESULT = 128  # an unawaited message that is not `Message.is_expendable`

# A position is a batch's sequence and an entry's index in one number.
INDEX_BITS = 16
LAST_INDEX = (1 << INDEX_BITS) - 1

Addressee = tuple[str, str, str]  # a `$share/` filter, and the ClientID and node of the chosen member


class Entry(NamedTuple):
    position: int
    message: Message
    is_direct: bool
    members: tuple[Addressee, ...]


class LogRecord(NamedTuple):
    """The `Message.record` of a message that is stored in the log."""

    position: int
    # A program may hand the message to a broker with a store, which then finds that it has no row yet.
    journal: None = None
    references: int = 0


def note_position(message: Message, position: int) -> None:
    """Let a QoS 2 message keep its position, by which all nodes recognize it."""
    if message.qos == 2:
        message.record = LogRecord(position)


def position_of(message: Message) -> int:
    """Return the position that was noted, or 0."""
    record = (message.original or message).record
    return record.position if isinstance(record, LogRecord) else 0


def end_of(sequence: int) -> int:
    """Return the position that covers all entries of a batch."""
    return sequence << INDEX_BITS | LAST_INDEX


def entry_end(data: bytes, start: int) -> int:
    """Return the offset after the entry that begins at *start*."""
    size = int.from_bytes(data[start : start + FLAGS_OFFSET])
    if size < HEADER_BYTES:
        raise ClusterError("a batch of messages in NATS is damaged")
    return start + size


def topic_of(data: bytes, start: int = 0) -> str:
    topic_start = start + HEADER_BYTES
    return data[topic_start : topic_start + HEADER.unpack_from(data, start)[2]].decode()


def members_of(data: bytes, start: int = 0) -> tuple[Addressee, ...]:
    _, _, topic_size, id_size, properties_size, names_size, _ = HEADER.unpack_from(data, start)
    if not names_size:
        return ()
    names_start = start + HEADER_BYTES + topic_size + id_size + properties_size
    names = iter(data[names_start : names_start + names_size].decode().split("\0"))
    return tuple(zip(names, names, names, strict=True))


def has_payload(entry: bytes) -> bool:
    size, _, *sizes, _ = HEADER.unpack_from(entry)
    return bool(size > HEADER_BYTES + sum(sizes))


def encode_properties(message: Message) -> bytes:
    if "message_expiry_interval" in message.properties:
        return property_block(message.properties, Place.PUBLISH)
    return message.wire


class Codec:
    """Converts messages to entries and back. Expiry times cross nodes on the wall clock."""

    def __init__(self, clock: Callable[[], float], wall: Callable[[], float]) -> None:
        self._clock = clock
        self._wall = wall
        self._blocks = PropertyBlocks(strict=False)

    def encode(self, message: Message, flags: int = 0, members: tuple[Addressee, ...] = ()) -> bytes:
        topic = message.topic_name.encode()
        client_id = message.client_id.encode()
        properties = encode_properties(message) if message.properties else b""
        names = "\0".join(map("\0".join, members)).encode() if members else b""
        expiry = 0.0 if message.expires_at is None else message.expires_at - self._clock() + self._wall()
        flags |= message.qos | RETAIN if message.retain else message.qos
        if message.is_unawaited:
            flags |= UNAWAITED if message.is_expendable else UNAWAITED | RESULT
        body = b"".join((topic, client_id, properties, names, message.payload))
        size = HEADER_BYTES + len(body)
        return (
            HEADER.pack(size, flags, len(topic), len(client_id), len(properties), len(names), expiry) + body
        )

    def decode_all(self, data: bytes) -> list[Message]:
        """Return the messages of concatenated entries."""
        messages = []
        start = 0
        while start < len(data):
            messages.append(self.decode(data, start)[0])
            start = entry_end(data, start)
        return messages

    def decode(self, data: bytes, start: int = 0) -> tuple[Message, bool, tuple[Addressee, ...]]:
        """Return the fields of the Entry that begins at *start*, except for its position."""
        size, flags, topic_size, id_size, properties_size, names_size, expiry = HEADER.unpack_from(
            data, start
        )
        id_start = start + HEADER_BYTES + topic_size
        id_end = id_start + id_size
        message = Message(
            data[start + HEADER_BYTES : id_start].decode(),
            data[id_end + properties_size + names_size : start + size],
            flags & QOS_MASK,
            flags & RETAIN != 0,
            NO_PROPERTIES,
            data[id_start:id_end].decode(),
        )
        if flags & UNAWAITED:
            message.is_unawaited = True
            message.is_expendable = not flags & RESULT
        if properties_size:
            message.block = self._blocks[data[id_end : id_end + properties_size]]
            message.properties = copied(message.block)
        if expiry:
            message.expires_at = expiry - self._wall() + self._clock()
        return message, flags & DIRECT != 0, members_of(data, start) if names_size else ()
