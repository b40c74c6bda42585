"""A remote broker whose answer to each message a test chooses."""

import asyncio
import contextlib

from broker.packet.codec import encode
from broker.packet.enums import Version
from broker.packet.packets import (
    Connack,
    Connect,
    Disconnect,
    Pingreq,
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
from broker.packet.reader import PacketReader

# mosquitto 2.0.11 forwards a Response Topic with a wildcard.
_REQUEST = Publish("t", b"bad", 1, packet_id=1, properties={"response_topic": "replies/x"})
INVALID_PUBLISH = encode(_REQUEST, Version.MQTT_5).replace(b"replies/x", b"replies/#")


class Remote:
    """`judge(packet)` returns a Reason Code for the acknowledgement, a Disconnect packet, or one of these:

    close   end the connection
    ignore  never answer this message
    hang    answer no further message on this connection, but still answer pings
    """

    def __init__(self, judge=lambda packet: 0, properties=None):
        self.judge = judge
        self.properties = properties or {}
        self.refuse_connect = lambda packet: 0
        self.session_present = False
        self.ignored_types = ()
        self.closes_for = lambda packet: False
        self.received = []  # every packet
        self.accepted = []  # payloads
        self.connections = 0
        self._writers = []

    async def start(self, tls=None):
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0, ssl=tls)
        self.port = self._server.sockets[0].getsockname()[1]

    async def close(self):
        self._server.close()
        await self.cut()

    async def cut(self):
        for writer in self._writers:
            writer.transport.abort()

    async def send(self, *packets):
        for packet in packets:
            self._writers[-1].write(packet if isinstance(packet, bytes) else encode(packet, self._version))

    async def drain(self):
        await self._writers[-1].drain()

    def of_type(self, kind):
        return [packet for packet in self.received if isinstance(packet, kind)]

    async def _serve(self, reader, writer):
        self._writers.append(writer)
        decoder = PacketReader()
        is_hanging = False
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(65536):
                for packet in decoder.feed(data):
                    self.received.append(packet)
                    answer = "ignore" if is_hanging and isinstance(packet, Publish) else self._answer(packet)
                    is_hanging = is_hanging or answer == "hang"
                    if not isinstance(answer, str):
                        writer.write(encode(answer, self._version))
                    if answer == "close" or isinstance(answer, Disconnect):
                        return

    def _answer(self, packet):
        if isinstance(packet, self.ignored_types):
            return "ignore"
        if self.closes_for(packet):
            return "close"
        match packet:
            case Connect():
                self._version = packet.version
                if code := self.refuse_connect(packet):
                    return Connack(False, code)
                self.connections += 1
                return Connack(self.session_present, 0, self.properties)
            case Publish():
                verdict = self.judge(packet)
                if verdict == 0:
                    self.accepted.append(packet.payload)
                if not isinstance(verdict, int):
                    return verdict
                if packet.qos:
                    return (Puback if packet.qos == 1 else Pubrec)(packet.packet_id, verdict)
            case Pubrel():
                return Pubcomp(packet.packet_id)
            case Subscribe():
                return Suback(packet.packet_id, [request.qos for request in packet.requests])
            case Unsubscribe():
                return Unsuback(packet.packet_id, [0])
            case Pingreq():
                return Pingresp()
        return "ignore"
