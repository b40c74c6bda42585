"""Runs the publish hooks ahead of the fast lane, and reports forwarded packets to `on_taken_run`.

`on_publish` and `on_publish_received` must see every message, but they usually let it pass. `HookPrecheck`
calls them for one packet after another. A message that passes unchanged and without waiting is *approved*,
and the approved packets are then forwarded together as bytes. Two rules hide this batching from hooks:

- Hooks run once per message. If a message has to go to the PUBLISH handler after all, its result is passed
  along in `client.optional.prechecked`.
- When a hook uses the broker, `flush_pending` first delivers the messages that were approved earlier.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from typing import Final

from broker.errors import MqttError
from broker.hook.context import ConnectionContext
from broker.mqtt.client import Client
from broker.mqtt.client_state import HookResult
from broker.mqtt.fastlane.current_read import CurrentRead
from broker.mqtt.fastlane.route_cache import RouteCache
from broker.mqtt.fastlane.runs import MQTT_5, PUBLISH_0, PUBLISH_1, TYPE_MASK
from broker.mqtt.fastlane.uniform import NEEDS_HANDLERS, UniformPath
from broker.mqtt.state import MqttState
from broker.packet.message import Message
from broker.packet.packets import NO_PROPERTIES, Publish
from broker.packet.raw import packet_bounds
from broker.packet.wire import TopicNames
from broker.runtime.timing import monotonic

HOOK_SECONDS_PER_READ: Final = 0.002  # after this, the handlers run the hooks, in time slices

PublishHandler = Callable[[MqttState, Client, Publish], Awaitable[None] | None]


class RunNotifier:
    """Tracks the part of a read that has not yet been reported to `on_taken_run` hooks."""

    def __init__(self, core: MqttState) -> None:
        self._on_taken_run = core.hooks.on_taken_run
        self._stats = core.stats
        self._start = 0
        self._publish_count_at_start = 0
        self.enabled = core.hooks.on_taken_run.is_handled

    def start_at(self, offset: int) -> None:
        """Exclude the packets before *offset* from the next report."""
        self._start = offset
        self._publish_count_at_start = self._stats.publish_received

    def notify(self, client: Client, data: bytes, end: int) -> None:
        """Report the packets up to *end*, if they include a PUBLISH."""
        count = self._stats.publish_received - self._publish_count_at_start
        start = self._start
        self._start = end
        if count and self.enabled:
            self._publish_count_at_start += count
            info = client.cached_info or client.info
            info.publish_received += count
            self._on_taken_run.notify(info, data[start:end], count)


class HookPrecheck:
    """Runs the publish hooks for QoS 0 and 1 packets without properties. Shared by all clients."""

    def __init__(
        self,
        core: MqttState,
        names: TopicNames,
        route_cache: RouteCache,
        read: CurrentRead,
        uniform: UniformPath,
        run_notifier: RunNotifier,
        consume_packets: Callable[[Client, bytes, int, bool, bool], int],
        handle_publish: PublishHandler,
    ) -> None:
        """*consume_packets* is `FastLane._consume_packets`."""
        hooks = core.hooks
        self._core = core
        self._hooks = hooks
        self._names = names
        self._route_cache = route_cache
        self._read = read
        self._uniform = uniform
        self._run_notifier = run_notifier
        self._consume_packets = consume_packets
        self._handle_publish = handle_publish
        self.clock: Callable[[], float] = monotonic
        # Only the handlers call `on_accepted` and let hooks delay an acknowledgement.
        self.enabled = hooks.inspects_publish and not (hooks.on_accepted.is_handled or hooks.may_hold_acks)

        self.active_client: Client | None = None  # set while hooks are running for its messages
        self._data = b""
        self._deadline = 0.0
        self._unchecked_topic = b""  # see `CurrentRead`, whose own field is reset by forwarding
        # The approved messages that have not been delivered yet, and their position in `_data`.
        self._approved: list[Message] = []
        self._approved_start = 0
        self._approved_end = 0

    def consume(self, client: Client, data: bytes, offset: int) -> int:
        """Handle the packets from *offset* on, of any type, and return the offset after them."""
        self._deadline = self.clock() + HOOK_SECONDS_PER_READ
        size = len(data)
        while offset < size and not client.is_closing:
            if data[offset] & TYPE_MASK != PUBLISH_0:
                start = offset
                offset = self._consume_packets(client, data, offset, True, False)  # up to the next PUBLISH
                if offset == start:
                    break
                continue
            self._unchecked_topic = b""
            offset = self._consume_publishes(client, data, offset)
            if self._unchecked_topic:
                if not self._read.authorize(client, self._unchecked_topic):
                    break
            elif offset < size and data[offset] & TYPE_MASK == PUBLISH_0:
                break
        return offset

    def _consume_publishes(self, client: Client, data: bytes, offset: int) -> int:
        """Run the hooks and forward the approved packets. Return the offset after those forwarded."""
        if client.optional.prechecked:
            return offset  # the hooks have already seen the next packet
        self.active_client = client
        self._data = data
        self._approved_start = offset
        self._approved_end = offset
        self._read.load_permissions(client)
        try:
            context = self._hooks.caller.contexts.for_connection(client.info)
            unapproved = context.run(self._run_hooks, context, client, data, offset)
            self._forward_approved(client)
            if unapproved is not None:
                message, result = unapproved
                _leave_to_handler(client, message, result)
        finally:
            self.active_client = None
            self._data = b""
            self._approved.clear()
        return self._approved_start

    def _run_hooks(
        self, context: ConnectionContext, client: Client, data: bytes, offset: int
    ) -> tuple[Message, HookResult] | None:
        """Approve packets from *offset* on. Return the first message not approved, with the hooks' result.

        The caller has entered *context*. Return None if the hooks approved every message they saw.
        """
        is_v5 = client.version is MQTT_5
        info = client.info
        client_id = client.client_id
        hooks = self._hooks
        clock = self.clock
        allowed_topics = self._read.allowed_topics
        accepts_qos1 = self._core.config.limits.maximum_qos > 0 and self._uniform.qos1.accepts_from(client)
        size = len(data)
        previous_topic = b""
        topic_name = ""
        while offset + 4 < size and client.close_reason is None:
            if data[offset] == PUBLISH_0:
                qos = 0
            elif data[offset] == PUBLISH_1 and accepts_qos1:
                qos = 1
            else:
                break
            length = data[offset + 1]
            topic_start = offset + 2
            if length > 0x7F:
                if not 0 < data[offset + 2] < 0x80:
                    break
                length = length & 0x7F | data[offset + 2] << 7
                topic_start = offset + 3
            end = topic_start + length
            topic_end = topic_start + 2 + (data[topic_start] << 8 | data[topic_start + 1])
            payload_start = topic_end + 2 * qos + is_v5
            if end > size or payload_start > end or (is_v5 and data[payload_start - 1]):
                break
            if qos and data[topic_end : topic_end + 2] == b"\0\0":
                break

            topic = data[topic_start:topic_end]
            if topic != previous_topic:
                topic_name = self._name_if_eligible(topic, is_v5, qos)
                if not topic_name:
                    break
                previous_topic = topic
            # Check every message, because the previous hook call may have withdrawn the permission.
            if allowed_topics is not None and topic not in allowed_topics:
                self._unchecked_topic = topic
                break
            if clock() > self._deadline:
                break

            payload = data[payload_start:end]
            message = Message(topic_name, payload, qos, False, NO_PROPERTIES, client_id)
            result: HookResult
            try:
                result = hooks.inspect_publish_in_context(context, info, message, None)
            except MqttError as refusal:
                result = refusal
            if result is not message or message.mark is not None:
                # The handler checks and reports the message as it was sent, whatever the hooks did to theirs.
                sent = Message(topic_name, payload, qos, False, NO_PROPERTIES, client_id)
                sent.mark = message.mark
                return sent, sent if result is message else result
            self._approved.append(message)
            self._approved_end = end
            offset = end
        return None

    def _name_if_eligible(self, topic: bytes, is_v5: bool, qos: int) -> str:
        """Return the Topic Name in an encoded topic, or "" if it is already known to need the handlers."""
        cache = self._route_cache
        routes = cache.qos_1[is_v5] if qos else cache.qos_0[is_v5]
        if topic in routes:
            return "" if routes[topic] is None else self._names[topic[2:]]
        return cache.name_if_eligible(topic)

    def _forward_approved(self, client: Client) -> None:
        """Forward the approved packets. Any that the fast lane cannot take are left to the handler."""
        messages = self._approved
        if not messages:
            return
        self._approved = []
        packets = self._data[self._approved_start : self._approved_end]
        self._route_cache.clear_if_stale()
        end = self._uniform.consume(client, packets)
        if end == NEEDS_HANDLERS:
            end = 0
        elif end < len(packets):
            end = self._consume_packets(client, packets, end, False, False)
        self._approved_start += end
        forwarded_count = len(messages)
        if end < len(packets):
            forwarded_count = _count_packets(packets, end)
            for message in messages[forwarded_count:]:
                copy = message.copy()  # a hook may have kept the message
                _leave_to_handler(client, copy, copy)
        if not self._run_notifier.enabled:  # otherwise the notifier counts them
            client.info.publish_received += forwarded_count

    def flush_pending(self) -> None:
        """Deliver all approved messages now, because a hook is about to observe or change the broker."""
        client = self.active_client
        if client is None:
            return
        self._forward_approved(client)
        self._run_notifier.notify(client, self._data, self._approved_start)
        prechecked = client.optional.prechecked
        while prechecked and not client.is_closing:
            message, _ = prechecked[0]  # the handler removes the entry
            self._handle_now(client, message)
        self._run_notifier.start_at(self._approved_start)

    def _handle_now(self, client: Client, message: Message) -> None:
        """Call the PUBLISH handler for the oldest approved packet, whose message is *message*."""
        data = self._data
        topic_start, end = packet_bounds(data, self._approved_start)
        self._approved_start = end
        packet = Publish(message.topic_name, message.payload, message.qos)
        if message.qos:
            topic_end = topic_start + 2 + (data[topic_start] << 8 | data[topic_start + 1])
            packet.packet_id = data[topic_end] << 8 | data[topic_end + 1]
        self._core.stats.messages_received += 1
        try:
            pause = self._handle_publish(self._core, client, packet)
        except MqttError as error:
            client.fail(error)
            return
        if pause is not None:
            # Flow control wants reading to pause, which only the read loop can do. Give it the next packet.
            self._deadline = float("-inf")
            if isinstance(pause, Coroutine):
                pause.close()


def _leave_to_handler(client: Client, message: Message, result: HookResult) -> None:
    optional = client.ensure_optional()
    if optional.prechecked is None:
        optional.prechecked = deque()
    optional.prechecked.append((message, result))


def _count_packets(data: bytes, end: int) -> int:
    count = 0
    offset = 0
    while offset < end:
        _, offset = packet_bounds(data, offset)
        count += 1
    return count
