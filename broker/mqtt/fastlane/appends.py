"""Passes consecutive QoS 1 packets for a sink, such as a queue or a bridge, to it in a single call."""

from __future__ import annotations

from typing import Final

from broker.core.bypass import Bypass
from broker.core.sink import TopicSink
from broker.mqtt.client import Client
from broker.mqtt.fastlane.qos1 import PUBACK_HEADER
from broker.mqtt.fastlane.route_cache import MAX_CACHED_TOPIC_BYTES, MAX_CACHED_TOPICS, RouteCache
from broker.mqtt.fastlane.runs import MAX_FAST_LANE_PACKET_BYTES, PUBLISH_1
from broker.mqtt.gate import PUBACK
from broker.mqtt.state import MqttState
from broker.packet.enums import Version
from broker.packet.message import Message
from broker.packet.packets import NO_PROPERTIES
from broker.packet.raw import packet_bounds

DOLLAR: Final = 0x24
MAX_RUN_MESSAGES: Final = 1000  # bounds the time of one call


class AppendPath:
    """Handles packets without properties, unless a hook has to see each message."""

    def __init__(self, core: MqttState, route_cache: RouteCache) -> None:
        self._bypass = Bypass(core)
        self._stats = core.stats
        self._route_cache = route_cache
        self._sinks = core.sinks
        # By encoded topic: its name, and the sink that takes it in a mixed run. Dropped with the routes.
        self._targets: dict[bytes, tuple[str, TopicSink | None]] = {}
        self._clear_count = 0
        self._access = core.access
        hooks = core.hooks
        exports = hooks.on_taken.is_handled or hooks.on_taken_run.is_handled
        self.enabled = not (hooks.inspects_publish or exports)

    def consume(self, client: Client, data: bytes, offset: int) -> int:
        """Handle the whole run that starts at *offset*, or none of it."""
        session = client.session
        if session is None or offset + 6 > len(data) or data[offset] != PUBLISH_1:
            return offset
        start = offset + (2 if data[offset + 1] < 0x80 else 3)
        is_reserved = data[start + 2] == DOLLAR
        if not (is_reserved or self._sinks.takes_mixed_runs) or client.needs_own_encoding:
            return offset
        if session.inflight.held:
            return offset
        if not is_reserved:
            return self._consume_mixed(client, data, offset, session.client_id)
        topic = data[start : start + 2 + (data[start] << 8 | data[start + 1])]
        permissions = self._access.permissions
        if permissions is not None and topic not in permissions.allowed_topics(client.info):
            return offset  # the handler asks `may_publish`, which caches a permission
        topic_name = self._route_cache.decode_topic(topic)
        sink = self._bypass.run_sink(topic_name) if topic_name else None
        if sink is None:
            return offset
        is_v5 = client.version is Version.MQTT_5
        packet_ids, payloads, end = _split_run(data, offset, topic, is_v5)
        client_id = session.client_id
        messages = [Message(topic_name, payload, 1, False, NO_PROPERTIES, client_id) for payload in payloads]
        written = sink.write_run(client, messages) if messages else None
        if written is None:
            return offset

        batch, blocks = written
        if is_v5 and client.options.request_problem_information:
            acks = [
                b"%c%c%b\0%c%b" % (PUBACK, len(block) + 4, packet_id, len(block), block)
                for packet_id, block in zip(packet_ids, blocks, strict=True)
            ]
        else:
            acks = [b"%c\2%b" % (PUBACK, packet_id) for packet_id in packet_ids]
        self._stats.messages_received += len(acks)
        self._stats.publish_received += len(acks)
        if self._stats.counts_payloads:
            self._stats.payload_received += sum(map(len, payloads))
        client.output.put_after_commit(batch, b"".join(acks), messages, len(acks))
        return end

    def _consume_mixed(self, client: Client, data: bytes, offset: int, client_id: str) -> int:
        """Handle the packets on any ordinary topics that have one sink and no subscribers."""
        targets = self._targets
        if self._clear_count != self._route_cache.clear_count or len(targets) >= MAX_CACHED_TOPICS:
            self._clear_count = self._route_cache.clear_count
            targets.clear()
        permissions = self._access.permissions
        allowed_topics = None if permissions is None else permissions.allowed_topics(client.info)
        is_v5 = client.version is Version.MQTT_5
        run_sink: TopicSink | None = None
        packet_ids: list[bytes] = []
        messages: list[Message] = []
        position = offset
        while position + 6 < len(data) and data[position] == PUBLISH_1 and len(messages) < MAX_RUN_MESSAGES:
            start, end = packet_bounds(data, position)
            topic_end = start + 2 + (data[start] << 8 | data[start + 1])
            payload_start = topic_end + 2 + is_v5
            if not payload_start <= end <= len(data) or end - position > MAX_FAST_LANE_PACKET_BYTES:
                break
            topic = data[start:topic_end]
            packet_id = data[topic_end : topic_end + 2]
            if packet_id == b"\0\0" or (is_v5 and data[topic_end + 2]):
                break
            if allowed_topics is not None and topic not in allowed_topics:
                break
            topic_name, sink = targets.get(topic) or self._find_target(topic)
            if sink is None or (messages and sink is not run_sink):
                break
            run_sink = sink
            packet_ids.append(packet_id)
            messages.append(Message(topic_name, data[payload_start:end], 1, False, NO_PROPERTIES, client_id))
            position = end
        written = None if run_sink is None else run_sink.write_run(client, messages)
        if written is None:
            return offset
        self._stats.messages_received += len(messages)
        self._stats.publish_received += len(messages)
        if self._stats.counts_payloads:
            self._stats.payload_received += sum([len(each.payload) for each in messages])
        pubacks = PUBACK_HEADER + PUBACK_HEADER.join(packet_ids)
        client.output.put_after_commit(written[0], pubacks, messages, len(messages))
        return position

    def _find_target(self, topic: bytes) -> tuple[str, TopicSink | None]:
        topic_name = self._route_cache.decode_topic(topic)
        sink = self._bypass.run_sink(topic_name) if topic_name and topic_name[0] != "$" else None
        target = (topic_name, sink if sink is not None and sink.takes_mixed_runs else None)
        if len(topic) <= MAX_CACHED_TOPIC_BYTES:
            self._targets[topic] = target
        return target


def _split_run(data: bytes, offset: int, topic: bytes, is_v5: bool) -> tuple[list[bytes], list[bytes], int]:
    """Return the Packet Identifiers and payloads of the valid packets on *topic*, and where they end."""
    packet_ids: list[bytes] = []
    payloads: list[bytes] = []
    size = len(data)
    while offset + 3 < size and data[offset] == PUBLISH_1 and len(payloads) < MAX_RUN_MESSAGES:
        length = data[offset + 1]
        start = offset + 2
        if length >= 0x80:
            if not 0 < data[start] < 0x80:
                break
            length = length & 0x7F | data[start] << 7
            start += 1
        end = start + length
        if end - offset > MAX_FAST_LANE_PACKET_BYTES:
            break
        id_end = start + len(topic) + 2
        payload_start = id_end + 1 if is_v5 else id_end
        if not payload_start <= end <= size or not data.startswith(topic, start):
            break
        packet_id = data[id_end - 2 : id_end]
        if packet_id == b"\0\0" or (is_v5 and data[id_end]):
            break
        packet_ids.append(packet_id)
        payloads.append(data[payload_start:end])
        offset = end
    return packet_ids, payloads, offset
