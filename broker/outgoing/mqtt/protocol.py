"""The client's side of one MQTT connection, without I/O or a clock.

A shell owns the socket. It passes what it reads to `ClientProtocol.receive`, writes what the protocol gives
to its callback, and does all waiting: for answers, for room below Receive Maximum, and for Keep Alive.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from broker.errors import MqttError, PacketTooLarge, ProtocolError, ReasonCode
from broker.outgoing.mqtt.decoder import Decoder, InvalidPublish
from broker.outgoing.mqtt.errors import ConnectionEnded, ConnectRefused, describe_reason
from broker.packet.codec import encode
from broker.packet.packets import (
    Connack,
    Connect,
    Disconnect,
    Packet,
    Pingresp,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    Suback,
    Subscribe,
    Unsuback,
    Unsubscribe,
)
from broker.packet.raw import MAX_PACKET_ID
from broker.packet.reader import MAXIMUM_PACKET_SIZE

FIRST_FAILURE_CODE: Final = 0x80
REASON_BY_RETURN_CODE: Final = {
    1: ReasonCode.UNSUPPORTED_PROTOCOL_VERSION,
    2: ReasonCode.CLIENT_IDENTIFIER_NOT_VALID,
    3: ReasonCode.SERVER_UNAVAILABLE,
    4: ReasonCode.BAD_USER_NAME_OR_PASSWORD,
    5: ReasonCode.NOT_AUTHORIZED,
}

Acknowledgement = Puback | Pubrec | Pubcomp


class ServerLimits(NamedTuple):
    """The limits in CONNACK. An MQTT 3 server announces none."""

    receive_maximum: int = 65535
    maximum_packet_size: int = MAXIMUM_PACKET_SIZE
    maximum_qos: int = 2
    retain_available: bool = True


class Answer(NamedTuple):
    """The packet that completes a `request`, with the *waiter* that the shell gave."""

    waiter: Any
    packet: Acknowledgement | Suback | Unsuback


Event = Packet | InvalidPublish | Answer


class ClientProtocol:
    """Encodes for one server, and matches its answers to requests. *write* receives the bytes to send.

    Attributes:
        connect_packet: The encoded CONNECT, which the shell sends first.
        connack: The server's CONNACK, once `is_accepted`.
        limits: The limits that it announces.
        keep_alive: In seconds. The server's value replaces the client's [MQTT-3.2.2-21].
        request_ids: The Packet Identifiers that `request` uses.
        waiters: Those of the unanswered requests, oldest first, by Packet Identifier.
        ending: Set when the server has refused, disconnected or broken the protocol.
    """

    def __init__(
        self,
        packet: Connect,
        strict: bool,
        write: Callable[[bytes], None],
        maximum_bytes: int = MAXIMUM_PACKET_SIZE,
    ) -> None:
        self.version = packet.version
        self.connect_packet = encode(packet, packet.version)
        self.is_accepted = False
        self.connack = Connack()
        self.limits = ServerLimits()
        self.keep_alive = packet.keep_alive
        self.request_ids = range(1, MAX_PACKET_ID + 1)
        self.waiters: dict[int, Any] = {}
        self.ending: ConnectionEnded | None = None
        self._write = write
        self._decoder = Decoder(packet.version, strict, maximum_bytes)
        self._request_count = 0
        self._publishing_ids: set[int] = set()

    def send(self, packet: Packet) -> None:
        """Encode and write *packet*. Raise PacketTooLarge or ValueError."""
        data = encode(packet, self.version)
        limit = self.limits.maximum_packet_size
        if len(data) > limit:
            raise PacketTooLarge(f"the packet has {len(data)} bytes, but the server accepts only {limit}")
        self._write(data)

    def request(self, packet: Publish | Subscribe | Unsubscribe, waiter: object) -> None:
        """Give *packet* a free identifier and `send` it. `receive` will return an Answer with *waiter*."""
        packet.packet_id = self._new_request_id()
        self.send(packet)
        self.waiters[packet.packet_id] = waiter
        if isinstance(packet, Publish):
            self._publishing_ids.add(packet.packet_id)

    def receive(self, data: bytes) -> list[Event]:
        """Return the answers and other packets that *data* completes. Handle them before `ending`."""
        packets: list[Packet | InvalidPublish] = []
        events: list[Event] = []
        if self.ending is not None:
            return events
        try:
            try:
                self._decoder.feed(data, packets)
            finally:  # the packets before an invalid one still count
                self._handle(packets, events)
        except ConnectionEnded as ending:
            self.ending = ending
        except MqttError as error:
            self.ending = ConnectionEnded(f"the server sent an invalid MQTT packet: {error}", by_server=False)
        return events

    def _new_request_id(self) -> int:
        for _ in self.request_ids:
            packet_id = self.request_ids[self._request_count % len(self.request_ids)]
            self._request_count += 1
            if packet_id not in self.waiters:
                return packet_id
        raise ValueError(f"all {len(self.request_ids)} packet identifiers are in use")

    def _handle(self, packets: list[Packet | InvalidPublish], events: list[Event]) -> None:
        if packets and not self.is_accepted:
            self._accept(packets.pop(0))
            events.append(self.connack)
        for packet in packets:
            if isinstance(packet, (Puback, Pubrec, Pubcomp)):
                if packet.packet_id in self._publishing_ids:
                    self._continue_publish(packet, events)
                else:
                    events.append(packet)
            elif isinstance(packet, (Publish, InvalidPublish, Pubrel, Pingresp)):
                events.append(packet)
            elif isinstance(packet, (Suback, Unsuback)) and packet.packet_id not in self._publishing_ids:
                is_awaited = packet.packet_id in self.waiters
                events.append(Answer(self.waiters.pop(packet.packet_id), packet) if is_awaited else packet)
            elif isinstance(packet, Disconnect):
                text = f"the server disconnected: {describe_reason(packet.reason_code, packet.properties)}"
                raise ConnectionEnded(text, packet.reason_code, packet.properties)
            else:
                raise ProtocolError(f"unexpected {type(packet).__name__.upper()}")

    def _accept(self, packet: Packet | InvalidPublish) -> None:
        if not isinstance(packet, Connack | Disconnect):
            raise ProtocolError("the first packet is not CONNACK")
        properties = packet.properties
        if packet.reason_code or isinstance(packet, Disconnect):
            code = REASON_BY_RETURN_CODE.get(packet.reason_code, packet.reason_code)
            text = f"the server refused the connection: {describe_reason(code, properties)}"
            raise ConnectRefused(text, code, properties)
        self.is_accepted = True
        self.connack = packet
        limits = ServerLimits(*(properties.get(*item) for item in ServerLimits()._asdict().items()))
        self.limits = limits._replace(retain_available=bool(limits.retain_available))
        self.keep_alive = properties.get("server_keep_alive") or self.keep_alive

    def _continue_publish(self, packet: Acknowledgement, events: list[Event]) -> None:
        if isinstance(packet, Pubrec) and packet.reason_code < FIRST_FAILURE_CODE:
            self.send(Pubrel(packet.packet_id))
            return
        self._publishing_ids.remove(packet.packet_id)
        events.append(Answer(self.waiters.pop(packet.packet_id), packet))
