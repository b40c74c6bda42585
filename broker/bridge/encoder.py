"""Turn the records of a backlog into PUBLISH packets that one remote broker allows."""

from __future__ import annotations

from math import ceil
from typing import Final

from broker.bridge.context import LOOP_DIGEST_BYTES, RETAIN, BridgeContext
from broker.config import Limits
from broker.config.bridge import LOOP_PROPERTY
from broker.errors import MqttError, PacketTooLarge
from broker.outgoing.mqtt import ServerLimits
from broker.packet.message import Message
from broker.packet.properties import Place, property_block, read_block
from broker.packet.wire import VARINT_MAX, decode_text, string_bytes, varint_bytes
from broker.queues.storage import Record
from broker.runtime.bounded import BoundedCache

MAX_CACHED_TOPICS: Final = 10_000
MAX_CACHED_TOPIC_LENGTH: Final = 300
# The properties of a message that has only the loop mark, without the digest.
_MARK: Final = (LOOP_PROPERTY, "00" * LOOP_DIGEST_BYTES)
_ONLY_MARK: Final = property_block({"user_property": [_MARK]}, Place.PUBLISH)
MARK_PREFIX: Final = varint_bytes(len(_ONLY_MARK)) + _ONLY_MARK[: -2 * LOOP_DIGEST_BYTES]


class Obsolete(MqttError):
    """A message is to be dropped. The text is the reason for `on_dropped`."""


class Encoder:
    def __init__(self, context: BridgeContext, limits: ServerLimits) -> None:
        settings = context.settings
        self._context = context
        self.may_retain = settings.retain and limits.retain_available
        self._maximum_age = settings.maximum_age
        self._maximum_packet_size = min(settings.maximum_packet_size, limits.maximum_packet_size)
        # The loop mark can take a message over the limit, at which another pybroker disconnects.
        own_limit = context.core.config.limits.maximum_user_properties
        self._maximum_user_properties = max(own_limit, Limits().maximum_user_properties)
        self._topics = BoundedCache[str, bytes](MAX_CACHED_TOPICS, MAX_CACHED_TOPIC_LENGTH)

    def check_age(self, record: Record, now: float) -> None:
        """Raise Obsolete if the message has waited too long."""
        expires_at = record.message.expires_at
        if expires_at is not None and expires_at <= now:
            raise Obsolete("expired")
        store_time = self._context.core.store_time
        if self._maximum_age and store_time.now() - record.timestamp_ms / 1000 > self._maximum_age:
            raise Obsolete("expired")

    def encode(self, message: Message, qos: int, packet_id: int, is_duplicate: bool, now: float) -> bytes:
        """Return the packet. Raise Obsolete, or another MqttError if the remote broker would disconnect."""
        context = self._context
        topic = self._topics.get(message.topic_name) or self._encode_topic(message.topic_name)
        payload = message.payload
        if not context.is_v5:
            block = b""
        elif message.properties or message.expires_at is not None:
            block = self._encode_properties(message, now)
        elif context.marks_messages:
            block = MARK_PREFIX + context.loop_digest(payload).encode()
        else:
            block = b"\0"
        identifier = packet_id.to_bytes(2) if qos else b""
        size = len(topic) + len(identifier) + len(block) + len(payload)
        length = varint_bytes(size) if size <= VARINT_MAX else b""
        if not length or 1 + len(length) + size > self._maximum_packet_size:
            raise PacketTooLarge(f"packets over {self._maximum_packet_size} bytes are too large")
        first_byte = 0x30 | is_duplicate << 3 | qos << 1 | (message.client_id == RETAIN and self.may_retain)
        return b"%c%b%b%b%b%b" % (first_byte, length, topic, identifier, block, payload)

    def _encode_topic(self, topic_name: str) -> bytes:
        decode_text(topic_name.encode(), self._context.is_strict)  # only MQTT clients' text has been checked
        return self._topics.store(topic_name, string_bytes(topic_name))

    def _encode_properties(self, message: Message, now: float) -> bytes:
        properties = self._context.mark(message)
        if properties is None:
            raise Obsolete("bridge_loop")
        if message.expires_at is not None:
            left = max(1, ceil(message.expires_at - now))
            seconds = min(left, properties.get("message_expiry_interval", left))
            properties = {**properties, "message_expiry_interval": seconds}
        if len(properties.get("user_property", ())) > self._maximum_user_properties:
            raise PacketTooLarge("too many User Properties (limits.maximum_user_properties)")
        block = property_block(properties, Place.PUBLISH)
        read_block(block, Place.PUBLISH, self._context.is_strict)
        return varint_bytes(len(block)) + block
