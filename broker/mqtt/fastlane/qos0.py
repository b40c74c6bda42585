"""Forwards QoS 0 PUBLISH packets as slices of the bytes that were read.

Consecutive packets with the same topic form one slice. In one *pass* over the packets each recipient
collects its slices in order, and `flush` then joins them into one entry of its output queue.
"""

from __future__ import annotations

from broker.core.state import Core
from broker.mqtt.client import Client
from broker.mqtt.fastlane.current_read import CurrentRead
from broker.mqtt.fastlane.properties import PropertyBlockCache
from broker.mqtt.fastlane.recipients import Qos0Recipients, Recipient
from broker.mqtt.fastlane.route_cache import RouteCache
from broker.mqtt.fastlane.runs import MIN_VIEW_BYTES, MQTT_5, PUBLISH_0, slice_or_view
from broker.packet.raw import convert_publishes


class Qos0Path:
    """Forwards QoS 0 packets. Shared by all clients."""

    def __init__(
        self, core: Core, route_cache: RouteCache, read: CurrentRead, blocks: PropertyBlockCache
    ) -> None:
        self._stats = core.stats
        self._route_cache = route_cache
        self._read = read
        self._blocks = blocks
        self._pass_number = 1
        self._used: list[Qos0Recipients] = []  # in this pass

    def consume(self, client: Client, data: bytes, offset: int) -> int:
        """Forward the QoS 0 packets from *offset* on, and return the offset after them."""
        is_v5 = client.version is MQTT_5
        read = self._read
        allowed_topics = read.allowed_topics
        if allowed_topics is None:
            routes = self._route_cache.qos_0[is_v5]
        else:
            routes = self._route_cache.permitted_qos0(allowed_topics)
        size = len(data)
        pass_number = self._pass_number
        collecting: list[Recipient] = []
        recipients: Qos0Recipients | None = None
        previous_topic = b""
        slice_start = offset
        received = counted = 0
        counts_payloads = self._stats.counts_payloads
        while offset + 4 < size and data[offset] == PUBLISH_0:
            length = data[offset + 1]
            topic_start = offset + 2
            if length > 0x7F:
                if not 0 < data[offset + 2] < 0x80:
                    break
                length = length & 0x7F | data[offset + 2] << 7
                topic_start = offset + 3
            end = topic_start + length
            topic_end = topic_start + 2 + (data[topic_start] << 8 | data[topic_start + 1])
            if end > size or topic_end + is_v5 > end:
                break

            rewritten_packet = None
            if is_v5 and data[topic_end]:
                payload_start = topic_end + 1 + data[topic_end]
                if payload_start > end:
                    break
                received_block = data[topic_end:payload_start]
                block = self._blocks[received_block]
                if not block:
                    break
                if block != received_block:
                    rewritten_packet = data[offset:topic_end] + block + data[payload_start:end]

            topic = data[topic_start:topic_end]
            if topic != previous_topic:
                entry = routes.get(topic)
                if entry is None:
                    if allowed_topics is None:
                        entry = self._route_cache.find_qos0(topic, is_v5)
                    elif topic in allowed_topics:
                        entry = self._route_cache.find_permitted_qos0(topic, is_v5, allowed_topics)
                    else:
                        read.unchecked_topic = topic
                if entry is None or read.work_left <= 0:
                    break
                if isinstance(entry, Qos0Recipients):
                    found = entry
                    previous_topic = topic
                    if found.checked_in_pass != pass_number and not self.start_collecting(found, collecting):
                        break
                else:
                    found, next_place = entry.turns[entry.group.next_place]
                    previous_topic = b""  # the next packet goes to another member
                    if found.checked_in_pass != pass_number and not self.start_collecting(found, collecting):
                        break
                    entry.group.next_place = next_place
                if recipients is not None:
                    recipients.collected += received - counted
                    counted = received
                    if slice_start < offset:
                        collect_slice(recipients, data, slice_start, offset, is_v5)
                recipients = found
                slice_start = offset
                read.work_left -= found.size

            if rewritten_packet is not None and recipients is not None:
                packets = data[slice_start:offset] + rewritten_packet
                collect_slice(recipients, packets, 0, len(packets), is_v5)
                slice_start = end
            if counts_payloads and recipients is not None:
                payload_size = end - topic_end - (1 + data[topic_end] if is_v5 else 0)
                self._stats.count_payloads(payload_size, recipients.size)
            received += 1
            offset = end
        if recipients is not None:
            recipients.collected += received - counted
            if slice_start < offset:
                collect_slice(recipients, data, slice_start, offset, is_v5)
        self.flush(collecting, received)
        return offset

    def start_collecting(self, recipients: Qos0Recipients, collecting: list[Recipient]) -> bool:
        """Add the members of *recipients* to *collecting*. Return False if one of them is not ready."""
        if recipients.checked_in_pass != self._pass_number:
            for member in recipients.members:
                if not member.is_collecting:
                    if not member.ready:
                        return False
                    member.is_collecting = True
                    collecting.append(member)
            recipients.checked_in_pass = self._pass_number
            self._used.append(recipients)
        return True

    def flush(self, collecting: list[Recipient], received: int) -> None:
        """End a pass: queue the collected packets, and count the messages *received* and sent."""
        self._pass_number += 1
        for member in collecting:
            member.flush()
        sent = 0
        for recipients in self._used:
            sent += recipients.collected * recipients.size
            for member in recipients.members:
                member.output.publish_sent += recipients.collected
            recipients.collected = 0
        self._used.clear()
        stats = self._stats
        stats.publish_received += received
        stats.messages_received += received
        stats.publish_sent += sent
        stats.messages_sent += sent


def collect_slice(recipients: Qos0Recipients, data: bytes, start: int, end: int, is_v5: bool) -> None:
    """Give the packets in `data[start:end]` to each recipient, converted to its protocol version."""
    packets = slice_or_view(data, start, end) if end - start > MIN_VIEW_BYTES else data[start:end]
    for append in recipients.append_same_version:
        append(packets)
    if recipients.append_other_version:
        converted = convert_publishes(bytes(packets), is_v5, 0, not is_v5, 0)
        for append in recipients.append_other_version:
            append(converted)
