"""Handles a publisher's side of QoS 2 in runs [MQTT5 4.3.3].

Consecutive PUBLISH packets without RETAIN, DUP or properties are held in the publisher's session as one
`HeldRun`, together with the PUBREL packets that are expected for them. If those arrive in order and the
recipients have room, the messages are forwarded as runs. Otherwise the PUBREL handler takes over, and the
session expands the run into individual messages.

Held runs cannot be stored, so this path is disabled when the broker has a durable store.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from struct import Struct
from typing import Final

from broker.core.state import Core
from broker.mqtt.client import Client
from broker.mqtt.fastlane.acks import send_replies
from broker.mqtt.fastlane.current_read import CurrentRead
from broker.mqtt.fastlane.recipients import AckedRecipients
from broker.mqtt.fastlane.route_cache import RouteCache
from broker.mqtt.fastlane.runs import (
    ACK_BYTES,
    MQTT_5,
    PUBCOMP,
    PUBLISH_2,
    PUBREC,
    PUBREL,
    MixedRun,
    count_matching_acks,
)
from broker.packet.raw import topic_size
from broker.session.room import is_selective
from broker.session.runs import HeldRun, SentRun
from broker.session.session import Session

MAX_HELD_RUN_MESSAGES: Final = 256
WORK_PER_RUN: Final = 20
WORK_PER_MESSAGE: Final = 5  # to hold it, to release it, and for each of its recipients
PUBREL_HEADER: Final = b"\x62\x02"


class Qos2Path:
    """Holds and releases runs of QoS 2 packets. Shared by all clients."""

    def __init__(self, core: Core, route_cache: RouteCache, read: CurrentRead) -> None:
        self._clock = core.clock
        self._stats = core.stats
        self._session_context = core.sessions.context
        self._receive_maximum = core.config.limits.receive_maximum
        self._route_cache = route_cache
        self._read = read
        self.enabled = core.config.limits.maximum_qos == 2 and not core.journal.has_store

    def consume(self, client: Client, data: bytes, offset: int) -> int:
        """Handle the PUBLISH or the PUBREL packets from *offset* on, and return the offset after them."""
        session = client.session
        # Replies must not overtake the gate, and only the handlers can refuse a message.
        if session is None or client.output.backpressure.gate or is_selective(self._session_context):
            return offset
        if data[offset] == PUBREL:
            return self._release_runs(client, session, data, offset)
        while offset < len(data) and data[offset] == PUBLISH_2 and self._read.work_left > 0:
            run, end = self._parse_run(client, session, data, offset)
            if run is None or not self._hold(client, session, run):
                break
            offset = end
        return offset

    # ---- PUBLISH

    def _parse_run(
        self, client: Client, session: Session, data: bytes, offset: int
    ) -> tuple[HeldRun | None, int]:
        """Return the run that starts at *offset*, if there is one, and the offset after it."""
        is_v5 = client.version is MQTT_5
        allowed_topics = self._read.allowed_topics
        routes = self._route_cache.qos_2[is_v5]
        overhead = self._session_context.overhead
        budget = self._session_context.budget
        free_bytes = budget.pressure_from - budget.used
        size = len(data)
        heads: list[bytes] = []
        tails: list[bytes] = []
        packet_ids: list[bytes] = []
        recipient_lists: list[AckedRecipients] = []
        recipients: AckedRecipients | None = None
        previous_topic = b""
        run_cost = cost_without_tail = 0
        while offset + 6 < size and data[offset] == PUBLISH_2 and len(heads) < MAX_HELD_RUN_MESSAGES:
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
            if end > size or tail_start + is_v5 > end or (is_v5 and data[tail_start]):
                break
            topic = data[topic_start:topic_end]
            if topic != previous_topic:
                if allowed_topics is not None and topic not in allowed_topics:
                    # Hooks are not asked about a retransmission, or before earlier packets are held.
                    packet_id = data[topic_end] << 8 | data[topic_end + 1]
                    if not heads and self._can_hold(client, session, {packet_id}):
                        self._read.unchecked_topic = topic
                    break
                entry = routes.get(topic) or self._route_cache.find_acked(topic, is_v5, 2)
                recipients = entry if isinstance(entry, AckedRecipients) else None
                previous_topic = topic
                if recipients is not None:
                    cost_without_tail = topic_size(topic[2:]) + overhead - is_v5
            if recipients is None:
                break
            cost = cost_without_tail + end - tail_start
            if run_cost + cost * len(recipients.acked_members) > free_bytes:
                break  # `check_room` might refuse this message
            heads.append(data[offset:topic_end])
            packet_ids.append(data[topic_end:tail_start])
            tails.append(data[tail_start:end])
            recipient_lists.append(recipients)
            run_cost += cost
            offset = end
        if not heads:
            return None, offset
        pubrels = PUBREL_HEADER + PUBREL_HEADER.join(packet_ids)
        run = HeldRun(heads, tails, pubrels, recipient_lists, is_v5, client.client_id, overhead, run_cost)
        run.cache_clear_count = self._route_cache.clear_count
        return run, offset

    def _hold(self, client: Client, session: Session, run: HeldRun) -> bool:
        """Hold *run* and send its PUBRECs. Return False if an identifier or a limit needs the handler."""
        count = run.count
        packet_ids = set(_packet_id_unpacker(count)(run.pubrels))
        if len(packet_ids) < count or not self._can_hold(client, session, packet_ids):
            return False
        if not session.hold_run(run):
            return False
        optional = client.ensure_optional()
        if optional.inbound_qos2_ids:
            optional.inbound_qos2_ids |= packet_ids
        else:
            optional.inbound_qos2_ids = packet_ids
        self._read.work_left -= WORK_PER_RUN + count * WORK_PER_MESSAGE
        self._stats.publish_received += count
        send_replies(client, self._stats, PUBREC, run.pubrels)
        return True

    def _can_hold(self, client: Client, session: Session, packet_ids: set[int]) -> bool:
        """Return True if the identifiers are valid, unused and within the Receive Maximum."""
        ids_in_use = client.optional.inbound_qos2_ids or ()
        if 0 in packet_ids or not packet_ids.isdisjoint(ids_in_use):
            return False
        if client.version is MQTT_5 and len(packet_ids) + len(ids_in_use) > self._receive_maximum:
            return False
        already_held = session.inflight.held_outside_runs  # includes messages from earlier connections
        return not already_held or not any(packet_id in already_held for packet_id in packet_ids)

    # ---- PUBREL

    def _release_runs(self, client: Client, session: Session, data: bytes, offset: int) -> int:
        """Forward held messages for as long as their PUBRELs arrive in the order of publication."""
        inflight = session.inflight
        ids_in_use = client.optional.inbound_qos2_ids
        while (run := inflight.held_run) is not None and self._read.work_left > 0 and not client.is_closing:
            count = count_matching_acks(data, offset, run.pubrels)
            if not count:
                break
            if run.cache_clear_count != self._route_cache.clear_count and not self._refresh_recipients(run):
                break
            collecting: list[AckedRecipients] = []
            count = self._collect(run, count, collecting)
            if not count:
                break
            released = session.release_held_run(count)
            for recipients in collecting:
                self._forward(recipients, released)
            if ids_in_use is not None and len(ids_in_use) == count:
                ids_in_use.clear()
            elif ids_in_use is not None:
                ids_in_use.difference_update(_packet_id_unpacker(count)(released.pubrels))
            send_replies(client, self._stats, PUBCOMP, released.pubrels)
            self._read.work_left -= WORK_PER_RUN
            offset += ACK_BYTES * count
        return offset

    def _refresh_recipients(self, run: HeldRun) -> bool:
        """Look up the recipients of *run* again. Return False if a topic now needs the handlers."""
        recipient_lists = []
        for head in run.heads:
            topic = head[3:] if head[1] > 0x7F else head[2:]
            recipients = self._route_cache.find_acked(topic, run.is_v5, 2)
            if not isinstance(recipients, AckedRecipients):
                return False
            recipient_lists.append(recipients)
        run.recipient_lists = recipient_lists
        run.cache_clear_count = self._route_cache.clear_count
        return True

    def _collect(self, run: HeldRun, limit: int, collecting: list[AckedRecipients]) -> int:
        """Give up to *limit* messages to their recipient lists, and add those lists to *collecting*.

        Return the number of messages collected.
        """
        recipient_lists: list[AckedRecipients] = run.recipient_lists
        recipients = recipient_lists[0]
        if recipient_lists.count(recipients) == len(recipient_lists):
            if not self._can_send_now(recipients, run):
                return 0
            count = min(limit, recipients.free_slots)
            recipients.heads = run.heads[:count]
            recipients.tails = run.tails[:count]
            collecting.append(recipients)
            return count

        count = 0
        for recipients in recipient_lists[:limit]:
            if not recipients.is_collecting:
                if collecting and not (recipients.is_disjoint and collecting[-1].is_disjoint):
                    break  # a session in both lists must get the earlier messages first
                if not self._can_send_now(recipients, run):
                    break
                recipients.is_collecting = True
                collecting.append(recipients)
            if not recipients.free_slots:
                break
            recipients.free_slots -= 1
            recipients.heads.append(run.heads[count])
            recipients.tails.append(run.tails[count])
            count += 1
        return count

    def _can_send_now(self, recipients: AckedRecipients, run: HeldRun) -> bool:
        if not recipients.update_free_slots(run.cost, self._session_context) or recipients.queuing_count:
            return False
        for member in recipients.qos2_members:
            recipients.free_slots = min(recipients.free_slots, member.session.free_qos2_slots)
        return recipients.free_slots > 0

    def _forward(self, recipients: AckedRecipients, released: HeldRun) -> None:
        """Send the packets that *recipients* collected from *released*, at each member's QoS."""
        run = MixedRun(recipients.heads, recipients.tails, released.is_v5, released.client_id, 2)
        recipients.heads = []
        recipients.tails = []
        recipients.is_collecting = False
        count = run.count
        now = self._clock()
        encodings: dict[tuple[bool, int, int], bytes] = {}
        for member in recipients.acked_members:
            first_id = member.session.inflight.next_packet_id()
            qos = 2 if member in recipients.qos2_members else 1
            key = (member.is_v5, first_id, qos)
            packets = encodings.get(key)
            if packets is None:
                packets = run.with_packet_ids(member.is_v5, first_id, qos)
                encodings[key] = packets
            cost = len(packets) + count * self._session_context.overhead
            sent_run = SentRun(first_id, count, packets, cost, run.client_id, member.is_v5, now)
            member.session.track_sent_run(sent_run, qos)
            member.output.put(packets, count)
        for member in recipients.qos0_members:
            member.output.put(run.as_qos0(member.is_v5), count)
        self._read.work_left -= count * WORK_PER_MESSAGE * (1 + len(recipients.members))
        self._stats.publish_sent += count * len(recipients.members)


@lru_cache(64)
def _packet_id_unpacker(count: int) -> Callable[[bytes], tuple[int, ...]]:
    """Return a function that extracts the Packet Identifiers from *count* acknowledgements."""
    return Struct("!" + "2xH" * count).unpack_from
