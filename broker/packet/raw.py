"""Measure, renumber and convert encoded PUBLISH packets without decoding them.

A PUBLISH is laid out as follows. The packet ID is absent at QoS 0, and the properties in MQTT 3.

    first byte | remaining length | topic length (2) | topic name | packet ID (2) | properties | payload

Except for `packet_bounds`, these functions expect complete, valid packets with bodies below 16 KiB.
"""

from __future__ import annotations

from functools import cache
from typing import Final

from broker.packet.properties import text_size
from broker.packet.wire import varint_bytes

MAX_PACKET_ID: Final = 65535


@cache
def packet_id_bytes() -> tuple[bytes, bytes]:
    """Return tables of the high and the low byte of every packet ID."""
    high = b"".join(bytes([value]) * 256 for value in range(256))
    return high, bytes(range(256)) * 256


def packet_bounds(data: bytes, offset: int) -> tuple[int, int]:
    """Return the start and end of the body of the packet at *offset*. The end may lie beyond *data*.

    Return (0, 0) if the Remaining Length is incomplete, longer than two bytes or not minimally encoded.
    """
    available = len(data) - offset
    if available < 2:
        return 0, 0
    length = data[offset + 1]
    start = offset + 2
    if length > 0x7F:
        if available < 3 or not 0 < data[start] < 0x80:
            return 0, 0
        length = length & 0x7F | data[start] << 7
        start += 1
    return start, start + length


def topic_size(name: bytes) -> int:
    """Return the `text_size` of a topic name that is encoded in UTF-8."""
    return len(name) if name.isascii() else text_size(name.decode())


def measure_publish(packets: bytes, offset: int, is_v5: bool) -> tuple[int, int]:
    """Return the end offset and the `Message.size` of a QoS 1 or 2 PUBLISH without properties."""
    start, end = packet_bounds(packets, offset)
    topic_end = start + 2 + (packets[start] << 8 | packets[start + 1])
    payload_start = topic_end + (3 if is_v5 else 2)
    return end, topic_size(packets[start + 2 : topic_end]) + end - payload_start


def convert_publishes(packets: bytes, is_v5: bool, qos: int, to_v5: bool, to_qos: int) -> bytes:
    """Convert packets to another protocol version or a lower QoS. MQTT 3 gets no properties.

    The packets must have neither DUP nor RETAIN set, and less than 128 bytes of properties.
    """
    converted = bytearray()
    first_byte = bytes((0x30 | to_qos << 1,))
    end = 0
    while end < len(packets):
        start, end = packet_bounds(packets, end)
        topic_end = start + 2 + (packets[start] << 8 | packets[start + 1])
        properties_start = topic_end + (2 if qos else 0)
        payload_start = properties_start + 1 + packets[properties_start] if is_v5 else properties_start
        head = packets[start : properties_start if to_qos else topic_end]
        properties = (packets[properties_start:payload_start] or b"\0") if to_v5 else b""
        converted += first_byte + varint_bytes(len(head) + len(properties) + end - payload_start)
        converted += head + properties + packets[payload_start:end]
    return bytes(converted)


def renumber(packets: bytes, packet_size: int, packet_id_offset: int, first_packet_id: int) -> bytes:
    """Give consecutive packet IDs to packets that all have the same size and packet ID offset."""
    high, low = packet_id_bytes()
    end_packet_id = first_packet_id + len(packets) // packet_size
    renumbered = bytearray(packets)
    renumbered[packet_id_offset::packet_size] = high[first_packet_id:end_packet_id]
    renumbered[packet_id_offset + 1 :: packet_size] = low[first_packet_id:end_packet_id]
    return bytes(renumbered)


def renumber_each(packets: bytes, first_packet_id: int) -> bytes:
    """Give consecutive packet IDs to packets of varying sizes."""
    renumbered = bytearray(packets)
    packet_id = first_packet_id
    end = 0
    while end < len(packets):
        start, end = packet_bounds(packets, end)
        topic_end = start + 2 + (packets[start] << 8 | packets[start + 1])
        renumbered[topic_end] = packet_id >> 8
        renumbered[topic_end + 1] = packet_id & 0xFF
        packet_id += 1
    return bytes(renumbered)
