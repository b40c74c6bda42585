"""The format of messages in NATS.

A batch is a version byte followed by entries. An entry is a header, the topic, the publisher's ClientID, the
MQTT properties, the chosen members of shared subscriptions and the payload.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from struct import Struct
from typing import Any, NamedTuple

from broker.cluster.errors import ClusterError
from broker.packet.message import Message
from broker.packet.packets import NO_PROPERTIES
from broker.packet.properties import Place, PropertyBlocks, copied, property_block
from broker.topic.tree import SubscriptionTree

BATCH_VERSION = b"\x01"
# Total length; flags; lengths of the topic, ClientID, properties and members; expiry in Unix time, or 0.
HEADER = Struct(">IBHHIId")
HEADER_BYTES = HEADER.size
QOS_MASK = 3
RETAIN = 4
DIRECT = 8  # the entry is for ordinary subscriptions too

# A position is a batch's sequence and an entry's index in one number.
INDEX_BITS = 16
LAST_INDEX = (1 << INDEX_BITS) - 1

Addressee = tuple[str, str, str]  # a `$share/` filter, and the ClientID and node of the chosen member


class Entry(NamedTuple):
    position: int
    message: Message
    is_direct: bool
    members: tuple[Addressee, ...]


def end_of(sequence: int) -> int:
    """Return the position that covers all entries of a batch."""
    return sequence << INDEX_BITS | LAST_INDEX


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
        body = b"".join((topic, client_id, properties, names, message.payload))
        size = HEADER_BYTES + len(body)
        return (
            HEADER.pack(size, flags, len(topic), len(client_id), len(properties), len(names), expiry) + body
        )

    def decode_all(self, data: bytes) -> list[Message]:
        """Return the messages of concatenated entries."""
        return [message for _, message, _, _ in self.decode_batch(BATCH_VERSION + data)]

    def decode_batch(
        self, data: bytes, sequence: int = 0, tree: SubscriptionTree[Any] | None = None
    ) -> Iterator[tuple[int, Message, bool, tuple[Addressee, ...]]]:
        """Yield the fields of each Entry, except those with no members and no match in *tree*."""
        if not data.startswith(BATCH_VERSION):
            raise ClusterError("a batch of messages in NATS has an unknown format; upgrade this node")
        position = (sequence << INDEX_BITS) - 1
        end = len(BATCH_VERSION)
        total = len(data)
        unpack = HEADER.unpack_from
        while end < total:
            size, flags, topic_size, id_size, properties_size, names_size, expiry = unpack(data, end)
            if size < HEADER_BYTES:
                raise ClusterError("a batch of messages in NATS is damaged")
            position += 1
            id_start = end + HEADER_BYTES + topic_size
            topic_name = data[end + HEADER_BYTES : id_start].decode()
            end += size
            if tree is not None and not names_size:
                route = tree.routes.get(topic_name) or tree.match(topic_name)
                if not route.direct:
                    continue
            id_end = id_start + id_size
            payload_start = id_end + properties_size + names_size
            message = Message(
                topic_name,
                data[payload_start:end],
                flags & QOS_MASK,
                flags & RETAIN != 0,
                NO_PROPERTIES,
                data[id_start:id_end].decode(),
            )
            if properties_size:
                message.block = self._blocks[data[id_end : id_end + properties_size]]
                message.properties = copied(message.block)
            if expiry:
                message.expires_at = expiry - self._wall() + self._clock()
            members: tuple[Addressee, ...] = ()
            if names_size:
                names = data[payload_start - names_size : payload_start].decode().split("\0")
                members = tuple(zip(names[::3], names[1::3], names[2::3], strict=True))
            yield position, message, flags & DIRECT != 0, members
