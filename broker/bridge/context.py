"""What the parts of one bridge share: topic rules, identity, counters and logging."""

from __future__ import annotations

import hashlib
import logging
import socket
from typing import NamedTuple

from broker.config.bridge import Bridge
from broker.core.source import Sender
from broker.core.state import Core
from broker.diagnostics import LogLimiter
from broker.hook.base import ClientInfo
from broker.packet.enums import Version
from broker.packet.message import Message
from broker.packet.packets import Properties
from broker.topic.match import match

log = logging.getLogger("broker.bridge")

LOOP_PROPERTY = "pybroker-via"


class Rule(NamedTuple):
    """One direction of a [[bridges.topics]] table."""

    topic_filter: str  # including the old prefix
    old_prefix: str
    new_prefix: str
    qos: int
    is_two_way: bool


def translate(rules: list[Rule], topic_name: str) -> tuple[str, int] | None:
    """Return the topic on the other side and the highest QoS, or None if no rule applies."""
    for rule in rules:
        if topic_name.startswith(rule.old_prefix) and match(rule.topic_filter, topic_name):
            new_name = rule.new_prefix + topic_name.removeprefix(rule.old_prefix)
            if new_name:
                return new_name, rule.qos
    return None


class BridgeContext:
    def __init__(self, core: Core, settings: Bridge) -> None:
        self.core = core
        self.settings = settings
        self.is_v5 = settings.version != "3.1.1"
        self.is_strict = core.config.protocol.disallowed_code_points == "reject"
        self.remote_client_id = settings.client_id or f"{socket.gethostname()}.{settings.name}"
        info = ClientInfo(
            client_id=f"$bridge/{settings.name}",
            version=Version.MQTT_5 if self.is_v5 else Version.MQTT_3_1_1,
            local=False,
            authenticated=True,
            protocol="bridge",
        )
        self.source = Sender("client", info.client_id, info)  # the publisher of incoming messages
        self.outgoing_rules: list[Rule] = []
        self.incoming_rules: list[Rule] = []
        for topic in settings.topics:
            local, remote = topic.local_prefix, topic.remote_prefix
            is_two_way = topic.direction == "both"
            if topic.direction != "in":
                self.outgoing_rules.append(Rule(local + topic.filter, local, remote, topic.qos, is_two_way))
            if topic.direction != "out":
                self.incoming_rules.append(Rule(remote + topic.filter, remote, local, topic.qos, is_two_way))
        self.is_connected = False
        self.sent = 0
        self.received = 0
        self._identity = f"{self.remote_client_id}\0{settings.address}\0".encode()
        self._limiter = LogLimiter(log, core.clock)

    def mark(self, message: Message) -> Properties | None:
        """Return the properties with this bridge's mark, or None if the message has the mark already.

        The mark covers the payload, so that a reply which copies the request's properties is not a loop.
        """
        if not (self.is_v5 and self.settings.loop_detection):
            return message.properties
        mark = (LOOP_PROPERTY, hashlib.blake2b(self._identity + message.payload, digest_size=6).hexdigest())
        pairs = message.properties.get("user_property", ())
        if mark in pairs:
            return None
        return {**message.properties, "user_property": [*pairs, mark]}

    def drop(self, message: Message, reason: str) -> None:
        self.core.dropped(self.source.client_id, message, reason)

    def warn(self, cause: str, text: str) -> None:
        """Log a rate-limited warning. *cause* comes from a fixed set."""
        self._limiter.log(logging.WARNING, cause, text, "bridge %s: %s", self.settings.name, text)
