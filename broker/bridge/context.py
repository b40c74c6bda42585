"""What the parts of one bridge share: topic rules, identity, counters and logging."""

from __future__ import annotations

import logging
from hashlib import blake2b
from typing import Final

from broker.bridge.identity import Identity
from broker.bridge.rules import build_rules
from broker.config.bridge import LOOP_PROPERTY, Bridge
from broker.core.source import Sender
from broker.core.state import Core
from broker.hook.base import ClientInfo
from broker.hook.login import REPLY_PREFIX
from broker.packet.enums import Version
from broker.packet.message import Message
from broker.packet.packets import Properties
from broker.runtime.diagnostics import LogLimiter, quote

log = logging.getLogger("broker.bridge")

CLIENT_ID_PREFIX: Final = "$bridge/"
LOOP_DIGEST_BYTES: Final = 6
RETAIN: Final = "retain"  # log records have no RETAIN flag, so their unused ClientID field holds this instead


class BridgeContext:
    def __init__(self, core: Core, settings: Bridge) -> None:
        self.core = core
        self.settings = settings
        self.is_v5 = settings.version != "3.1.1"
        self.version = Version.MQTT_5 if self.is_v5 else Version.MQTT_3_1_1
        self.is_strict = core.config.protocol.disallowed_code_points == "reject"
        self.marks_messages = self.is_v5 and settings.loop_detection
        self.note_key = f"bridge/{settings.name}"  # also the prefix of the bridge's other notes
        self.identity = Identity(core, settings, f"{self.note_key}/client-id")
        self._use_client_id()
        info = ClientInfo(
            client_id=CLIENT_ID_PREFIX + settings.name,
            version=self.version,
            local=False,
            authenticated=True,
            protocol="bridge",
        )
        # The publisher of incoming messages.
        self.source = Sender("client", info.client_id, info, allows_answer=self._allows_answer)
        self.outgoing_rules, self.incoming_rules = build_rules(settings)
        self.is_connected = False
        # Also true while the bridge replaces a connection in order to send messages again.
        self.is_online = False
        self.sent = 0
        self.received = 0
        self.last_error = ""
        self.last_error_at = 0.0  # on the broker's clock
        self.incoming_problem = ""  # set while incoming messages have to wait
        self.refused_filters: dict[str, str] = {}  # with the reason, on the current connection
        self.granted_filters: dict[str, int] = {}  # with the requested QoS, on the current connection
        self._limiter = LogLimiter(log, core.clock)

    def load_identity(self) -> None:
        self.identity.load()
        self._use_client_id()
        if self.identity.is_from_another_host:
            client_id = quote(self.identity.client_id)
            log.info("bridge %s: keeping the ClientID %s from the store", self.settings.name, client_id)

    def _use_client_id(self) -> None:
        settings = self.settings
        client_id = self.identity.client_id
        self.state_topic = settings.state_topic.replace("{client_id}", client_id)
        self.local_state_topic = settings.local_state_topic.replace("{client_id}", client_id)
        self._mark_prefix = f"{client_id}\0{settings.address}\0".encode()

    def _allows_answer(self, response_topic: str) -> bool:
        """Return True if the remote side may direct a handler's result to this local topic."""
        if response_topic.startswith(REPLY_PREFIX):
            return True
        if any(rule.can_produce(response_topic) for rule in self.incoming_rules.all):
            return True
        is_open = not self.core.access.has_publish_rules
        return is_open and self.outgoing_rules.translate(response_topic) is not None

    def loop_digest(self, payload: bytes) -> str:
        """Return the value of this bridge's mark.

        It covers the payload, so that a reply which copies the request's properties is not a loop.
        """
        return blake2b(self._mark_prefix + payload, digest_size=LOOP_DIGEST_BYTES).hexdigest()

    def mark(self, message: Message) -> Properties | None:
        """Return the properties with this bridge's mark, or None if the message has the mark already."""
        if not self.marks_messages:
            return message.properties
        mark = (LOOP_PROPERTY, self.loop_digest(message.payload))
        pairs = message.properties.get("user_property", ())
        if mark in pairs:
            return None
        return {**message.properties, "user_property": [*pairs, mark]}

    def drop(self, message: Message | None, reason: str) -> None:
        self.core.dropped(self.source.client_id, message, reason)

    def warn(self, cause: str, text: str) -> None:
        """Record the last error, and log it at a limited rate. *cause* comes from a fixed set."""
        self.last_error = text
        self.last_error_at = self.core.clock()
        self._limiter.log(logging.WARNING, cause, text, "bridge %s: %s", self.settings.name, text)
