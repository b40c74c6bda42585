"""Decoding options for one peer, and helpers shared by all packet types."""

from __future__ import annotations

from collections.abc import Container
from typing import Final

from broker.errors import MalformedPacket, ProtocolError
from broker.packet.enums import PacketType, Version
from broker.packet.packets import NO_PROPERTIES, Properties
from broker.packet.properties import Place, PropertyBlocks, read_properties, write_properties
from broker.packet.wire import TopicNames, read_uint16, varint_bytes, write_uint16

MQTT_3_1: Final = Version.MQTT_3_1
MQTT_5: Final = Version.MQTT_5
_BLOCKS: Final = {strict: PropertyBlocks(strict) for strict in (True, False)}


class Dialect:
    """A peer's protocol version and validation rules. Instances are shared and must not be modified.

    *strict* rejects disallowed code points. MQTT 3.1 has no such rule, so `strings` is False for it. Topic
    Names reach other clients, so *names* validates them in the same way for every version.
    """

    __slots__ = ("blocks", "five", "from_client", "names", "strict", "strings", "version")

    def __init__(self, version: Version, strict: bool, from_client: bool, names: TopicNames) -> None:
        self.version = version
        self.five = version == MQTT_5
        self.strict = strict
        self.strings = strict and version != MQTT_3_1
        self.from_client = from_client
        self.names = names
        self.blocks = _BLOCKS[self.strings]


def dialect_of(version: Version, strict: bool, from_client: bool, names: TopicNames) -> Dialect:
    """Return the Dialect for these options, cached in *names*."""
    key = version, strict, from_client
    found: Dialect | None = names.dialects.get(key)
    if found is None:
        found = names.dialects[key] = Dialect(version, strict, from_client, names)
    return found


def read_packet_id(body: bytes, at: int) -> tuple[int, int]:
    packet_id, at = read_uint16(body, at)
    if packet_id == 0:
        raise ProtocolError("packet identifier must not be 0")
    return packet_id, at


def read_block(body: bytes, at: int, place: Place, dialect: Dialect) -> tuple[Properties, int]:
    """Return the properties and the next offset. MQTT 3 has no properties."""
    if not dialect.five:
        return NO_PROPERTIES, at
    return read_properties(body, at, len(body), place, dialect.strings)


def check_header_flags(packet_type: int, flags: int, wanted: int, version: Version) -> None:
    """Validate the fixed flags in a packet's first byte [MQTT5 2.1.3]. MQTT 3.1 disregards them."""
    if flags != wanted and version != MQTT_3_1:
        raise MalformedPacket(f"invalid flags {flags:04b} on {PacketType(packet_type).name}")


def check_end(body: bytes, at: int) -> None:
    if at != len(body):
        raise MalformedPacket(f"{len(body) - at} unexpected bytes at the end of the packet")


def check_authentication(properties: Properties) -> None:
    if "authentication_data" in properties and "authentication_method" not in properties:
        raise ProtocolError("authentication data without a method")


def known(code: int, codes: Container[int]) -> int:
    """Return a received Reason Code. Raise ProtocolError if it is not in *codes*."""
    if code not in codes:
        raise ProtocolError(f"reason code 0x{code:02X} is not valid for this packet type")
    return code


def write_packet_id(out: bytearray, packet_id: int) -> None:
    if packet_id == 0:
        raise ValueError("packet identifier must not be 0")
    write_uint16(out, packet_id)


def write_block(out: bytearray, properties: Properties, place: Place, version: Version) -> None:
    """Append the properties, or nothing for MQTT 3."""
    if version == MQTT_5:
        write_properties(out, properties, place)


def sendable(code: int, codes: Container[int]) -> int:
    """Return an outgoing Reason Code. Raise ValueError if it is not in *codes*."""
    if code not in codes:
        raise ValueError(f"reason code 0x{code:02X} is not valid for this packet type")
    return int(code)


def sendable_qos(qos: int) -> int:
    if qos not in (0, 1, 2):
        raise ValueError(f"QoS must be 0, 1 or 2, got {qos}")
    return int(qos)


def sendable_topic(topic_name: str) -> str:
    if "+" in topic_name or "#" in topic_name:
        raise ValueError("topic name must not contain the wildcards + or #")
    return topic_name


def whole(first: int, body: bytes | bytearray) -> bytes:
    """Build a packet from its first byte and body. Raise ValueError above 268,435,455 bytes of body."""
    return b"".join((first.to_bytes(1, "big"), varint_bytes(len(body)), body))
