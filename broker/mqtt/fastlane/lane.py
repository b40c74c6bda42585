"""Handles the packets of one read as bytes, without creating an object for each.

The fast lane is only an optimization. It makes no policy decisions: at the first packet that might be
refused, dropped, changed or slowed down, it returns the remaining bytes to the packet handlers. Malformed
packets take the same route. tests/mqtt/fastlane checks that clients see the same result with and without it.

`FastLane` passes consecutive packets of one kind to the matching *path*:

    qos0.py, qos1.py    PUBLISH without RETAIN or DUP
    uniform.py          the same, when a read has one plain packet, or many with identical headers
    appends.py          QoS 1 PUBLISH to a queue
    retained.py         QoS 0 PUBLISH with RETAIN
    acks.py             PUBACK from subscribers

The fast lane answers PINGREQ itself, because the handlers would also decode the packets that follow it.

A path's `consume` method returns the offset of the first packet that it did not handle. Recipients come from
route_cache.py, and hook_precheck.py runs the publish hooks beforehand. The loops parse packet headers inline,
because a function call per packet would be a large part of their cost; see runs.py for the layout.
"""

from __future__ import annotations

import re
from typing import Final

from broker.config import changed_settings
from broker.mqtt.client import Client
from broker.mqtt.client_state import Phase
from broker.mqtt.fastlane.acks import AckPath
from broker.mqtt.fastlane.appends import AppendPath
from broker.mqtt.fastlane.current_read import CurrentRead
from broker.mqtt.fastlane.hook_precheck import HookPrecheck, PublishHandler, RunNotifier
from broker.mqtt.fastlane.properties import PropertyBlockCache, expand_topic_aliases
from broker.mqtt.fastlane.qos0 import Qos0Path
from broker.mqtt.fastlane.qos1 import Qos1Path
from broker.mqtt.fastlane.retained import RetainedPath
from broker.mqtt.fastlane.route_cache import RouteCache
from broker.mqtt.fastlane.runs import (
    MAX_FAST_LANE_PACKET_BYTES,
    PINGREQ,
    PUBLISH_0,
    PUBLISH_1,
    PUBLISH_RETAINED,
    TYPE_MASK,
)
from broker.mqtt.fastlane.uniform import NEEDS_HANDLERS, UniformPath
from broker.mqtt.gate import PUBACK
from broker.mqtt.output import NO_BACKPRESSURE
from broker.mqtt.state import MqttState
from broker.packet.wire import TopicNames
from broker.store.order import Action

CONNECTED: Final = Phase.CONNECTED
SUBSCRIBE: Final = 0x82
PINGREQS: Final = re.compile(rb"(?:\xc0\0)++")  # possessive, so that it keeps no state for backtracking
PINGRESP: Final = b"\xd0\0"

# Bounds the time for which one client occupies the event loop. One unit of work is the cost of passing one
# slice of QoS 0 packets to one recipient.
MAX_WORK_PER_READ: Final = 20_000
PERMISSION_CHECK_WORK: Final = 50

# The rules that the fast lane follows, or that do not concern it. It would skip any other, so a hook with
# another event, or another setting that has been changed, turns it off. ARCHITECTURE.md has the steps.
KNOWN_EVENTS: Final = """get_retained may_join_group may_move_group may_publish on_accepted on_auth on_connack
    on_connect on_connected on_disconnect on_dropped on_publish on_publish_received on_session
    on_session_created on_session_ended on_session_resumed on_store_failed on_store_recovered on_subscribe
    on_subscribed on_taken on_taken_back on_taken_run on_unsubscribe on_unsubscribed still_held store_retained
    sys_values user_may_receive"""
KNOWN_SECTIONS: Final = """listen hooks routers uvloop user transport listeners auth proxy tls websocket acl
    dynamic_security http store cluster cable channels queues streams broadcast bridges forwards dedup
    message_log log"""
