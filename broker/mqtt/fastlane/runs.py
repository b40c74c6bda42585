"""Counts, renumbers and acknowledges encoded packets in bulk. This module does no I/O.

A *run* is a sequence of PUBLISH packets from one publisher that is handled as a unit. The fast lane uses
these names for the parts of a PUBLISH:

    | first byte | Remaining Length | length, Topic Name | Packet Identifier | length, properties | payload |
                                    |--- encoded topic --|     QoS 1 only    |-- property block --|
    |----------------------- head -----------------------|                   |------------ tail ------------|

Only MQTT 5 has a property block. An empty one is a single zero byte, so adding `is_v5` to an offset skips it.
The fast lane accepts a Remaining Length of one or two bytes, in its shortest encoding.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, lru_cache
from struct import Struct
from typing import Final

from broker.mqtt.gate import PUBACK
from broker.packet.enums import Version
from broker.packet.raw import (
    MAX_PACKET_ID,
    convert_publishes,
    packet_id_bytes,
    renumber,
    topic_size,
)
from broker.session.runs.memory import QueuedRun, SentRun

MQTT_5: Final = Version.MQTT_5  # looking up an enum member is slow on Python 3.11

# The first bytes of the packets that the fast lane handles.
PUBLISH_0: Final = 0x30
PUBLISH_RETAINED: Final = 0x31
PUBLISH_1: Final = 0x32
PINGREQ: Final = 0xC0
FIRST_BYTES: Final = (PUBLISH_0, PUBLISH_RETAINED, PUBLISH_1, PUBACK, PINGREQ)
TYPE_MASK: Final = 0xF0

ACK_BYTES: Final = 4  # an acknowledgement without a Reason Code
MAX_FAST_LANE_PACKET_BYTES: Final = 16 * 1024
MIN_VIEW_BYTES: Final = 16 * 1024  # below this, a copy is cheaper than a memoryview

# `count_uniform` checks a long read in growing probes, so that an early mismatch is cheap.
MAX_UNPACKED_PACKETS: Final = 64
FIRST_PROBE_PACKETS: Final = 16
SECOND_PROBE_PACKETS: Final = 256


def slice_or_view(data: bytes, start: int, end: int) -> bytes | memoryview:
    """Return `data[start:end]`. A view keeps all of *data* alive, so it is used only for most of it."""
    if 2 * (end - start) > len(data) and end - start > MIN_VIEW_BYTES:
        return memoryview(data)[start:end]
    return data[start:end]


@lru_cache(2048)
def _prefix_unpacker(prefix_size: int, packet_size: int, count: int) -> Callable[..., tuple[bytes, ...]]:
    """Return a function that extracts the prefixes of *count* packets of equal size."""
    return Struct(f"{prefix_size}s{packet_size - prefix_size}x" * count).unpack_from


def count_uniform(data: bytes, offset: int, packet_size: int, prefix: bytes) -> int:
    """Return a lower bound for the number of consecutive packets with this size and prefix."""
    available = (len(data) - offset) // packet_size
    count = available if available <= MAX_UNPACKED_PACKETS else FIRST_PROBE_PACKETS
    prefixes = _prefix_unpacker(len(prefix), packet_size, count)(data, offset)
    if prefixes.count(prefix) != count:
        count = 0
        while prefixes[count] == prefix:
            count += 1
        return count
    for probe in (SECOND_PROBE_PACKETS, available):
        if count == available:
            break
        probe = min(probe, available)
        end = offset + probe * packet_size
        for position, byte in enumerate(prefix, offset):  # compare one byte of all packets at a time
            if data[position:end:packet_size].count(byte) != probe:
                return count
        count = probe
    return count


@cache
def _encoded_packet_ids() -> list[bytes]:
    """Return every Packet Identifier as two bytes. The table is large, so it is built on first use."""
    return [packet_id.to_bytes(2, "big") for packet_id in range(MAX_PACKET_ID + 1)]


class MixedRun:
    """QoS 1 packets with any topics and sizes, split around their Packet Identifiers."""

    __slots__ = ("_heads", "_tails", "client_id", "count", "is_v5")

    def __init__(self, heads: list[bytes], tails: list[bytes], is_v5: bool, client_id: str) -> None:
        self._heads = heads
        self._tails = tails
        self.count = len(heads)
        self.is_v5 = is_v5
        self.client_id = client_id

    def payload_bytes(self) -> int:
        properties_bytes = self.count + sum([tail[0] for tail in self._tails]) if self.is_v5 else 0
        return sum(map(len, self._tails)) - properties_bytes

    def with_packet_ids(self, is_v5: bool, first_id: int, qos: int = 1) -> bytes:
        """Return the packets in the given format and QoS, numbered from *first_id*."""
        if self.count == 1:
            packets = b"".join((self._heads[0], first_id.to_bytes(2, "big"), self._tails[0]))
        else:
            parts = [b""] * (3 * self.count)
            parts[0::3] = self._heads
            parts[1::3] = _encoded_packet_ids()[first_id : first_id + self.count]
            parts[2::3] = self._tails
            packets = b"".join(parts)
        if is_v5 == self.is_v5 and qos == 1:
            return packets
        return convert_publishes(packets, self.is_v5, 1, is_v5, qos)

    def as_qos0(self, is_v5: bool) -> bytes:
        """Return the packets in the given format, downgraded to QoS 0."""
        return self.with_packet_ids(is_v5, 1, 0)

    def to_queued_run(self, overhead: int) -> QueuedRun:
        """Return the run for a session's queue, at *overhead* bytes a message. It must have no properties."""
        cost = self.count * (overhead - self.is_v5) + sum(map(len, self._tails))
        for head in self._heads:
            cost += topic_size(head[5:] if head[1] > 0x7F else head[4:])
        packets = self.with_packet_ids(self.is_v5, 1)
        return QueuedRun(packets, self.count, self.is_v5, self.client_id, cost, overhead)


