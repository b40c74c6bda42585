"""QoS 2 in the fast lane: in runs, or each by the tables of the session, without a Packet each."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from struct import Struct
from typing import Final

from broker.errors import MqttError
from broker.mqtt.client import Client, Phase
from broker.mqtt.fastlane.hook_precheck import AllowedTopics
from broker.mqtt.fastlane.qos1 import Qos1Path
from broker.mqtt.fastlane.recipients import AckedRecipients
from broker.mqtt.fastlane.route_cache import RouteCache
from broker.mqtt.fastlane.runs import (
    MIN_UNIFORM_ACKED_PACKETS,
    MixedRun,
    ack_table,
    count_acknowledged,
    count_matching_acks,
    count_uniform,
    looks_uniform,
    suffix_unpacker,
)
from broker.mqtt.state import MqttState
from broker.packet.enums import PacketType, Version
from broker.packet.message import Message
from broker.packet.packets import NO_PROPERTIES
from broker.packet.raw import packet_bounds, topic_size
from broker.packet.wire import TopicNames
from broker.session.admission import is_selective
from broker.session.delivery import DeliveryState
from broker.session.runs import HeldRun, SentRun
from broker.session.session import Session

PUBLISH_2: Final = 0x34  # first bytes
PUBACK: Final = 0x40
PUBREC: Final = 0x50
PUBREL: Final = 0x62
PUBCOMP: Final = 0x70
# What waits for such a packet.
EXPECTED_STATES: Final = {
    PUBACK: (DeliveryState.WAIT_PUBACK, PacketType.PUBACK),
    PUBREC: (DeliveryState.WAIT_PUBREC, PacketType.PUBREC),
    PUBCOMP: (DeliveryState.WAIT_PUBCOMP, PacketType.PUBCOMP),
}
# what a packet costs, and each who gets its message, in slices that are handed out
WORK_PER_PACKET: Final = 20
RUN_WORK_DIVISOR: Final = 4  # in a run, so many cost as much as one by itself
MAX_HELD_RUN_MESSAGES: Final = 256  # messages in a run


class Qos2Path:
    """One for all clients, as the FastLane.

    A message costs 17.7 us through the handlers, 10 packet by packet and 5.4 in runs, of which most is the
    kernel's (one to one, window 20; with window 100 5.9 and 1.2; compiled 3.9 and 0.85; CPython 3.11).
    """

    def __init__(
        self, core: MqttState, names: TopicNames, known: RouteCache, allowed: AllowedTopics, qos1: Qos1Path
    ) -> None:
        self._core = core
        self._names = names
        self._route_cache = known
        self._allowed = allowed
        self._qos1 = qos1
        self._overhead = core.sessions.context.overhead
        self._most_receiving = core.config.limits.receive_maximum
        self.enabled = core.config.limits.maximum_qos == 2 and not core.journal.has_store
        self.work_left = 0  # what this read may still cost

    def consume(self, client: Client, data: bytes, at: int) -> int:
        """Packets like the one at *at*; where those end that were served."""
        session = client.session
        if client.output.backpressure.gate or session is None:
            return at
        first = data[at]
        if first in (PUBLISH_2, PUBREL) and is_selective(session.context):
            return at
        if first == PUBLISH_2:
            at = self._hold_runs(client, session, data, at)
            return self._take_publishes(client, session, data, at)
        begin = -1
        while begin < at < len(data) and data[at] == first and self.work_left > 0 and not client.is_closing:
            begin = at
            if first == PUBREL:
                at = self._release_runs(client, session, data, at)
                at = self._take_pubrels(client, session, data, at)
                if at == begin and self._tell_apart(session, data, at):
                    begin = -1
                continue
            if first == PUBREC:
                at = self._take_pubrecs(client, session, data, at)
            elif first == PUBCOMP:
                at = self._take_pubcomps(client, session, data, at)
            at = self._take_acknowledgements(client, session, data, at, first)
        return at

    @staticmethod
    def _tell_apart(session: Session, data: bytes, at: int) -> bool:
        """The PUBREL there is not for the first of a run; whether it may be for one further on."""
        inflight = session.inflight
        if inflight.held_run is None or at + 4 > len(data):
            return False
        if data[at + 2] << 8 | data[at + 3] in inflight.held_outside_runs:
            return False
        inflight.expand_held_runs()
        return True

    # ---- in runs, for those who can be sent runs

    def _hold_runs(self, client: Client, session: Session, data: bytes, at: int) -> int:
        """PUBLISH without RETAIN, DUP and properties: held until PUBREL, which PUBREC asks for."""
        begin = -1
        while begin < at and at + 6 < len(data) and data[at] == PUBLISH_2 and self.work_left > 0:
            begin, at = at, self._hold_run(client, session, data, at)
        return at

    def _hold_run(self, client: Client, session: Session, data: bytes, at: int) -> int:
        """What follows each other; where that ends."""
        is_v5, client_id, overhead = client.version is Version.MQTT_5, client.client_id, self._overhead
        begin, cost, unit, last_topic = at, 0, 0, b""
        heads: list[bytes] = []
        tails: list[bytes] = []
        identifiers: list[bytes] = []
        recipient_lists: list[AckedRecipients] = []
        recipients: AckedRecipients | None = None
        while at + 6 < len(data) and data[at] == PUBLISH_2 and len(heads) < MAX_HELD_RUN_MESSAGES:
            start, block_at, end = _head(data, at, is_v5)
            topic = data[start : block_at - 2]
            if end and topic != last_topic:
                recipients, last_topic = self._find_recipients(topic, is_v5), topic
                unit = 0 if recipients is None else topic_size(topic[2:]) - is_v5 + overhead
            if not end or recipients is None:
                break
            if not heads and looks_uniform(data, at, end, MIN_UNIFORM_ACKED_PACKETS):
                size, place = end - at, block_at - 2 - at
                heads, tails, found = _alike(data, at, size, place, is_v5)
                if heads:
                    at, cost = at + len(heads) * size, len(heads) * (unit + end - block_at)
                    identifiers, recipient_lists = [found], [recipients] * len(heads)
                    break
            heads.append(data[at : block_at - 2])
            identifiers.append(data[block_at - 2 : block_at])
            tails.append(data[block_at:end])
            recipient_lists.append(recipients)
            cost += unit + end - block_at
            at = end
        if not heads:
            return at
        pubrels = _acknowledge(PUBREL, b"".join(identifiers))
        run = HeldRun(heads, tails, pubrels, recipient_lists, is_v5, client_id, overhead, cost)
        return at if self._hold(client, session, run) else begin

    def _find_recipients(self, topic: bytes, is_v5: bool) -> AckedRecipients | None:
        """Who gets messages of *topic*, length included; None: we do not know, or whether the client may."""
        allowed, known = self._allowed.topics, self._route_cache.qos_2[is_v5]
        if allowed is not None and topic not in allowed:
            return None
        return known.get(topic) or self._route_cache.find_acked(known, topic, is_v5, 2)

    def _hold(self, client: Client, session: Session, run: HeldRun) -> bool:
        """Hold *run*; False: one of its messages needs a look."""
        count, optional = run.count, client.ensure_optional()
        numbers, receiving = set(_identifiers(count)(run.pubrels, 0)), optional.inbound_qos2_ids or ()
        if len(numbers) < count or 0 in numbers or not numbers.isdisjoint(receiving):
            return False
        if run.is_v5 and count + len(receiving) > self._most_receiving:
            return False
        singles = session.inflight.held_outside_runs  # of an earlier connection, perhaps
        if singles and any(number in singles for number in numbers):
            return False
        run.cache_clear_count = self._route_cache.clear_count
        if not session.hold_run(run):
            return False
        if optional.inbound_qos2_ids:
            optional.inbound_qos2_ids |= numbers
        else:
            optional.inbound_qos2_ids = numbers
        self.work_left -= WORK_PER_PACKET + count * WORK_PER_PACKET // RUN_WORK_DIVISOR
        self._core.stats.publish_received += count
        self._answer(client, _turn(PUBREC, run.pubrels), count)
        return True

    def _release_runs(self, client: Client, session: Session, data: bytes, at: int) -> int:
        """PUBREL in the order of the PUBLISH: what was held is sent; where they end."""
        inflight, receiving = session.inflight, client.optional.inbound_qos2_ids
        while (run := inflight.held_run) is not None and self.work_left > 0 and client.close_reason is None:
            pubrels = run.pubrels
            number = min(len(pubrels), len(data) - at) // 4
            if data[at : at + 4 * number] != pubrels[: 4 * number]:
                number = count_matching_acks(data, at, pubrels, 0)
            if not number or (
                run.cache_clear_count != self._route_cache.clear_count and not self._find_again(run)
            ):
                break
            opened: list[AckedRecipients] = []
            number = self._collect(run, number, opened)
            if not number:
                break
            run = session.release_held_run(number)
            for recipients in opened:
                self._send(recipients, run)
            if receiving is not None and len(receiving) == number:
                receiving.clear()
            elif receiving is not None:
                receiving.difference_update(_identifiers(number)(run.pubrels, 0))
            self._answer(client, _turn(PUBCOMP, run.pubrels), number)
            self.work_left -= WORK_PER_PACKET
            at += 4 * number
        return at

    def _find_again(self, run: HeldRun) -> bool:
        """Who gets the messages of *run* now; False: of some we do not know."""
        known, recipient_lists = self._route_cache.qos_2[run.is_v5], []
        for head in run.heads:
            topic = head[3:] if head[1] > 0x7F else head[2:]
            recipients = known.get(topic) or self._route_cache.find_acked(known, topic, run.is_v5, 2)
            if recipients is None:
                return False
            recipient_lists.append(recipients)
        run.recipient_lists, run.cache_clear_count = recipient_lists, self._route_cache.clear_count
        return True

    def _collect(self, run: HeldRun, number: int, opened: list[AckedRecipients]) -> int:
        """The first *number* messages of *run*, each with its audience; how many of them have room.

        Somebody may get messages of two audiences, and in order: then those of one are sent first.
        """
        recipient_lists: list[AckedRecipients] = run.recipient_lists
        heads, tails, count, size, first = run.heads, run.tails, 0, run.cost, recipient_lists[0]
        if recipient_lists.count(first) == len(recipient_lists):
            if self._qos1.has_room(first, size) and not first.queuing_count:
                count = min(number, first.free_slots)
                first.heads, first.tails = heads[:count], tails[:count]
                opened.append(first)
            return count
        for recipients in recipient_lists[:number]:
            if not recipients.is_collecting:
                if opened and not (recipients.is_disjoint and opened[-1].is_disjoint):
                    break
                if not self._qos1.has_room(recipients, size) or recipients.queuing_count:
                    break
                recipients.is_collecting = True
                opened.append(recipients)
            if not recipients.free_slots:
                break
            recipients.free_slots -= 1
            recipients.heads.append(heads[count])
            recipients.tails.append(tails[count])
            count += 1
        for recipients in opened:
            recipients.is_collecting = False
        return count

    def _send(self, recipients: AckedRecipients, run: HeldRun) -> None:
        """What was collected of *run* to all of *recipients*."""
        stretch = MixedRun(recipients.heads, recipients.tails, run.is_v5, run.client_id, 2)
        recipients.heads, recipients.tails = [], []
        count, made, now = stretch.count, dict[tuple[bool, int, int], bytes](), self._core.clock()
        for member in recipients.acked_members if count else ():
            session, is_v5 = member.session, member.is_v5
            first, qos = session.inflight.next_packet_id(), 2 if member in recipients.qos2_members else 1
            packets = made.get((is_v5, first, qos))  # for those that are to get the same
            if packets is None:
                packets = made[is_v5, first, qos] = stretch.with_packet_ids(is_v5, first, qos)
            cost = len(packets) + count * self._overhead
            sent = SentRun(first, count, packets, cost, run.client_id, is_v5, now)
            session.track_sent_run(sent, qos)
            member.output.put(packets, count)
        for member in recipients.qos0_members if count else ():
            member.output.put(stretch.as_qos0(member.is_v5), count)
        self.work_left -= count * WORK_PER_PACKET * (1 + len(recipients.members)) // RUN_WORK_DIVISOR
        self._core.stats.publish_sent += count * len(recipients.members)

    def _take_pubrecs(self, client: Client, session: Session, data: bytes, at: int) -> int:
        """PUBREC in the order in which this lane has sent, each of which is answered; where they end."""
        while (exact := session.inflight.qos2_runs) is not None and (
            run := exact.awaiting_pubrec
        ) is not None:
            first, number = run.first_packet_id, count_acknowledged(data, at, PUBREC, run)
            if not number:
                break
            exact.on_pubrec(number)
            if number == 1:
                answer = b"\x62\x02" + data[at + 2 : at + 4]
            else:
                answer = ack_table(PUBREL)[4 * first : 4 * (first + number)]
            self._answer(client, answer, number)
            at += 4 * number
        return at

    def _take_pubcomps(self, client: Client, session: Session, data: bytes, at: int) -> int:
        """PUBCOMP in that order; where they end."""
        inflight, begin = session.inflight, at
        while (exact := inflight.qos2_runs) is not None and (run := exact.awaiting_pubcomp) is not None:
            number = count_acknowledged(data, at, PUBCOMP, run)
            if not number:
                break
            session.complete_qos2_run(number)
            at += 4 * number
        if at > begin:
            self._qos1.resume_after_acks(client, session, (at - begin) // 4)
        return at

    # ---- packet by packet

    def _take_publishes(self, client: Client, session: Session, data: bytes, at: int) -> int:
        """As `_hold_runs`."""
        if at == len(data) or data[at] != PUBLISH_2:
            return at
        is_v5, held, client_id = (
            client.version is Version.MQTT_5,
            session.inflight.held_outside_runs,
            client.client_id,
        )
        optional = client.ensure_optional()
        receiving = optional.inbound_qos2_ids = (
            set() if optional.inbound_qos2_ids is None else optional.inbound_qos2_ids
        )
        size, last_topic, topic_name, allowed = len(data), b"", "", self._allowed.topics
        answers: list[bytes] = []
        while at + 6 < size and data[at] == PUBLISH_2 and self.work_left > 0:
            length, start = data[at + 1], at + 2  # `packet_bounds` in place
            if length > 0x7F:
                if not 0 < data[at + 2] < 0x80:
                    break
                length, start = length & 0x7F | data[at + 2] << 7, at + 3
            end = start + length
            block_at = start + 4 + (data[start] << 8 | data[start + 1])
            if end > size or block_at + is_v5 > end or (is_v5 and data[block_at]):
                break
            identifier = data[block_at - 2 : block_at]
            packet_id = identifier[0] << 8 | identifier[1]
            if packet_id == 0 or packet_id in held or packet_id in receiving:
                break
            if is_v5 and len(receiving) >= self._most_receiving:
                break
            topic = data[start : block_at - 2]
            if topic != last_topic:
                if allowed is not None and topic not in allowed:
                    self._allowed.unchecked_topic = topic
                    break
                topic_name, last_topic = self._name(topic[2:], is_v5), topic
                if not topic_name:
                    break
            message = Message(topic_name, data[block_at + is_v5 : end], 2, False, NO_PROPERTIES, client_id)
            if not session.hold(packet_id, message):
                break
            held = session.inflight.held_outside_runs
            receiving.add(packet_id)
            answers.append(identifier)
            self.work_left -= WORK_PER_PACKET
            at = end
        self._core.stats.publish_received += len(answers)
        self._answer(client, _acknowledge(PUBREC, b"".join(answers)), len(answers))
        return at

    def _name(self, raw: bytes, is_v5: bool) -> str:
        """The Topic Name *raw*, if messages are accepted and, from a 5.0 client, heard there; else ""."""
        try:
            topic_name = self._names[raw]
        except MqttError:
            return ""
        route = self._core.tree.routes.get(topic_name)  # one that is there was checked
        if (
            route is None
            or not self._core.publishing.can_bypass(topic_name)
            or (is_v5 and not (route.direct or route.groups))
        ):
            return ""
        return topic_name

    def _take_pubrels(self, client: Client, session: Session, data: bytes, at: int) -> int:
        """PUBREL: what was held is routed."""
        router, size, answers = self._core.router, len(data), []
        while at + 4 <= size and data[at] == PUBREL and data[at + 1] == 2 and self.work_left > 0:
            packet_id = data[at + 2] << 8 | data[at + 3]
            message = session.inflight.held_outside_runs.get(packet_id)
            if message is None or message.retain or message.expires_at is not None:
                break
            if not self._core.publishing.can_bypass(message.topic_name):
                break
            session.release_held(packet_id)
            router.route(message)
            if client.optional.inbound_qos2_ids is not None:
                client.optional.inbound_qos2_ids.discard(packet_id)
            answers.append(data[at + 2 : at + 4])
            route = self._core.tree.routes.get(message.topic_name)
            self.work_left -= WORK_PER_PACKET * (1 + (route.size if route is not None else 1))
            at += 4
            if self._core.flow.overflowed:  # the handler takes the next PUBREL and slows the client down
                self.work_left = 0
            if client.close_reason is not None:
                break
        self._answer(client, _acknowledge(PUBCOMP, b"".join(answers)), len(answers))
        return at

    def _take_acknowledgements(
        self, client: Client, session: Session, data: bytes, at: int, first: int
    ) -> int:
        """PUBACK, PUBREC or PUBCOMP of success, for what waits for it.

        For a PUBACK of what the readable lane has sent 2.5 us become 1 (CPython 3.11, 2 cores).
        """
        waits, packet_type = EXPECTED_STATES[first]
        size, begin, answers = len(data), at, []
        while at + 4 <= size and data[at] == first and data[at + 1] == 2 and self.work_left > 0:
            delivery = session.inflight.entries.get(data[at + 2] << 8 | data[at + 3])
            if delivery is None or delivery.state is not waits:
                break
            if first == PUBREC:
                session.acknowledge(delivery.packet_id, packet_type, 0)
                answers.append(data[at + 2 : at + 4])
            else:
                session.complete(delivery)
            self.work_left -= WORK_PER_PACKET
            at += 4
            if client.close_reason is not None:
                break
        if answers:
            self._answer(client, _acknowledge(PUBREL, b"".join(answers)), len(answers))
        elif at > begin:
            self._core.stats.messages_received += (at - begin) // 4
            client.output.resume_retained_feeds()
        return at

    def _answer(self, client: Client, answers: bytes, count: int) -> None:
        """The answers to what was received leave, one each."""
        if not count:
            return
        self._core.stats.messages_received += count
        if client.phase is Phase.CONNECTED:
            client.output.put_control(answers, count)
        client.output.resume_retained_feeds()


def _head(data: bytes, at: int, is_v5: bool) -> tuple[int, int, int]:
    """Where body, what follows the identifier, and end of the PUBLISH there are; an end of 0: not ours."""
    start, end = packet_bounds(data, at)
    block_at = start + 4 + (data[start] << 8 | data[start + 1])
    if not end or end > len(data) or block_at + is_v5 > end or (is_v5 and data[block_at]):
        return 0, 0, 0
    return start, block_at, end


def _alike(
    data: bytes, at: int, size: int, place: int, is_v5: bool
) -> tuple[list[bytes], list[bytes], bytes]:
    """Packets of *size* bytes that are alike but for identifier, at *place*, and payload; none if one is not.

    Up to the identifier, behind it, and the identifiers.
    """
    number = min(count_uniform(data, at, size, data[at : at + place]), MAX_HELD_RUN_MESSAGES)
    stop = at + number * size
    if number < 2 or (is_v5 and data[at + place + 2 : stop : size].count(0) != number):
        return [], [], b""
    identifiers = bytearray(2 * number)
    identifiers[::2] = data[at + place : stop : size]
    identifiers[1::2] = data[at + place + 1 : stop : size]
    tails = suffix_unpacker(place + 2, size, number)(data, at)
    return [data[at : at + place]] * number, [*tails], bytes(identifiers)


@lru_cache(64)  # of up to 8 KiB
def _identifiers(count: int) -> Callable[[bytes, int], tuple[int, ...]]:
    """A function of bytes and a place: the Packet Identifiers of *count* acknowledgements there."""
    return Struct("!" + "2xH" * count).unpack_from


def _acknowledge(first: int, identifiers: bytes) -> bytes:
    """Packets with this *first* byte for *identifiers*, which stand back to back."""
    if len(identifiers) == 2:
        return bytes((first, 2)) + identifiers
    out = bytearray(bytes((first, 2, 0, 0)) * (len(identifiers) // 2))
    out[2::4], out[3::4] = identifiers[::2], identifiers[1::2]
    return bytes(out)


def _turn(first: int, acknowledgements: bytes) -> bytes:
    """The same *acknowledgements*, but with this *first* byte."""
    out = bytearray(acknowledgements)
    out[::4] = bytes((first,)) * (len(out) // 4)
    return bytes(out)