KNOWN_SETTINGS: Final = {
    "limits": """receive_maximum maximum_packet_size maximum_payload_size topic_alias_maximum maximum_qos
        retain_available wildcard_subscription_available subscription_identifier_available
        shared_subscription_available session_expiry_interval session_expiry_interval_3x server_keep_alive
        server_keep_alive_3x maximum_client_id_bytes zero_length_client_id maximum_topic_bytes
        maximum_topic_levels maximum_subscriptions maximum_user_properties maximum_filters maximum_takeovers
        takeover_period outbound_receive_maximum default_receive_maximum outbound_topic_alias_maximum
        maximum_outbound_packets maximum_outbound_bytes maximum_queued_messages maximum_queued_bytes
        drop_beyond_count queue_full stall_timeout queue_qos_0 connect_timeout authentication_timeout
        partial_packet_timeout send_timeout""",
    "protocol": """mqtt_3_1 mqtt_3_1_1 mqtt_5 bridge_bit anonymous strict_acl takeover re_authentication
        re_check_subscriptions silent_refusal disallowed_code_points dollar_topics sys_topics sys_format
        authorize_will refused_filter_3_1 shared_subscriptions_3x overlap validate_payload_format
        refused_publish_3x refused_publish_qos_0 shared_choice shared_unacknowledged reason_strings
        response_information""",
    "capacity": """maximum_connections maximum_connections_per_address maximum_connections_per_user
        maximum_connect_rate maximum_sessions maximum_retained_messages maximum_retained_bytes maximum_bytes
        hook_timeout fast_lane stay_awake wakeup_interval grace_time sweep_interval sys_interval""",
}