class UniformRun:
    """QoS 1 packets that differ only in their Packet Identifiers and payload bytes."""

    __slots__ = ("_id_offset", "_packet_size", "_packets", "client_id", "count", "is_v5")

    def __init__(self, packets: bytes, packet_size: int, id_offset: int, is_v5: bool, client_id: str) -> None:
        self._packets = packets
        self._packet_size = packet_size
        self._id_offset = id_offset
        self.count = len(packets) // packet_size
        self.is_v5 = is_v5
        self.client_id = client_id

    def payload_bytes(self) -> int:
        return self.count * (self._packet_size - self._id_offset - 2 - self.is_v5)

    def with_packet_ids(self, is_v5: bool, first_id: int) -> bytes:
        """Return the packets in the given format, numbered from *first_id*."""
        if self.count == 1:
            head = self._packets[: self._id_offset]
            tail = self._packets[self._id_offset + 2 :]
            packets = b"".join((head, first_id.to_bytes(2, "big"), tail))
        else:
            packets = renumber(self._packets, self._packet_size, self._id_offset, first_id)
        return packets if is_v5 == self.is_v5 else convert_publishes(packets, self.is_v5, 1, is_v5, 1)

    def as_qos0(self, is_v5: bool) -> bytes:
        """Return the packets in the given format, downgraded to QoS 0."""
        return convert_publishes(self._packets, self.is_v5, 1, is_v5, 0)

    def to_queued_run(self, overhead: int) -> QueuedRun:
        """Return the run for a session's queue, at *overhead* bytes a message. It must have no properties."""
        packets = self._packets
        name_start = 5 if packets[1] > 0x7F else 4
        payload_size = self._packet_size - self._id_offset - 2 - self.is_v5
        cost = self.count * (topic_size(packets[name_start : self._id_offset]) + payload_size + overhead)
        return QueuedRun(
            packets,
            self.count,
            self.is_v5,
            self.client_id,
            cost,
            overhead,
            self._packet_size,
            self._id_offset,
        )

    def encode_pubacks(self) -> bytes:
        """Return a PUBACK for each packet, or b"" if one has the invalid Packet Identifier 0."""
        high_bytes = self._packets[self._id_offset :: self._packet_size]
        low_bytes = self._packets[self._id_offset + 1 :: self._packet_size]
        if 0 in low_bytes and (0, 0) in zip(high_bytes, low_bytes, strict=True):
            return b""
        return _encode_pubacks(high_bytes, low_bytes)


def _encode_pubacks(high_bytes: bytes, low_bytes: bytes) -> bytes:
    acks = bytearray(bytes((PUBACK, 2, 0, 0)) * len(high_bytes))
    acks[2::ACK_BYTES] = high_bytes
    acks[3::ACK_BYTES] = low_bytes
    return bytes(acks)


@cache
def puback_table() -> bytes:
    """Return the PUBACK packets for all Packet Identifiers, starting with 0."""
    high_bytes, low_bytes = packet_id_bytes()
    return _encode_pubacks(high_bytes, low_bytes)


def count_matching_acks(data: bytes, offset: int, expected: bytes) -> int:
    """Return how many of the *expected* acknowledgements appear at *offset*, in order."""
    received = data[offset : offset + len(expected)]
    if expected.startswith(received):
        return len(received) // ACK_BYTES
    position = 0
    while received[position : position + ACK_BYTES] == expected[position : position + ACK_BYTES]:
        position += ACK_BYTES
    return position // ACK_BYTES


def count_acknowledged(data: bytes, offset: int, run: SentRun) -> int:
    """Return how many leading messages of *run* the packets at *offset* acknowledge, in order."""
    limit = (len(data) - offset) // ACK_BYTES
    if run.count < limit:
        limit = run.count
    if not limit or data[offset] != PUBACK:
        return 0
    first_id = run.first_packet_id
    if limit == 1:  # the usual case, which does not need the table to be built
        packet_id = data[offset + 2] << 8 | data[offset + 3]
        return 1 if packet_id == first_id and data[offset + 1] == 2 else 0
    expected = puback_table()[ACK_BYTES * first_id : ACK_BYTES * (first_id + limit)]
    return count_matching_acks(data, offset, expected)
