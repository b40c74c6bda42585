"""A shortcut for a read that has one plain PUBLISH, or starts with many of the same topic and size.

With only one topic there is nothing to collect, and one parsed header describes every packet. A packet that
is alone in its read is either forwarded here or left to the handlers, which are nearly as fast for it.
"""

from __future__ import annotations

from typing import Final

from broker.core.state import Core
from broker.mqtt.client import Client
from broker.mqtt.fastlane.current_read import CurrentRead
from broker.mqtt.fastlane.qos1 import PUBACK_HEADER, Qos1Path
from broker.mqtt.fastlane.recipients import AckedRecipients, Qos0Recipients
from broker.mqtt.fastlane.route_cache import RouteCache
from broker.mqtt.fastlane.runs import MQTT_5, PUBLISH_0, UniformRun, count_uniform, slice_or_view
from broker.mqtt.output import NO_BACKPRESSURE
from broker.packet.raw import convert_publishes

NEEDS_HANDLERS: Final = -1  # the first packet needs the handlers, so no other path may try it


class UniformPath:
    """Forwards QoS 0 and 1 packets with identical headers. Shared by all clients."""

    def __init__(
        self,
        core: Core,
        route_cache: RouteCache,
        read: CurrentRead,
        qos1: Qos1Path,
    ) -> None:
        self._session_context = core.sessions.context
        self._stats = core.stats
        self._access = core.access
        self._route_cache = route_cache
        self._read = read
        self.qos1 = qos1

    def consume(self, client: Client, data: bytes) -> int:
        """Return the number of bytes handled, or NEEDS_HANDLERS. *data* starts with a QoS 0 or 1 PUBLISH."""
        size = len(data)
        if size < 6:
            return 0
        length = data[1]
        topic_start = 2
        if length > 0x7F:
            if not 0 < data[2] < 0x80:
                return 0
            length = length & 0x7F | data[2] << 7
            topic_start = 3
        packet_size = topic_start + length
        if packet_size + 1 < size and (data[packet_size] != data[0] or data[packet_size + 1] != data[1]):
            return 0  # the second packet differs

        is_v5 = client.version is MQTT_5
        is_qos0 = data[0] == PUBLISH_0
        topic_end = topic_start + 2 + (data[topic_start] << 8 | data[topic_start + 1])
        tail_start = topic_end if is_qos0 else topic_end + 2
        if packet_size > size or tail_start + is_v5 > packet_size:
            return 0
        if is_v5 and data[tail_start]:
            return 0 if packet_size < size else NEEDS_HANDLERS  # it has properties
        self._route_cache.clear_if_stale()
        topic = data[topic_start:topic_end]
        permissions = self._access.permissions
        if (
            permissions is not None
            and topic not in permissions.allowed_topics(client.info)
            and not self._read.authorize(client, topic)
        ):
            return NEEDS_HANDLERS
        if is_qos0:
            handled = self._forward_qos0(data, topic, topic_end, packet_size, is_v5)
        else:
            handled = self._forward_qos1(client, data, topic, topic_end, packet_size, is_v5)
        return handled if handled or packet_size < size else NEEDS_HANDLERS

    def _forward_qos0(self, data: bytes, topic: bytes, topic_end: int, packet_size: int, is_v5: bool) -> int:
        table = self._route_cache.qos_0[is_v5]
        recipients = table.get(topic)
        if recipients is None and packet_size == len(data) and topic not in table:
            recipients = self._route_cache.load_qos0(topic, is_v5)
        if not isinstance(recipients, Qos0Recipients):
            return 0
        for member in recipients.members:
            if member.session.backlog is not None and member.session.queued_qos_0:
                return 0
            if member.output.backpressure is not NO_BACKPRESSURE and not member.ready:
                return 0
        count = 1
        packets: bytes | memoryview = data
        if packet_size < len(data):
            count = count_uniform(data, 0, packet_size, data[: topic_end + is_v5])
            if count * packet_size < len(data):
                packets = slice_or_view(data, 0, count * packet_size)
        converted = b""
        if recipients.append_other_version:
            converted = convert_publishes(bytes(packets), is_v5, 0, not is_v5, 0)
        for member in recipients.members:
            member.output.put(packets if member.is_v5 == is_v5 else converted, count)
            member.output.publish_sent += count
        stats = self._stats
        stats.publish_received += count
        stats.messages_received += count
        stats.publish_sent += count * recipients.size
        if stats.counts_payloads:
            stats.count_payloads(count * (packet_size - topic_end - is_v5), recipients.size)
        return count * packet_size

    def _forward_qos1(
        self, client: Client, data: bytes, topic: bytes, topic_end: int, packet_size: int, is_v5: bool
    ) -> int:
        table = self._route_cache.qos_1[is_v5]
        recipients = table.get(topic)
        if packet_size < len(data):
            if not isinstance(recipients, AckedRecipients):
                return 0
            return self._forward_qos1_run(client, data, recipients, topic_end, packet_size, is_v5)
        if recipients is None and topic not in table:
            recipients = self._route_cache.load_acked(topic, is_v5)
        packet_id = data[topic_end : topic_end + 2]
        if not isinstance(recipients, AckedRecipients) or packet_id == b"\0\0":
            return 0
        if not (
            self.qos1.accepts_from(client)
            and recipients.update_free_slots(packet_size, self._session_context)
        ):
            return 0
        run = UniformRun(data, packet_size, topic_end, is_v5, client.client_id)
        self.qos1.send_pubacks(client, PUBACK_HEADER + packet_id, self.qos1.forward(recipients, run))
        return packet_size

    def _forward_qos1_run(
        self,
        client: Client,
        data: bytes,
        recipients: AckedRecipients,
        topic_end: int,
        packet_size: int,
        is_v5: bool,
    ) -> int:
        if not self.qos1.accepts_from(client):
            return 0
        if not recipients.update_free_slots(len(data), self._session_context):
            return 0
        count = min(count_uniform(data, 0, packet_size, data[:topic_end]), recipients.free_slots)
        data = data[: count * packet_size]
        if is_v5 and data[topic_end + 2 :: packet_size].count(0) != count:
            return 0  # a later packet has properties
        run = UniformRun(data, packet_size, topic_end, is_v5, client.client_id)
        pubacks = run.encode_pubacks()
        if not pubacks:
            return 0
        stored_run = self.qos1.forward(recipients, run)
        self.qos1.send_pubacks(client, pubacks, stored_run)
        return len(data)
