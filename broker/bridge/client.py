"""Configure a paho-mqtt client, and convert between its properties and the broker's."""

from __future__ import annotations

import os
import ssl
from typing import Any, Literal

from broker.bridge.context import BridgeContext
from broker.config.bridge import Bridge, RemoteAddress
from broker.errors import ConfigError, ReasonCode
from broker.packet.message import Message
from broker.packet.wire import read_binary, read_varint
from broker.session.session import NEVER_EXPIRES_INTERVAL

try:
    from paho.mqtt.client import Client, MQTTv5, MQTTv311, error_string
    from paho.mqtt.enums import CallbackAPIVersion, MQTTErrorCode
    from paho.mqtt.packettypes import PacketTypes
    from paho.mqtt.properties import Properties as PahoProperties
    from paho.mqtt.subscribeoptions import SubscribeOptions
except ImportError:
    raise ConfigError(
        "bridges need paho-mqtt 2: pip install '.[bridge]' in pybroker's source folder"
    ) from None

RECEIVE_MAXIMUM = 1000
QOS_BITS = 0b0110
FORWARDED_PROPERTIES = {
    "payload_format_indicator": "PayloadFormatIndicator",
    "message_expiry_interval": "MessageExpiryInterval",
    "content_type": "ContentType",
    "response_topic": "ResponseTopic",
    "correlation_data": "CorrelationData",
    "user_property": "UserProperty",
}


def tls_context(settings: Bridge) -> ssl.SSLContext:
    """Load the bridge's TLS files. Raise ConfigError."""
    files = f"ca {settings.ca}"
    try:
        if os.path.isdir(settings.ca):
            context = ssl.create_default_context(capath=settings.ca)
        else:
            context = ssl.create_default_context(cafile=settings.ca or None)
        if settings.certificate:
            files = f"certificate {settings.certificate} or key {settings.key or settings.certificate}"
            context.load_cert_chain(settings.certificate, settings.key or None, password="")  # never prompt
    except OSError as error:
        raise ConfigError(f"bridge {settings.name}: cannot load {files}: {error.strerror}") from None
    context.check_hostname = settings.check_hostname
    if settings.alpn:
        context.set_alpn_protocols([settings.alpn])
    return context


class BridgeClient(Client):
    """A client for one connection. The bridge decides when to acknowledge, resend and reconnect."""

    def __init__(self, context: BridgeContext, address: RemoteAddress) -> None:
        settings = context.settings
        super().__init__(
            CallbackAPIVersion.VERSION2,
            context.remote_client_id,
            clean_session=None if context.is_v5 else settings.clean_start,
            protocol=MQTTv5 if context.is_v5 else MQTTv311,
            transport="websockets" if address.websocket_path else "tcp",
            reconnect_on_failure=False,
            manual_ack=True,
        )
        self._context = context
        self._address = address
        self.property_blocks: dict[int, bytes] = {}  # by Packet Identifier, until `on_message` takes them
        self.max_inflight_messages_set(0)
        if address.websocket_path:
            self.ws_set_options(address.websocket_path)
        if settings.user_name:
            self.username_pw_set(settings.user_name, settings.password or None)
        if settings.bridge_bit and not context.is_v5:
            self.enable_bridge_mode()
        if settings.state_topic:
            self.will_set(settings.state_topic, b"0", 1, settings.retain)

    def open_socket(self) -> None:
        """Connect and queue CONNECT. This blocks. TLS files are read each time, so renewals apply."""
        settings = self._context.settings
        if self._address.uses_tls:
            self.tls_set_context(tls_context(settings))
        options: dict[str, Any] = {}
        if self._context.is_v5:
            properties = _new_properties(PacketTypes.CONNECT)
            properties.SessionExpiryInterval = 0 if settings.clean_start else NEVER_EXPIRES_INTERVAL
            properties.ReceiveMaximum = RECEIVE_MAXIMUM
            options = {"clean_start": settings.clean_start, "properties": properties}
        self.connect(self._address.host, self._address.port, settings.keep_alive, **options)

    def apply_server_keep_alive(self, properties: object) -> None:
        """paho-mqtt 2.1 ignores this property of CONNACK."""
        self._keepalive = getattr(properties, "ServerKeepAlive", 0) or self._context.settings.keep_alive

    def send(self, message: Message) -> int:
        """Queue a PUBLISH and return its message ID."""
        properties = None
        if message.properties:
            properties = _new_properties(PacketTypes.PUBLISH)
            for name, value in message.properties.items():
                if name in FORWARDED_PROPERTIES:
                    value = list(value) if name == "user_property" else value
                    setattr(properties, FORWARDED_PROPERTIES[name], value)
        return self.publish(message.topic_name, message.payload, message.qos, message.retain, properties).mid

    def add_subscription(self, topic_filter: str, qos: int, is_known: bool) -> int | None:
        """Queue a SUBSCRIBE and return its message ID."""
        if not self._context.is_v5:
            return self.subscribe(topic_filter, qos)[1]
        # Retained messages are fetched again only by a broker that has forgotten the subscription.
        handling = (
            SubscribeOptions.RETAIN_SEND_IF_NEW_SUB if is_known else SubscribeOptions.RETAIN_SEND_ON_SUBSCRIBE
        )
        options = SubscribeOptions(qos, noLocal=True, retainAsPublished=True, retainHandling=handling)
        return self.subscribe(topic_filter, options=options)[1]

    def check(self, result: int) -> None:
        """Raise ConnectionError if a call that returned *result* has ended the connection."""
        if result or self.socket() is None:
            raise ConnectionError(error_string(result).rstrip(".").lower())

    def _handle_publish(self) -> MQTTErrorCode:
        # The Receiver decodes the properties. paho ends the connection over valid text such as U+FEFF, so
        # the remote broker would repeat that message for ever.
        if self._context.is_v5:
            body = bytes(self._in_packet["packet"])
            _, topic_end = read_binary(body, 0)
            has_packet_id = self._in_packet["command"] & QOS_BITS
            start = topic_end + (2 if has_packet_id else 0)
            length, block_start = read_varint(body, start)
            end = block_start + length
            self.property_blocks[int.from_bytes(body[topic_end:start])] = body[block_start:end]
            self._in_packet["packet"] = bytearray(body[:start] + b"\0" + body[end:])
        return super()._handle_publish()

    def _handle_pubackcomp(self, cmd: Literal["PUBACK", "PUBCOMP"]) -> MQTTErrorCode:
        # mosquitto's message_size_limit answers with 0x95, which is not a PUBACK code. paho would raise an
        # error on every attempt, and the message would block the backlog.
        body = self._in_packet["packet"]
        if len(body) > 2 and body[2] == ReasonCode.PACKET_TOO_LARGE:
            self._in_packet["packet"] = body[:2] + bytes([ReasonCode.PAYLOAD_FORMAT_INVALID]) + body[3:]
        return super()._handle_pubackcomp(cmd)


def _new_properties(packet_type: int) -> Any:
    constructor: Any = PahoProperties  # its attributes are dynamic
    return constructor(packet_type)
