"""The fast lane: runs of packets for which every decision is made already.

What the readable lane (client.py, mqtt/handlers/, router.py) does for each packet, this does for as many as
stand in one read: PUBLISH of QoS 0 and 1 without RETAIN and DUP, and with properties that only travel, for
sessions that have room, connected or (QoS 1) not, which a store is told of by runs; what is to be retained,
of QoS 0 and without properties; the PUBACKs of what it sent; PINGREQ; the packets of QoS 2 (qos2.py), where
there is no store. All else is handed back untouched: PUBLISH that a hook which sees what clients publish does
not let pass at once (hook_precheck.py), or to topics that `may_publish` refuses, everything while one wants
to see what they are sent, and all but PUBACKs while memory is short. Without this folder the broker does the
same, slower: tests/mqtt/fastlane compares them.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final

from broker.errors import MqttError
from broker.mqtt.client import Client, Phase
from broker.mqtt.fastlane.hook_precheck import AllowedTopics, HookPrecheck, RunNotifier
from broker.mqtt.fastlane.qos1 import Qos1Path
from broker.mqtt.fastlane.qos2 import PUBCOMP, PUBLISH_2, PUBREC, PUBREL, Qos2Path
from broker.mqtt.fastlane.recipients import AckedRecipients, Qos0Recipients, Recipient
from broker.mqtt.fastlane.retained import (
    PUBLISH_RETAINED,
    WORK_PER_RETAINED_MESSAGE,
    RetainedPath,
    encode_retained_packet,
)
from broker.mqtt.fastlane.route_cache import MAX_CACHED_TOPIC_BYTES, RouteCache
from broker.mqtt.fastlane.runs import (
    MAX_LANE_PACKET_BYTES,
    MIN_UNIFORM_ACKED_PACKETS,
    MIN_UNIFORM_QOS0_PACKETS,
    MIN_VIEW_BYTES,
    MixedRun,
    PropertyBlockCache,
    UniformRun,
    count_acknowledged,
    count_uniform,
    expand_topic_aliases,
    is_partial_packet,
    looks_uniform,
    slice_or_view,
)
from broker.mqtt.fastlane.uniform import UniformPath
from broker.mqtt.output import NO_BACKPRESSURE
from broker.mqtt.state import MqttState
from broker.packet.enums import Version
from broker.packet.packets import Publish
from broker.packet.raw import convert_publishes, packet_bounds
from broker.packet.wire import TopicNames

CONNECTED: Final = Phase.CONNECTED
PUBLISH_0: Final = 0x30  # first bytes
PUBLISH_1: Final = 0x32
PUBACK: Final = 0x40
PINGREQ: Final = 0xC0
QOS2_FIRST_BYTES: Final = (PUBLISH_2, PUBREC, PUBREL, PUBCOMP)
PINGREQS: Final = re.compile(rb"(?:\xc0\0)++")  # possessive: what may be given back costs 64 bytes each
PINGRESP: Final = b"\xd0\0"
# slices handed out for one read, two milliseconds about: then others have a turn
MAX_WORK_PER_READ: Final = 20_000
# QoS 1 packets that are numbered for one member cost about as much as a slice
QOS1_PACKETS_PER_WORK: Final = 10
PERMISSION_CHECK_WORK: Final = 50  # and so do hooks that are asked about a topic


def check_topic(core: MqttState, topic_name: str) -> None:
    if not core.publishing.can_bypass(topic_name):
        raise MqttError("the topic needs the publish pipeline")


class FastLane:
    """One for all clients of a broker; in the event loop's thread."""

    def __init__(
        self, core: MqttState, names: TopicNames,
        handle: Callable[[MqttState, Client, Publish], object],
    ) -> None:  # fmt: skip
        """*names* should be those of the readers; *check_topic* raises MqttError for one not accepted.

        *handle* is the readable lane's handler of PUBLISH.
        """
        limits, hooks = core.config.limits, core.hooks
        self._core = core
        self._budget = core.budget
        self.route_cache = RouteCache(core, names, check_topic)
        self._reads = 0
        self._work = 0  # slices handed out for this read
        self._overhead = core.sessions.context.overhead
        self._blocks = PropertyBlockCache(core.config, names)
        self._retained_path = RetainedPath(core, MAX_CACHED_TOPIC_BYTES)
        self._allowed = AllowedTopics(core, self.route_cache, names, check_topic)
        self._qos1 = Qos1Path(core)
        self._run_notifier = RunNotifier(core)
        self._qos2 = Qos2Path(core, names, self.route_cache, self._allowed, self._qos1)
        self._uniform = UniformPath(core, self.route_cache, self._qos1)
        rooms = self.route_cache, self._allowed, self._uniform, self._run_notifier
        self.precheck = HookPrecheck(core, names, *rooms, self._consume_packets, handle)
        self._most_qos = limits.maximum_qos
        self._watched = hooks.inspects_publish
        self._holds = hooks.may_hold_acks  # an acknowledgement may have to wait: QoS 0 alone
        few = (PUBLISH_0, PUBLISH_1) if self._most_qos and not self._holds else (PUBLISH_0,)
        self._uniform_first_bytes = () if self._watched else few  # first bytes of the packets for it
        # What would have to look at every message that is sent.
        watched = hooks.inspects_delivery or hooks.observes_each_message
        self.enabled = not (
            watched or limits.message_expiry_interval or limits.maximum_packet_size < MAX_LANE_PACKET_BYTES
        )

    def consume(self, client: Client, data: bytes) -> bytes:
        """Serve what can be served of *data*, which *client* sent; gives the rest, from a packet's start on.

        The beginning of a packet that is not whole yet is left with the reader.
        """
        budget, reader, run_notifier = self._budget, client.reader, self._run_notifier
        if client.session is None or client.phase is not CONNECTED or client.close_reason is not None:
            return data
        shut, at = False, 0
        if client.output.backpressure is not NO_BACKPRESSURE or budget.used >= budget.low_threshold:
            shut = client.output.blocked or budget.is_low or client.output.should_pause_reading
        if self.precheck.hook_running:  # a hook has done something that leads here
            self.precheck.flush_pending()
            return data
        run_notifier.start_at(0)
        if reader is None and not shut and data[0] in self._uniform_first_bytes:
            at = self._uniform.consume(client, data)
            if at == len(data):
                client.record_activity()
                run_notifier.notify(client, data, at)
                return b""
        held = 0 if reader is None else reader.partial
        if shut and data[0] != PUBACK and not held:
            return data
        if held:
            if held > MAX_LANE_PACKET_BYTES:
                return data
            data = client.ensure_reader().take_partial() + data
        if not at and client.optional.inbound_aliases is not None:
            data = self._without_aliases(client.optional.inbound_aliases.names, data)
        self.route_cache.begin_read()
        try:
            if self.precheck.enabled and not shut:
                at = self.precheck.consume(client, data)
            else:
                at = self._consume_packets(client, data, shut, at, self._watched)
        except BaseException:
            self.route_cache.clear()  # what was collected half
            raise
        end = len(data)
        took = at > 0
        run_notifier.notify(client, data, at)
        if at < end and is_partial_packet(data, at):
            client.ensure_reader().hold(data[at:])
            at = end
        if took:
            client.record_activity()
        if (held or client.partial_bytes) and (took or at == end):  # else the read loop goes on with it
            client.track_partial_packet(took)
        if at == end:
            return b""
        return data[at:] if at else data

    def _without_aliases(self, names: dict[int, str], data: bytes) -> bytes:
        """*data* with Topic Names in place of the Topic Aliases that it begins with, if it does."""
        if data[2:4] != b"\0\0" and data[3:5] != b"\0\0":
            return data
        packets, end = expand_topic_aliases(data, names, self._blocks.split_alias)
        return packets + data[end:] if end else data

    def _consume_packets(self, client: Client, data: bytes, shut: bool, at: int, watched: bool) -> int:
        """Where the packets from *at* on end that were served; *shut*: only PUBACKs, which end something.

        *watched*: no PUBLISH.
        """
        end, first, allowed = len(data), -1, self._allowed
        self._work = 0
        allowed.begin_read(client)
        while at < end and data[at] != first:  # whoever stops before more of its kind has a reason
            first = data[at]
            if shut and first != PUBACK:
                break
            if first & 0xF0 == PUBLISH_0 and (watched or (self._holds and first & 6)):
                break
            if first == PUBLISH_0:
                at = self._take_qos_0(client, data, at)
            elif first == PUBLISH_1 and self._most_qos > 0:
                at = self._take_qos_1(client, data, at)
            elif first == PUBLISH_RETAINED and self._retained_path.enabled:
                at = self._take_retained(client, data, at)
            elif first == PUBACK:
                at = self._take_pubacks(client, data, at)
                if at < end and data[at] == PUBACK:
                    at = self._take_step(client, data, at)
            elif first in QOS2_FIRST_BYTES and self._qos2.enabled:
                at = self._take_step(client, data, at)
            elif first == PINGREQ:
                at = self._take_pingreqs(client, data, at)
            else:
                break
            if allowed.unchecked_topic and allowed.authorize_unchecked(client):  # that was the reason
                self._work += PERMISSION_CHECK_WORK
                first = -1
        return at

    def _take_step(self, client: Client, data: bytes, at: int) -> int:
        """Packets of which each is looked up in the tables of its session; where they end."""
        qos2 = self._qos2
        qos2.work_left = MAX_WORK_PER_READ - self._work
        at = qos2.consume(client, data, at)
        self._work = MAX_WORK_PER_READ - qos2.work_left
        return at

    # ---- PUBLISH

    def _take_qos_0(self, client: Client, data: bytes, at: int) -> int:
        """PUBLISH of QoS 0 from *at* on; where what was served ends. Neighbours of one audience are a slice.

        A hot path. The header is read in place, as in `_take_qos_1`: 35 of 480 ns less (benchmarks/lane.py).
        """
        is_v5, allowed = client.version is Version.MQTT_5, self._allowed.topics
        known = self.route_cache.qos_0[is_v5]
        recipients: Qos0Recipients | None = None
        opened: list[Recipient] = []
        begin, count, received, sent, size, last_topic, last_length = at, 0, 0, 0, len(data), b"", 0
        self._reads += 1
        while at + 4 < size and data[at] == PUBLISH_0:
            length, start = data[at + 1], at + 2
            if length > 0x7F:
                if not 0 < data[at + 2] < 0x80:
                    break
                length, start = length & 0x7F | data[at + 2] << 7, at + 3
            end = start + length
            topic_end = start + 2 + (data[start] << 8 | data[start + 1])
            if end > size or topic_end + is_v5 > end:
                break
            block_end, changed = topic_end + is_v5, False
            if is_v5 and data[topic_end]:
                block_end += data[topic_end]
                block = self._blocks[data[topic_end:block_end]] if block_end <= end else b""
                if not block:
                    break
                changed = block != data[topic_end:block_end]  # it is sent in another order
            topic = data[start:topic_end]
            if topic != last_topic:
                if allowed is not None and topic not in allowed:
                    self._allowed.unchecked_topic = topic
                    break
                found = known.get(topic) or self.route_cache.find_qos0(known, topic, is_v5)
                if found is None or found is not recipients:
                    if recipients is not None:
                        self._collect(recipients, data, begin, at, is_v5)
                        sent += count * recipients.size
                    received, begin, count = received + count, at, 0
                    recipients = (
                        found if self._work < MAX_WORK_PER_READ and self._opens(found, opened) else None
                    )
                    if recipients is None:
                        break
                    self._work += recipients.size
                last_topic = topic
            elif (
                length == last_length
                and not changed
                and looks_uniform(data, at, end, MIN_UNIFORM_QOS0_PACKETS)
            ):
                if number := count_uniform(data, at, end - at, data[at:block_end]):
                    count, at, last_length = count + number, at + number * (end - at), 0
                    continue
                length = 0
            if changed and recipients is not None:
                other = data[begin:topic_end] + block + data[block_end:end]
                self._collect(recipients, other, 0, len(other), is_v5)
                begin = end
            last_length, count = length, count + 1
            at = end
        if recipients is not None:
            self._collect(recipients, data, begin, at, is_v5)
            sent += count * recipients.size
        self._hand_over(opened, received + count, sent)
        return at

    def _take_retained(self, client: Client, data: bytes, at: int) -> int:
        """PUBLISH of QoS 0 with RETAIN and without properties from *at* on; where what was stored ends.

        A hot path: 7.0 us a message of a new topic by the handlers, 2.4 here (50,000 topics of 64 bytes;
        CPython 3.11, 2 cores). For those who hear it, it is the same message without RETAIN.
        """
        is_v5, size, retained_path = client.version is Version.MQTT_5, len(data), self._retained_path
        known, client_id = self.route_cache.retained[is_v5], client.info.client_id
        allowed = self._allowed.topics
        room = retained_path.free_slots(size - at)
        opened: list[Recipient] = []
        received = sent = 0
        self._reads += 1
        while (
            at + 4 < size
            and data[at] == PUBLISH_RETAINED
            and received < room
            and self._work < MAX_WORK_PER_READ
        ):
            start, end = packet_bounds(data, at)
            topic_end = start + 2 + (data[start] << 8 | data[start + 1])
            if end > size or topic_end + is_v5 >= end or (is_v5 and data[topic_end]):  # empty: it is deleted
                break
            topic = data[start:topic_end]
            if allowed is not None and topic not in allowed:
                self._allowed.unchecked_topic = topic
                break
            name = retained_path.decode_simple_topic(topic[2:])
            if not name:
                break
            found = known.get(topic) or self.route_cache.find_retained(known, topic, name, is_v5)
            if found is None:
                break
            if found.size:
                if not self._opens(found, opened):
                    break
                self._collect(found, b"\x30" + data[at + 1 : end], 0, end - at, is_v5)
                sent += found.size
                self._work += found.size
            packet = encode_retained_packet(topic, data[topic_end + 1 : end]) if is_v5 else data[at:end]
            retained_path.pending.append((packet, name, client_id))
            received += 1
            self._work += WORK_PER_RETAINED_MESSAGE
            at = end
        retained_path.store_pending()
        self._hand_over(opened, received, sent)
        return at

    def _hand_over(self, opened: list[Recipient], received: int, sent: int) -> None:
        """What was collected of one read leaves, and is counted."""
        for member in opened:
            member.flush()
        stats = self._core.stats
        stats.publish_received += received
        stats.messages_received += received
        stats.publish_sent += sent
        stats.messages_sent += sent

    def _opens(self, recipients: Qos0Recipients | None, opened: list[Recipient]) -> bool:
        """Whether all of *recipients* can take packets of this read."""
        if recipients is None:
            return False
        if recipients.checked_in_read != self._reads:
            for member in recipients.members:
                if not member.is_collecting:
                    if not member.ready:
                        return False
                    member.is_collecting = True
                    opened.append(member)
            recipients.checked_in_read = self._reads
        return True

    @staticmethod
    def _collect(recipients: Qos0Recipients, data: bytes, begin: int, end: int, is_v5: bool) -> None:
        stretch = slice_or_view(data, begin, end) if end - begin > MIN_VIEW_BYTES else data[begin:end]
        for append in recipients.append_same_version:
            append(stretch)
        if recipients.append_other_version:
            other = convert_publishes(bytes(stretch), is_v5, 0, not is_v5, 0)
            for append in recipients.append_other_version:
                append(other)

    def _take_qos_1(self, client: Client, data: bytes, at: int) -> int:
        """PUBLISH of QoS 1 from *at* on; where what was served, and acknowledged, ends."""
        session = client.session
        assert session is not None
        if session.inflight.has_held or self._core.journal.failure:
            return at
        is_v5, allowed = client.version is Version.MQTT_5, self._allowed.topics
        known = self.route_cache.qos_1[is_v5]
        recipients: AckedRecipients | None = None
        opened: list[AckedRecipients] = []
        identifiers: list[bytes] = []
        size, last_topic, last_length, runs = len(data), b"", 0, True
        while at + 6 < size and data[at] == PUBLISH_1:
            length, start = data[at + 1], at + 2
            if length > 0x7F:
                if not 0 < data[at + 2] < 0x80:
                    break
                length, start = length & 0x7F | data[at + 2] << 7, at + 3
            end = start + length
            topic_end = start + 2 + (data[start] << 8 | data[start + 1])
            block_at = topic_end + 2
            identifier = data[topic_end:block_at]
            if end > size or block_at + is_v5 > end or identifier == b"\0\0":
                break
            block_end, block = block_at + is_v5, b""
            if is_v5 and data[block_at]:
                block_end += data[block_at]
                block = self._blocks[data[block_at:block_end]] if block_end <= end else b""
                if not block:
                    break
            topic = data[start:topic_end]
            if topic != last_topic:
                if allowed is not None and topic not in allowed:
                    self._allowed.unchecked_topic = topic
                    break
                found = known.get(topic) or self.route_cache.find_acked(known, topic, is_v5)
                if found is None or found is not recipients:
                    if recipients is not None and recipients.has_durable_member:
                        self._answer_all(client, opened, identifiers)
                    recipients = None
                    if self._work < MAX_WORK_PER_READ:
                        recipients = self._turn_to(found, opened, client, size, identifiers)
                    self._work += 1 if found is None else len(found.members)
                last_topic = topic
            elif (
                runs
                and length == last_length
                and recipients
                and not block
                and looks_uniform(data, at, end, MIN_UNIFORM_ACKED_PACKETS)
            ):
                self._answer_all(client, opened, identifiers)
                begin, at = at, self._take_run(client, recipients, data, at, end, topic_end)
                runs = at > begin
                recipients, last_topic, last_length = None, b"", 0
                continue
            if (
                recipients is None
                or not recipients.free_slots
                or (block and (recipients.queuing_count or recipients.has_durable_member))
            ):
                break
            last_length = length
            identifiers.append(identifier)
            recipients.heads.append(data[at:topic_end])
            recipients.tails.append(block + data[block_end if block else block_at : end])
            recipients.free_slots -= 1
            at = end
        self._answer_all(client, opened, identifiers)
        return at

    def _turn_to(
        self,
        found: AckedRecipients | None,
        opened: list[AckedRecipients],
        client: Client,
        size: int,
        identifiers: list[bytes],
    ) -> AckedRecipients | None:
        """*found*, ready to collect; None if it is not."""
        if found is None or found.is_collecting:
            return found
        # Somebody may get messages of two audiences, and in order, and has room for both together.
        if not found.is_disjoint or (opened and not opened[-1].is_disjoint):
            self._send_all(client, opened)
        if not self._qos1.has_room(found, size):
            return None
        if found.has_durable_member:  # what is stored is acknowledged by itself
            self._answer_all(client, opened, identifiers)
        found.is_collecting = True
        opened.append(found)
        return found

    def _answer_all(self, client: Client, opened: list[AckedRecipients], identifiers: list[bytes]) -> None:
        """Hand over what was collected, and acknowledge it."""
        stored = self._send_all(client, opened)
        if identifiers:
            self._qos1.send_pubacks(client, b"\x40\x02" + b"\x40\x02".join(identifiers), stored)
            identifiers.clear()

    def _send_all(self, client: Client, opened: list[AckedRecipients]) -> Any:
        """Hand over the QoS 1 packets that were collected; what was stored of the last ones, or None."""
        stored = None
        is_v5, client_id = client.version is Version.MQTT_5, client.client_id
        for recipients in opened:
            recipients.is_collecting = False
            if recipients.heads:
                stored = self._send(
                    recipients, MixedRun(recipients.heads, recipients.tails, is_v5, client_id)
                )
                recipients.heads, recipients.tails = [], []
        opened.clear()
        return stored

    def _take_run(
        self, client: Client, recipients: AckedRecipients, data: bytes, at: int, end: int, topic_end: int
    ) -> int:
        """QoS 1 packets that are like the one at *at* but for identifier and payload; where they end."""
        size, is_v5 = end - at, client.version is Version.MQTT_5
        number = count_uniform(data, at, size, data[at:topic_end])
        end = at + number * size
        if is_v5 and data[topic_end + 2 : end : size].count(0) != number:
            return at
        if not number or not self._qos1.has_room(recipients, end - at):
            return at
        end = at + min(number, recipients.free_slots) * size
        run = UniformRun(data[at:end], size, topic_end - at, is_v5, client.client_id)
        answer = run.encode_acks(PUBACK)
        if not answer:
            return at
        self._qos1.send_pubacks(client, answer, self._send(recipients, run))
        return end

    def _send(self, recipients: AckedRecipients, stretch: MixedRun | UniformRun) -> Any:
        """See Qos1Path.forward."""
        self._work += len(recipients.acked_members) * stretch.count // QOS1_PACKETS_PER_WORK
        return self._qos1.forward(recipients, stretch)

    # ---- PUBACK

    def _take_pubacks(self, client: Client, data: bytes, at: int) -> int:
        """PUBACKs in the order in which this lane has sent; where they end."""
        session = client.session
        assert session is not None
        inflight, begin = session.inflight, at
        while (run := inflight.qos1_runs) is not None:
            number = count_acknowledged(data, at, PUBACK, run)
            if not number:
                break
            session.complete_qos1_run(number)
            at += 4 * number
        if at > begin:
            self._qos1.resume_after_acks(client, session, (at - begin) // 4)
        return at

    def _take_pingreqs(self, client: Client, data: bytes, at: int) -> int:
        """PINGREQs, each of which is answered; where they end."""
        found = PINGREQS.match(data, at)
        if found is None:
            return at
        count = (found.end() - at) // 2
        client.output.put_control(PINGRESP * count, count)
        self._core.stats.messages_received += count
        return found.end()
