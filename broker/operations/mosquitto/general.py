"""Translate limits and protocol settings."""

from __future__ import annotations

import re
from collections import defaultdict
from typing import Any

from broker.config import every_setting
from broker.config.limits import SMALL_CLIENT_WINDOW
from broker.config.schema import DAY
from broker.errors import ConfigError
from broker.operations.mosquitto.directives import LOGIN_SECONDS
from broker.operations.mosquitto.parser import MosquittoConfig
from broker.operations.mosquitto.scope import Scope, Table
from broker.packet.reader import MAXIMUM_PACKET_SIZE
from broker.session.session import NEVER_EXPIRES_INTERVAL

HEADER_ALLOWANCE_BYTES = 1 << 17  # for the topic and the properties
VERSION_SETTINGS = {"3": "mqtt_3_1", "4": "mqtt_3_1_1", "5": "mqtt_5"}
SECONDS_PER_UNIT = {"s": 1, "h": 3600, "d": DAY, "w": 7 * DAY, "m": 30 * DAY, "y": 365 * DAY}
IMPLIED_WINDOW_NOTE = (
    f"without max_inflight_messages, a client that names no Receive Maximum gets {SMALL_CLIENT_WINDOW} "
    "messages at a time, as in mosquitto 2.0.20 (2.0.11 sends more), until it falls far behind; "
    "if a consumer acknowledges in batches, as Telegraf does, "
    "raise that directive or limits.default_receive_maximum"
)
QUEUE_COUNT_NOTE = (
    "this limit can drop part of a burst sooner than in mosquitto, even for a prompt subscriber, if its "
    "Receive Maximum or max_inflight_messages is small; without the directive, publishers are slowed instead"
)

# The setting for each numeric directive, and the value that 0 stands for. With None, the default stays.
NUMBERS = {
    "global_max_clients": ("capacity.maximum_sessions", None),
    "global_max_connections": ("capacity.maximum_connections", None),
    "max_inflight_messages": ("limits.outbound_receive_maximum", 65535),
    "max_keepalive": ("limits.server_keep_alive", 0),
    "max_packet_size": ("limits.maximum_packet_size", MAXIMUM_PACKET_SIZE),
    "max_queued_bytes": ("limits.maximum_queued_bytes", None),
    "max_queued_messages": ("limits.maximum_queued_messages", 0),
    "memory_limit": ("capacity.maximum_bytes", None),
    "message_size_limit": ("limits.maximum_payload_size", 0),
    "sys_interval": ("capacity.sys_interval", 0),
    "websockets_headers_size": ("websocket.maximum_header_size", None),
}
FLAGS = {"queue_qos0_messages": "limits.queue_qos_0", "retain_available": "limits.retain_available"}
LISTENER_NUMBERS = {
    "max_qos": "limits.maximum_qos",
    "max_topic_alias": "limits.topic_alias_maximum",
    "max_topic_alias_broker": "limits.outbound_topic_alias_maximum",
}


def translate_general(config: MosquittoConfig) -> Table:
    general = config.general
    table: Table = defaultdict(dict)
    for name, (key, unlimited) in NUMBERS.items():
        number = general.number(name)
        if number and name == "max_packet_size":
            number = min(number, MAXIMUM_PACKET_SIZE)
        if number == 0 and unlimited is None:
            general.say("note", name, f"the default of {key} applies")
        elif number is not None:
            _put(table, key, number or unlimited, general, name)
    for name, key in FLAGS.items():
        if (flag := general.flag(name)) is not None:
            _put(table, key, flag, general, name)
    if general.number("sys_interval") == 0:
        table["protocol"]["sys_topics"] = False
    limits = table["limits"]
    if "maximum_payload_size" in limits:
        needed = (limits["maximum_payload_size"] or MAXIMUM_PACKET_SIZE) + HEADER_ALLOWANCE_BYTES
        if needed > every_setting()["limits.maximum_packet_size"].default:
            limits.setdefault("maximum_packet_size", min(needed, MAXIMUM_PACKET_SIZE))
    if general.last("max_inflight_messages") is None:
        limits["default_receive_maximum"] = SMALL_CLIENT_WINDOW
        general.say("note", "max_inflight_messages", IMPLIED_WINDOW_NOTE)
    if limits.get("maximum_queued_messages"):
        limits["drop_beyond_count"] = True
        general.say("note", "max_queued_messages", QUEUE_COUNT_NOTE)
    limits["session_expiry_interval"] = limits["session_expiry_interval_3x"] = _session_expiry(general)
    limits["connect_timeout"] = LOGIN_SECONDS
    _add_listener_limits(table, config)
    table["protocol"] |= _protocol_versions(config.listeners)
    table["protocol"]["sys_format"] = "mosquitto"
    # mosquitto lets any user take a ClientID over, and its saved sessions do not reliably name their users.
    table["protocol"]["takeover"] = "any"
    table["protocol"]["strict_acl"] = False
    return dict(table)


def _put(table: Table, key: str, value: Any, scope: Scope, name: str) -> None:
    section, _, setting = key.partition(".")
    try:
        table[section][setting] = every_setting()[key].accept(value)
    except ConfigError:
        scope.say("error", name, f"{key} must be {every_setting()[key].allowed()}")


def _add_listener_limits(table: Table, config: MosquittoConfig) -> None:
    """pybroker has these limits once, not for each listener."""
    listeners = config.listeners
    for name, key in LISTENER_NUMBERS.items():
        values = {each: value for each in listeners if (value := each.number(name)) is not None}
        if values:
            strictest = min(values, key=values.__getitem__)
            _put(table, key, values[strictest], strictest, name)
            if len(listeners) > 1:
                strictest.say("warning", name, "applies to all listeners")
    for security in map(config.security_of, listeners):
        if security.flag("allow_zero_length_clientid") is False:
            table["limits"]["zero_length_client_id"] = False
    counts = {each: count for each in listeners if (count := each.number("max_connections"))}
    outcome = "not applied, since another listener has no limit"
    if len(counts) == len(listeners):
        total = sum(counts.values())
        table["capacity"]["maximum_connections"] = min(
            total, table["capacity"].get("maximum_connections", total)
        )
        outcome = "the listeners share the sum of their limits"
    if len(listeners) > 1:
        for listener in counts:
            listener.say("warning", "max_connections", f"{outcome} (capacity.maximum_connections)")


def _protocol_versions(listeners: list[Scope]) -> Table:
    """Turn off the versions that no listener accepts."""
    accepted = {}
    for listener in listeners:
        directive = listener.last("accept_protocol_versions")
        levels = set(directive.word.replace(",", " ").split() if directive else VERSION_SETTINGS)
        if not levels or not levels <= VERSION_SETTINGS.keys():
            listener.say("error", "accept_protocol_versions", "expected a list of 3, 4 and 5")
        accepted[listener] = levels
    anywhere = set().union(*accepted.values())
    for listener, levels in accepted.items():
        if levels != anywhere:
            text = "this listener also accepts the versions of the others"
            listener.say("warning", "accept_protocol_versions", text)
    return {setting: False for level, setting in VERSION_SETTINGS.items() if level not in anywhere}


def _session_expiry(general: Scope) -> int:
    directive = general.last("persistent_client_expiration")
    if directive is not None:
        if found := re.fullmatch(r"([1-9][0-9]{0,9})([shdwmy])", general.report.read_words(directive)):
            return min(int(found[1]) * SECONDS_PER_UNIT[found[2]], NEVER_EXPIRES_INTERVAL)
        general.report.add("error", directive, "expected a number followed by s, h, d, w, m or y")
    return NEVER_EXPIRES_INTERVAL
