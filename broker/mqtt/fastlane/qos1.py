"""Forwards and acknowledges QoS 1 PUBLISH packets in runs.

Packets are collected for each list of recipients. Every recipient then gets the whole run with consecutive
Packet Identifiers of its own, or queues it if it is offline or has a backlog. If a durable session receives
the run, the publisher's PUBACKs wait for the journal. They also wait for the message log's sync.
"""

from __future__ import annotations

import asyncio
from typing import Final

from broker.core.state import Core
from broker.mqtt.client import Client
from broker.mqtt.fastlane.current_read import CurrentRead
from broker.mqtt.fastlane.properties import PropertyBlockCache
from broker.mqtt.fastlane.recipients import AckedRecipients, Rotation
from broker.mqtt.fastlane.route_cache import RouteCache
from broker.mqtt.fastlane.runs import ACK_BYTES, MQTT_5, PUBLISH_1, MixedRun, UniformRun
from broker.packet.raw import convert_publishes
from broker.session import sending
from broker.session.runs.memory import QueuedRun, SentRun
from broker.session.runs.stored import StoredRun

QOS1_PACKETS_PER_WORK: Final = 10
PUBACK_HEADER: Final = b"\x40\x02"


class Qos1Path:
    """Forwards and acknowledges runs of QoS 1 packets. Shared by all clients."""

    def __init__(
        self, core: Core, route_cache: RouteCache, read: CurrentRead, blocks: PropertyBlockCache
    ) -> None:
        self._clock = core.clock
        self._journal = core.journal
        self._run_holder = core.hooks.run_holder
        self._stats = core.stats
        self._session_context = core.sessions.context
        self._route_cache = route_cache
        self._read = read
        self._blocks = blocks

    def accepts_from(self, client: Client) -> bool:
        """Return False if a packet might be refused or slowed, as when its identifier may be held."""
        session = client.session
        if session is None or self._journal.failure is not None:
            return False
        if self._run_holder is not None and not self._run_holder.has_room():
            return False
        return not session.inflight.held

    def consume(self, client: Client, data: bytes, offset: int) -> int:
        """Forward and acknowledge the QoS 1 packets from *offset* on, and return the offset after them."""
        if not self.accepts_from(client):
            return offset
        is_v5 = client.version is MQTT_5
        read = self._read
        allowed_topics = read.allowed_topics
        routes = self._route_cache.qos_1[is_v5]
        size = len(data)
        collecting: list[AckedRecipients] = []
        packet_ids: list[bytes] = []  # not yet acknowledged
        recipients: AckedRecipients | None = None
        previous_topic = b""
        while offset + 6 < size and data[offset] == PUBLISH_1:
            length = data[offset + 1]
            topic_start = offset + 2
            if length > 0x7F:
                if not 0 < data[offset + 2] < 0x80:
                    break
                length = length & 0x7F | data[offset + 2] << 7
                topic_start = offset + 3
            end = topic_start + length
            topic_end = topic_start + 2 + (data[topic_start] << 8 | data[topic_start + 1])
            tail_start = topic_end + 2
            packet_id = data[topic_end:tail_start]
            if end > size or tail_start + is_v5 > end or packet_id == b"\0\0":
                break

            topic = data[topic_start:topic_end]
            block = b""
            if is_v5 and data[tail_start]:
                payload_start = tail_start + 1 + data[tail_start]
                if payload_start > end:
                    break
                block = self._blocks[data[tail_start:payload_start]]
                if not block:
                    break
                tail = block + data[payload_start:end]
            else:
                tail = data[tail_start:end]

            if topic != previous_topic:
                if allowed_topics is not None and topic not in allowed_topics:
                    read.unchecked_topic = topic
                    break
                found = routes.get(topic) or self._route_cache.find_acked(topic, is_v5)
                if isinstance(found, AckedRecipients):
                    if found is not recipients:
                        # A list with a durable member collects alone, so returning to a list needs no flush.
                        if found.is_collecting and read.work_left > 0:
                            read.work_left -= len(found.members)
                        elif not self._switch_to(found, client, size, collecting, packet_ids):
                            break
                    recipients = found
                    previous_topic = topic
                elif found is not None:
                    recipients = self._take_turn(found, client, size, collecting, packet_ids)
                    previous_topic = b""  # the next packet goes to another member
                else:
                    break

            if recipients is None or not recipients.free_slots:
                break
            if block and (recipients.queuing_count or recipients.has_durable_member):
                break  # queued and stored runs cannot have properties
            packet_ids.append(packet_id)
            recipients.heads.append(data[offset:topic_end])
            recipients.tails.append(tail)
            recipients.free_slots -= 1
            offset = end
        self._flush_and_acknowledge(client, collecting, packet_ids)
        return offset

    def _take_turn(
        self,
        rotation: Rotation[AckedRecipients],
        client: Client,
        total_bytes: int,
        collecting: list[AckedRecipients],
        packet_ids: list[bytes],
    ) -> AckedRecipients | None:
        """Return the group's next member, which must then get the packet, or None if it is not ready."""
        member, next_place = rotation.turns[rotation.group.next_place]
        if not (member.is_collecting or self._switch_to(member, client, total_bytes, collecting, packet_ids)):
            return None
        if member.queuing_count or not member.free_slots:
            return None
        rotation.group.next_place = next_place
        if member.shared_filters is None:
            member.shared_filters = {}
        member.shared_filters[len(member.heads)] = rotation.topic_filter
        return member

    def _switch_to(
        self,
        recipients: AckedRecipients,
        client: Client,
        total_bytes: int,
        collecting: list[AckedRecipients],
        packet_ids: list[bytes],
    ) -> bool:
        """Prepare *recipients* to collect the next packet. Return False if the path must stop."""
        if self._read.work_left <= 0:
            return False
        self._read.work_left -= len(recipients.members)
        # A stored run is acknowledged separately, so that a failed write refuses exactly its messages.
        if collecting and collecting[-1].has_durable_member:
            self._flush_and_acknowledge(client, collecting, packet_ids)
        if recipients.is_collecting:
            return True
        # A session in two lists must get its messages in order, and its capacity must not be counted twice.
        if collecting and not (recipients.is_disjoint and collecting[-1].is_disjoint):
            self._flush(client, collecting)
        if not recipients.update_free_slots(total_bytes, self._session_context):
            return False
        if recipients.has_durable_member:
            self._flush_and_acknowledge(client, collecting, packet_ids)
        recipients.is_collecting = True
        collecting.append(recipients)
        return True

    def _flush_and_acknowledge(
        self, client: Client, collecting: list[AckedRecipients], packet_ids: list[bytes]
    ) -> None:
        stored_run = self._flush(client, collecting)
        if packet_ids:
            self.send_pubacks(client, PUBACK_HEADER + PUBACK_HEADER.join(packet_ids), stored_run)
            packet_ids.clear()

    def _flush(self, client: Client, collecting: list[AckedRecipients]) -> StoredRun | None:
        """Forward the collected packets and empty *collecting*. Return the stored run, if there is one."""
        stored_run = None
        is_v5 = client.version is MQTT_5
        client_id = client.client_id
        for recipients in collecting:
            recipients.is_collecting = False
            if recipients.heads:
                run = MixedRun(recipients.heads, recipients.tails, is_v5, client_id)
                recipients.heads = []
                recipients.tails = []
                self._read.work_left -= len(recipients.acked_members) * run.count // QOS1_PACKETS_PER_WORK
                stored_run = self.forward(recipients, run)
        collecting.clear()
        return stored_run

    def send_pubacks(self, client: Client, pubacks: bytes, stored_run: StoredRun | None) -> None:
        """Queue *pubacks* behind earlier acknowledgements, to leave once *stored_run* is committed."""
        batch = 0 if stored_run is None else self._journal.require_commit(-1)
        count = len(pubacks) // ACK_BYTES
        logged = None if self._run_holder is None else self._run_holder.hold()
        if logged is None:
            client.output.put_ack(pubacks, batch, stored_run, count)
        else:
            client.output.put_after_commit(batch, pubacks, stored_run, count, logged)

    def forward(self, recipients: AckedRecipients, run: MixedRun | UniformRun) -> StoredRun | None:
        """Send or queue *run* for recipients that have room. Return the copy that durable sessions share."""
        count = run.count
        is_v5 = run.is_v5
        overhead = self._session_context.overhead
        now = self._clock()
        shared_filters = recipients.shared_filters
        recipients.shared_filters = None
        stored_run: StoredRun | None = None
        queued_run: QueuedRun | None = None
        # By the first Packet Identifier, which is negated for packets converted to the other format.
        encodings: dict[int, bytes] = {}
        for member in recipients.acked_members:
            session = member.session
            recorder = session.state_recorder
            if member.must_queue:
                queued_run = run.to_queued_run(overhead) if queued_run is None else queued_run.copy()
                is_shared = recipients.queuing_count > 1
                backlog = session.ensure_backlog()
                stored_run = backlog.append_run(queued_run, stored_run, is_shared)
                if session.client is not None and backlog.track_lag(count, counts_as_lag=True):
                    # Sending now would split the run, which the next member copies.
                    asyncio.get_running_loop().call_soon(sending.send_pending, session)
                continue

            # The session keeps the publisher's format, properties included: an MQTT 3 subscriber may
            # reconnect with MQTT 5.
            first_id = session.inflight.next_packet_id()
            packets = encodings.get(first_id)
            if packets is None:
                packets = run.with_packet_ids(is_v5, first_id)
                encodings[first_id] = packets
            cost = len(packets) + count * overhead
            sent_run = SentRun(first_id, count, packets, cost, run.client_id, is_v5, now)
            sent_run.shared_filters = shared_filters
            if recorder is not None:
                sent_run.stored_part = recorder.add_run(run.to_queued_run(overhead), stored_run, first_id)
                stored_run = sent_run.stored_part.stored_run
            session.track_sent_run(sent_run)

            if member.is_v5 != is_v5:
                key = -first_id
                if key not in encodings:
                    encodings[key] = convert_publishes(packets, is_v5, 1, member.is_v5, 1)
                packets = encodings[key]
            member.output.put(packets, count)
            member.output.publish_sent += count
        for member in recipients.qos0_members:
            member.output.put(run.as_qos0(member.is_v5), count)
            member.output.publish_sent += count
        stats = self._stats
        stats.publish_received += count
        stats.messages_received += count
        copies = len(recipients.members) - recipients.queuing_count
        stats.publish_sent += count * copies
        if stats.counts_payloads:
            stats.count_payloads(run.payload_bytes(), copies)
        return stored_run