class FastLane:
    """The entry point of the fast lane. It is shared by all clients and runs in the event loop's thread."""

    def __init__(self, core: MqttState, names: TopicNames, handle_publish: PublishHandler) -> None:
        """*names* is the cache of decoded Topic Names that the packet readers use."""
        limits = core.config.limits
        hooks = core.hooks
        self._budget = core.budget
        self._stats = core.stats
        self.route_cache = RouteCache(core, names)
        self._read = CurrentRead(core, self.route_cache)
        self._blocks = PropertyBlockCache(core.config, names)
        self._qos0 = Qos0Path(core, self.route_cache, self._read, self._blocks)
        self._qos1 = Qos1Path(core, self.route_cache, self._read, self._blocks)
        self._retained = RetainedPath(core, self.route_cache, self._read, self._qos0)
        self._uniform = UniformPath(core, self.route_cache, self._read, self._qos1)
        self._appends = AppendPath(core, self.route_cache)
        self._acks = AckPath(core, self._read)
        self._run_notifier = RunNotifier(core)
        self.precheck = HookPrecheck(
            core, names, self.route_cache, self._read, self._uniform, self._run_notifier,
            self._consume_packets, handle_publish,
        )  # fmt: skip

        self._has_publish_hooks = hooks.inspects_publish
        # Only the handlers can make an acknowledgement wait for a hook.
        self._maximum_qos = 0 if hooks.may_hold_acks else limits.maximum_qos
        self.uniform_first_bytes: tuple[int, ...] = ()
        if not hooks.inspects_publish:
            self.uniform_first_bytes = (PUBLISH_0, PUBLISH_1) if self._maximum_qos else (PUBLISH_0,)
        changed = [key.partition(".") for key in changed_settings(core.config)]
        by_name = [(section, name) for section, _, name in changed if section not in KNOWN_SECTIONS.split()]
        self.enabled = (
            all(name in KNOWN_SETTINGS.get(section, "").split() for section, name in by_name)
            and all(hook.provides.issubset(KNOWN_EVENTS.split()) for hook in hooks.all)
            and not hooks.observes_each_message
            and limits.maximum_packet_size >= MAX_FAST_LANE_PACKET_BYTES
        )

    def consume(self, client: Client, data: bytes) -> bytes:
        """Handle the leading packets of *data*, and return the bytes that are left for the handlers."""
        if client.session is None or client.phase is not CONNECTED or client.close_reason is not None:
            return data
        if (
            self.precheck.active_client is not None
        ):  # a hook caused this read, and the fast lane is not reentrant
            return data

        # Under pressure only PUBACK is handled here, because it frees memory and needs no reply.
        output = client.output
        pubacks_only = False
        if (
            output.gate
            or output.backpressure is not NO_BACKPRESSURE
            or self._budget.used >= self._budget.low_threshold
        ):
            pubacks_only = (
                output.blocked or not self._budget.allows(Action.KEEP_QOS_0) or output.should_pause_reading
            )
        if pubacks_only and data[0] != PUBACK:
            return data
        aliases = client.optional.inbound_aliases
        if aliases is not None:
            data = self._expand_aliases(aliases.names, data)

        others_received = self._stats.publish_received - client.publish_received
        notifier = self._run_notifier
        if notifier.enabled:
            notifier.start_at(0)
        offset = 0
        if not pubacks_only and data[0] in self.uniform_first_bytes:
            offset = self._uniform.consume(client, data)
            if offset == NEEDS_HANDLERS:
                return data
        elif data[0] == PUBACK:
            offset = self._acks.consume_run_pubacks(client, client.session, data, 0)
        if offset < len(data) and data[offset] != SUBSCRIBE:
            offset = self._consume_mixed(client, data, offset, pubacks_only)
        client.publish_received = self._stats.publish_received - others_received
        if notifier.enabled:
            notifier.notify(client, data, offset)
        return data[offset:]

    def _expand_aliases(self, topic_names: dict[int, str], data: bytes) -> bytes:
        """Replace the Topic Aliases in the leading packets of *data* with their Topic Names."""
        if data[2:4] != b"\0\0" and data[3:5] != b"\0\0":  # the first packet has no empty Topic Name
            return data
        packets, end = expand_topic_aliases(data, topic_names, self._blocks.split_alias)
        return packets + data[end:] if end else data

    def _consume_mixed(self, client: Client, data: bytes, offset: int, pubacks_only: bool) -> int:
        """Handle packets of any kind, running the publish hooks if there are any."""
        self.route_cache.begin_read()
        try:
            if self.precheck.enabled and not pubacks_only:
                return self.precheck.consume(client, data, offset)
            return self._consume_packets(client, data, offset, self._has_publish_hooks, pubacks_only)
        except BaseException:
            self.route_cache.clear()  # the cached recipients may hold packets that were never flushed
            raise

    def _consume_packets(
        self, client: Client, data: bytes, offset: int, stop_at_publish: bool, pubacks_only: bool
    ) -> int:
        """Pass each group of packets to its path, until a path stops at a packet of its own kind."""
        read = self._read
        read.work_left = MAX_WORK_PER_READ
        read.load_permissions(client)
        size = len(data)
        first_byte = -1
        while offset < size and data[offset] != first_byte:
            first_byte = data[offset]
            if first_byte == PUBACK:
                offset = self._acks.consume_pubacks(client, data, offset)
            elif pubacks_only or (stop_at_publish and first_byte & TYPE_MASK == PUBLISH_0):
                break
            elif first_byte == PUBLISH_0:
                offset = self._qos0.consume(client, data, offset)
            elif first_byte == PUBLISH_1 and self._maximum_qos:
                offset = self._qos1.consume(client, data, offset)
                if offset < size and self._appends.enabled:
                    offset = self._appends.consume(client, data, offset)
            elif first_byte == PUBLISH_RETAINED and self._retained.enabled:
                offset = self._retained.consume(client, data, offset)
            elif first_byte == PINGREQ:
                offset = self._answer_pings(client, data, offset)
            else:
                break
            if read.unchecked_topic and read.authorize(client, read.unchecked_topic):
                read.work_left -= PERMISSION_CHECK_WORK
                first_byte = -1  # the path stopped only for this permission, so let it continue
        return offset

    def _answer_pings(self, client: Client, data: bytes, offset: int) -> int:
        """Answer the PINGREQ packets from *offset* on, and return the offset after them."""
        pings = PINGREQS.match(data, offset)
        if pings is None:
            return offset
        count = (pings.end() - offset) // 2
        client.output.put_control(PINGRESP * count, count)
        self._stats.messages_received += count
        return pings.end()
