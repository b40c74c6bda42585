"""Split a server's bytes into packets, tolerating the faults that concern only one message.

`PacketReader` ends at the first violation, as a server must. A client that did so would get the same packet
again after each reconnection. mosquitto, for example, forwards a Response Topic with wildcards, and answers
an oversized message with 0x95, which is not a PUBACK code.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final, NamedTuple

from broker.errors import MalformedPacket, MqttError, PacketTooLarge
from broker.packet.codec import decode_body, read_publish
from broker.packet.dialect import dialect_of, read_packet_id
from broker.packet.enums import PacketType, Version
from broker.packet.packets import NO_PROPERTIES, Connack, Packet, Puback, Pubcomp, Publish, Pubrec, Pubrel
from broker.packet.properties import Place, read_properties
from broker.packet.reader import MAXIMUM_PACKET_SIZE
from broker.packet.wire import TopicNames, read_binary, read_varint

# By the packet's first byte.
ACK_TYPES: Final[dict[int, type[Puback] | type[Pubrec] | type[Pubrel] | type[Pubcomp]]] = {
    0x40: Puback,
    0x50: Pubrec,
    0x62: Pubrel,
    0x70: Pubcomp,
}
MAX_HEADER_BYTES: Final = 5
MAX_PUBLISH_HEAD_BYTES: Final = MAX_HEADER_BYTES + 2 + 65535 + 2  # up to the end of the Packet Identifier
MAX_CONTROL_BYTES: Final = 16 << 20  # any packet but PUBLISH, far above what a server needs


class InvalidPublish(NamedTuple):
    """A PUBLISH with an invalid topic, property or size, as *error* explains. It can only be acknowledged."""

    topic_name: str
    qos: int
    packet_id: int
    error: MqttError


def _invalid_publish(first: int, body: bytes, error: MqttError) -> InvalidPublish:
    qos = first >> 1 & 3
    if qos == 3:
        raise error
    topic, at = read_binary(body, 0)
    packet_id = read_packet_id(body, at)[0] if qos else 0
    return InvalidPublish(topic.decode(errors="replace"), qos, packet_id, error)


class Decoder:
    """Buffers an unfinished packet. With *strict*, control characters make a PUBLISH invalid.

    So does an unfinished one of more than *maximum_bytes*, of which only the head is kept. Any other
    packet that is too large raises PacketTooLarge as soon as its length is known.
    """

    def __init__(self, version: Version, strict: bool, maximum_bytes: int = MAXIMUM_PACKET_SIZE) -> None:
        self._maximum_bytes = maximum_bytes
        self._bytes_to_skip = 0
        self._publish_dialect = dialect_of(version, strict, False, TopicNames(strict))
        self._dialect = dialect_of(version, False, False, TopicNames(False))
        self._buffer = bytearray()
        self._needed = 0  # the size of the buffered packet, or 0 if unknown

    def feed(self, data: bytes, packets: list[Packet | InvalidPublish]) -> None:
        """Append the packets that *data* completes. Raise MqttError at one that cannot be understood."""
        if self._bytes_to_skip:
            data = self._skip(data, packets)
        if self._buffer:
            self._buffer += data
            if len(self._buffer) < self._needed:
                return
            data = bytes(self._buffer)
            self._buffer.clear()
        self._needed = 0
        at = 0
        size = len(data)
        while at + 1 < size:
            first = data[at]
            length = data[at + 1]
            start = at + 2
            if length > 0x7F:
                if size - at < MAX_HEADER_BYTES:  # the body is longer than that, so it is incomplete too
                    break
                length, start = read_varint(data, at + 1)
            end = start + length
            if end > size:
                self._needed = end - at
                if first & 0xF0 != 0x30:
                    self._check_control_size()
                elif self._needed > self._maximum_bytes:
                    self._bytes_to_skip = end - size
                break
            if first & 0xF0 == 0x30:
                packets.append(self._read_publish(first, data, start, end))
            elif length == 2 and first in ACK_TYPES:
                packets.append(ACK_TYPES[first](data[start] << 8 | data[start + 1]))
            else:
                packets.append(self._read_other(first, data[start:end]))
            at = end
        self._buffer += data[at:]

    def _skip(self, data: bytes, packets: list[Packet | InvalidPublish]) -> bytes:
        """Return the part of *data* that follows the oversized PUBLISH."""
        count = min(len(data), self._bytes_to_skip)
        self._bytes_to_skip -= count
        self._buffer += data[: min(count, max(0, MAX_PUBLISH_HEAD_BYTES - len(self._buffer)))]
        if not self._bytes_to_skip:
            head = bytes(self._buffer)
            self._buffer.clear()
            packets.append(_invalid_publish(head[0], head[read_varint(head, 1)[1] :], self._too_large()))
        return data[count:]

    def _check_control_size(self) -> None:
        if self._needed > self._maximum_bytes:
            raise self._too_large()
        if self._needed > MAX_CONTROL_BYTES:
            raise PacketTooLarge(
                f"a packet of {self._needed} bytes is too large: only a PUBLISH may have more than "
                f"{MAX_CONTROL_BYTES >> 20} MiB"
            )

    def _too_large(self) -> PacketTooLarge:
        return PacketTooLarge(f"a packet of {self._needed} bytes is too large (limits.maximum_packet_size)")

    def _read_publish(self, first: int, data: bytes, start: int, end: int) -> Publish | InvalidPublish:
        try:
            return read_publish(first, data, start, end, self._publish_dialect)
        except MqttError as error:
            return _invalid_publish(first, data[start:end], error)

    def _read_other(self, first: int, body: bytes) -> Packet:
        if first in ACK_TYPES:
            if len(body) < 3:
                raise MalformedPacket("an acknowledgement is truncated")
            properties = NO_PROPERTIES
            if len(body) > 4:
                with suppress(MqttError):
                    properties = read_properties(body, 3, len(body), Place(first >> 4), False)[0]
            return ACK_TYPES[first](body[0] << 8 | body[1], body[2], properties)
        if first >> 4 == PacketType.CONNACK and len(body) == 2 and body[1]:
            return Connack(False, body[1])  # a server that lacks the client's version answers in its own
        return decode_body(first >> 4, first & 0x0F, body, self._dialect)
