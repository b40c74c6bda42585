"""Stores and forwards retained QoS 0 messages that have a payload, an ASCII topic and no properties.

The retained store keeps such a message as an encoded packet, ready to be sent to later subscribers.
"""

from __future__ import annotations

from typing import Final

from broker.core.state import Core
from broker.mqtt.client import Client
from broker.mqtt.fastlane.current_read import CurrentRead
from broker.mqtt.fastlane.qos0 import Qos0Path, collect_slice
from broker.mqtt.fastlane.recipients import Qos0Recipients, Recipient
from broker.mqtt.fastlane.route_cache import MAX_CACHED_TOPIC_BYTES, RouteCache
from broker.mqtt.fastlane.runs import MQTT_5, PUBLISH_RETAINED
from broker.packet.message import Plain, encode_retained_packet
from broker.packet.raw import packet_bounds

WORK_PER_RETAINED_MESSAGE: Final = 10


class RetainedPath:
    """Handles QoS 0 packets with the RETAIN flag. Shared by all clients."""

    def __init__(self, core: Core, route_cache: RouteCache, read: CurrentRead, qos0: Qos0Path) -> None:
        limits = core.config.limits
        self._core = core
        self._route_cache = route_cache
        self._read = read
        self._qos0 = qos0
        self._max_topic_bytes = min(MAX_CACHED_TOPIC_BYTES, limits.maximum_topic_bytes)
        self._max_slashes = limits.maximum_topic_levels - 1
        self.enabled = limits.retain_available and not core.hooks.replaces_retained_store

    def consume(self, client: Client, data: bytes, offset: int) -> int:
        """Store and forward the retained packets from *offset* on, and return the offset after them."""
        is_v5 = client.version is MQTT_5
        client_id = client.client_id
        read = self._read
        allowed_topics = read.allowed_topics
        routes = self._route_cache.retained[is_v5]
        will = None if client.session is None else client.session.will
        will_topic = "" if will is None else will.message.topic_name
        size = len(data)
        free_slots = self._core.retained.free_slots(size - offset)
        collecting: list[Recipient] = []
        to_store: list[Plain] = []
        while offset + 4 < size and data[offset] == PUBLISH_RETAINED:
            if len(to_store) >= free_slots or read.work_left <= 0:
                break
            topic_start, end = packet_bounds(data, offset)
            topic_end = topic_start + 2 + (data[topic_start] << 8 | data[topic_start + 1])
            payload_start = topic_end + is_v5
            # An empty payload deletes the retained message, which is left to the handler.
            if end > size or payload_start >= end or (is_v5 and data[topic_end]):
                break
            topic = data[topic_start:topic_end]
            if allowed_topics is not None and topic not in allowed_topics:
                read.unchecked_topic = topic
                break
            topic_name = self._decode_simple_topic(topic[2:])
            if not topic_name or topic_name == will_topic:  # the will may still be queued for a subscriber
                break
            recipients = routes.get(topic) or self._route_cache.find_retained(topic, topic_name, is_v5)
            if not isinstance(recipients, Qos0Recipients):
                break
            if recipients.size:
                if not self._qos0.start_collecting(recipients, collecting):
                    break
                without_retain = b"\x30" + data[offset + 1 : end]  # [MQTT-3.3.1-12]
                collect_slice(recipients, without_retain, 0, end - offset, is_v5)
                recipients.collected += 1
            packet = encode_retained_packet(topic, data[payload_start:end]) if is_v5 else data[offset:end]
            if self._core.stats.counts_payloads:
                self._core.stats.count_payloads(end - payload_start, recipients.size)
            to_store.append((packet, topic_name, client_id))
            read.work_left -= WORK_PER_RETAINED_MESSAGE + recipients.size
            offset = end
        self._core.retained.put_encoded(to_store)
        self._qos0.flush(collecting, len(to_store))
        return offset

    def _decode_simple_topic(self, raw_name: bytes) -> str:
        """Return the Topic Name if it is clearly valid and within the limits, otherwise "".

        This avoids the cache of decoded names, which many distinct retained topics would keep evicting.
        """
        if not raw_name.isascii() or not 0 < len(raw_name) <= self._max_topic_bytes:
            return ""
        name = raw_name.decode()
        if not name.isprintable() or "+" in name or "#" in name or name[0] == "$":
            return ""
        if len(name) > self._max_slashes and name.count("/") > self._max_slashes:
            return ""
        return name
