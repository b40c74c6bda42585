"""Lets the fast lane forward MQTT 5 packets that have properties or a Topic Alias.

Publishers tend to repeat the same properties, so each distinct property block is decoded only once.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from broker.config import Config
from broker.errors import MqttError
from broker.mqtt.fastlane.runs import MAX_FAST_LANE_PACKET_BYTES, PUBLISH_0, PUBLISH_1
from broker.packet.message import ENCODED_TOPICS
from broker.packet.properties import PUBLISH, publish_block, read_block
from broker.packet.wire import TopicNames, varint_bytes

MAX_CACHED_PROPERTY_BLOCKS: Final = 4096


class PropertyBlockCache(dict[bytes, bytes]):
    """Maps a received property block to the block to forward, or to b"" if the packet needs the handlers.

    The forwarded block has the Message Expiry Interval last, as in the packets that the handlers send.
    """

    def __init__(self, config: Config, names: TopicNames) -> None:
        super().__init__()
        self._aliased_blocks: dict[bytes, tuple[int, bytes]] = {}
        self._strict = names.strict
        self._max_user_properties = config.limits.maximum_user_properties
        self._validates_payload = config.protocol.validate_payload_format

    def __missing__(self, received: bytes) -> bytes:
        if len(self) >= MAX_CACHED_PROPERTY_BLOCKS:
            self.clear()
            self._aliased_blocks.clear()
        forwarded = self._convert(received)
        self[received] = forwarded
        return forwarded

    def split_alias(self, received: bytes) -> tuple[int, bytes]:
        """Return the Topic Alias and the block to forward. The alias is 0 if the fast lane cannot use one."""
        if self[received]:  # the lookup also fills `_aliased_blocks`
            return 0, b""
        return self._aliased_blocks.get(received, (0, b""))

    def _convert(self, received: bytes) -> bytes:
        if received[0] > 0x7F:  # the callers assume a Property Length of one byte
            return b""
        try:
            properties = read_block(received[1:], PUBLISH, self._strict)
        except MqttError:
            return b""
        expiry = properties.get("message_expiry_interval")
        if expiry == 0 or "subscription_identifier" in properties:
            return b""
        if len(properties.get("user_property", ())) > self._max_user_properties:
            return b""
        if self._validates_payload and properties.get("payload_format_indicator") == 1:
            return b""
        if expiry is None and "topic_alias" not in properties:
            return received
        block = publish_block(properties, received[1:])
        forwarded = block.head if block.expiry is None else block.head + block.expiry.to_bytes(4, "big")
        if block.topic_alias:
            self._aliased_blocks[received] = (block.topic_alias, forwarded)
            return b""
        return forwarded


def expand_topic_aliases(
    data: bytes, topic_names: Mapping[int, str], split_alias: Callable[[bytes], tuple[int, bytes]]
) -> tuple[bytes, int]:
    """Rewrite the leading QoS 0 and 1 packets that use a known Topic Alias instead of a Topic Name.

    Return the rewritten packets and the number of bytes of *data* that they replace.
    """
    parts: list[bytes] = []
    replacements: dict[bytes, tuple[bytes, bytes]] = {}  # the encoded topic and new block, by received block
    size = len(data)
    bytes_left = 2 * size + MAX_FAST_LANE_PACKET_BYTES  # a long Topic Name could inflate the read enormously
    offset = 0
    while offset + 5 < size and bytes_left > 0:
        first_byte = data[offset]
        if first_byte != PUBLISH_0 and first_byte != PUBLISH_1:
            break
        length = data[offset + 1]
        topic_start = offset + 2
        if length > 0x7F:
            if not 0 < data[offset + 2] < 0x80:
                break
            length = length & 0x7F | data[offset + 2] << 7
            topic_start = offset + 3
        end = topic_start + length
        block_start = topic_start + (2 if first_byte == PUBLISH_0 else 4)
        if end > size or block_start >= end or data[topic_start] or data[topic_start + 1]:
            break
        payload_start = block_start + 1 + data[block_start]
        if payload_start > end:
            break

        received_block = data[block_start:payload_start]
        replacement = replacements.get(received_block)
        if replacement is None:
            alias, block = split_alias(received_block)
            topic_name = topic_names.get(alias)
            if topic_name is None:
                break
            replacement = (ENCODED_TOPICS[topic_name], block)
            replacements[received_block] = replacement
        topic, block = replacement

        length += len(topic) - 2 + len(block) - len(received_block)
        if length > MAX_FAST_LANE_PACKET_BYTES:
            break
        if first_byte == PUBLISH_0:
            parts += (b"\x30", varint_bytes(length), topic, block, data[payload_start:end])
        else:
            packet_id = data[topic_start + 2 : block_start]
            parts += (b"\x32", varint_bytes(length), topic, packet_id, block, data[payload_start:end])
        bytes_left -= length
        offset = end
    return b"".join(parts), offset
