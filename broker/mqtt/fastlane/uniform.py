"""The way of most reads of many connections: a packet alone, or packets that are all alike."""

from __future__ import annotations

from typing import Final

from broker.mqtt.client import Client
from broker.mqtt.fastlane.qos1 import Qos1Path
from broker.mqtt.fastlane.route_cache import RouteCache
from broker.mqtt.fastlane.runs import UniformRun, count_uniform, slice_or_view
from broker.mqtt.output import NO_BACKPRESSURE
from broker.mqtt.state import MqttState
from broker.packet.enums import Version
from broker.packet.raw import convert_publishes

MQTT_5: Final = Version.MQTT_5
PUBACK: Final = 0x40  # first byte


class UniformPath:
    """One for all clients, as the FastLane, which can do all of this as well.

    A read of ten packets costs 3.5 us there and 1.5 here (QoS 0), 11 and 6 (QoS 1; CPython 3.11, 2 cores).
    """

    __slots__ = ("_context", "_journal", "_permissions", "_qos1", "_route_cache", "_stats", "_tree")

    def __init__(self, core: MqttState, route_cache: RouteCache, qos1: Qos1Path) -> None:
        self._route_cache = route_cache
        self._qos1 = qos1
        self._journal = core.journal
        self._tree = core.tree
        self._context = core.sessions.context
        self._stats = core.stats
        self._permissions = core.access.permissions

    def consume(self, client: Client, data: bytes) -> int:
        """Where the packets end that were served: the first, and those like it if no other kind follows it.

        *data* begins with PUBLISH of QoS 0 or 1. Those that need a look at more than their header are left.
        """
        size, is_v5, route_cache = len(data), client.version is MQTT_5, self._route_cache
        if (
            size < 6
            or self._tree.generation != route_cache.tree_generation
            or self._context.connection_generation != route_cache.connection_generation
        ):
            return 0
        length, start = data[1], 2
        if length > 0x7F:
            if not 0 < data[2] < 0x80:
                return 0
            length, start = length & 0x7F | data[2] << 7, 3
        end, first = start + length, data[0]
        topic_end = start + 2 + (data[start] << 8 | data[start + 1])
        block_at = topic_end + (first & 2)
        if end > size or block_at + is_v5 > end or (is_v5 and data[block_at]):
            return 0
        if end + 1 < size and (data[end] != first or data[end + 1] != data[1]):
            return 0
        permissions = self._permissions
        if permissions is not None and data[start:topic_end] not in permissions.allowed_topics(client.info):
            return 0
        if first & 2:
            return self._take_1(client, data, end, topic_end, is_v5)
        return self._take_0(data, end, topic_end, is_v5)

    def _take_0(self, data: bytes, end: int, topic_end: int, is_v5: bool) -> int:
        """QoS 0: the bytes as they came are handed on. The first packet ends at *end*."""
        recipients = self._route_cache.qos_0[is_v5].get(data[data[1] >> 7 | 2 : topic_end])
        if recipients is None:
            return 0
        members = recipients.members
        for member in members:
            queued = member.session.optional.queued_qos_0
            if queued or (member.output.backpressure is not NO_BACKPRESSURE and not member.ready):
                return 0
        count = 1
        packets: bytes | memoryview = data
        if end < len(data):
            count = count_uniform(data, 0, end, data[: topic_end + is_v5])
            end *= count
            if end < len(data):
                packets = slice_or_view(data, 0, end)
        other = (
            convert_publishes(bytes(packets), is_v5, 0, not is_v5, 0)
            if recipients.append_other_version
            else b""
        )
        for member in members:
            member.output.put(packets if member.is_v5 == is_v5 else other, count)
        stats = self._stats
        stats.publish_received += count
        stats.messages_received += count
        stats.publish_sent += count * recipients.size
        return end

    def _take_1(self, client: Client, data: bytes, end: int, topic_end: int, is_v5: bool) -> int:
        """QoS 1: numbered, sent and acknowledged. The first packet ends at *end*."""
        session = client.session
        if session is None or session.inflight.has_held or self._journal.failure:
            return 0
        recipients = self._route_cache.qos_1[is_v5].get(data[data[1] >> 7 | 2 : topic_end])
        if recipients is None or not self._qos1.has_room(recipients, len(data)):
            return 0
        count = 1 if end == len(data) else count_uniform(data, 0, end, data[:topic_end])
        count = count if count < recipients.free_slots else recipients.free_slots
        stop = end * count
        if is_v5 and data[topic_end + 2 : stop : end].count(0) != count:
            return 0
        run = UniformRun(data if stop == len(data) else data[:stop], end, topic_end, is_v5, client.client_id)
        answer = run.encode_acks(PUBACK)
        if not answer:
            return 0
        self._qos1.send_pubacks(client, answer, self._qos1.forward(recipients, run))
        return stop
