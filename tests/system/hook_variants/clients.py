"""A client that sends without waiting for answers, and acknowledges every delivery."""

import asyncio
from contextlib import suppress
from itertools import count
from urllib.parse import urlsplit

from websockets.client import ClientProtocol
from websockets.frames import Frame, Opcode
from websockets.protocol import State
from websockets.uri import parse_uri

from broker.packet.codec import encode
from broker.packet.enums import Version
from broker.packet.packets import (
    Connack,
    Connect,
    Puback,
    Publish,
    Pubrel,
    Suback,
    Subscribe,
    SubscribeRequest,
)
from broker.packet.reader import PacketReader
from tests.support.waiting import until

PACKET_IDS = count()
FIRST_PART_BYTES = 1000
REST_DELAY_SECONDS = 0.02


def new_packet_id():
    return next(PACKET_IDS) % 65535 + 1


class Link(asyncio.Protocol):
    """One connection over TCP or WebSocket. It appends each payload to `inbox[topic_name]`."""

    def __init__(self, url, inbox):
        self._websocket = ClientProtocol(parse_uri(url), subprotocols=["mqtt"]) if "ws:" in url else None
        self._reader = PacketReader(from_client=False)
        self._inbox = inbox
        self._answers = []
        self._is_closed = False
        self._rest = b""

    @classmethod
    async def open(cls, url, inbox, client_id, *, is_persistent=False, user_name="acme", reason=0, **fields):
        loop = asyncio.get_running_loop()
        _, link = await loop.create_connection(lambda: cls(url, inbox), "127.0.0.1", urlsplit(url).port)
        if link._websocket:
            link._websocket.send_request(link._websocket.connect())
            link._flush()
            await until(lambda: link._websocket.state is State.OPEN)
        properties = {"session_expiry_interval": 3600 * is_persistent}
        link.send(Connect(client_id, user_name=user_name, properties=properties, **fields))
        link.connack = await link.expect(Connack)
        assert link.connack.reason_code == reason, link.connack
        return link

    def connection_made(self, transport):
        self._transport = transport

    def data_received(self, data):
        if self._is_closed:
            return
        if self._websocket:
            self._websocket.receive_data(data)
            self._flush()
            frames = [each for each in self._websocket.events_received() if isinstance(each, Frame)]
            data = b"".join(each.data for each in frames if each.opcode is Opcode.BINARY)
        for packet in self._reader.feed(data):
            if not isinstance(packet, Publish):
                self._answers.append(packet)
                continue
            self._inbox[packet.topic_name].append(int(packet.payload.rstrip()))
            if packet.qos:
                self.send(Puback(packet.packet_id))

    def _flush(self):
        self._write(b"".join(self._websocket.data_to_send()))

    def _write(self, data):
        """Delay most of a large packet, so that another connection's CONNECT can overtake the packet."""
        if self._rest:
            self._rest += data
            return
        self._transport.write(data[:FIRST_PART_BYTES])
        self._rest = data[FIRST_PART_BYTES:]
        if self._rest:
            asyncio.get_running_loop().call_later(REST_DELAY_SECONDS, self._write_rest)

    def _write_rest(self):
        self._transport.write(self._rest)
        self._rest = b""
        self._end_if_closed()

    def _end_if_closed(self):
        if self._is_closed and not self._rest:
            with suppress(OSError):
                self._transport.write_eof()

    def send(self, packet):
        data = encode(packet, Version.MQTT_5)
        if self._websocket is None:
            self._write(data)
        elif self._websocket.state is State.OPEN:
            self._websocket.send_binary(data)
            self._flush()

    def publish(self, topic_name, number, qos, retain=False, size=0):
        packet_id = new_packet_id() if qos else 0
        self.send(Publish(topic_name, (b"%d" % number).ljust(size), qos, retain, packet_id=packet_id))
        if qos == 2:
            self.send(Pubrel(packet_id))
        return packet_id

    def subscribe(self, topic_filter):
        packet_id = new_packet_id()
        self.send(Subscribe(packet_id, [SubscribeRequest(topic_filter, 1)]))
        return packet_id

    async def expect(self, kind, packet_id=0):
        def find():
            return [
                x for x in self._answers if isinstance(x, kind) and getattr(x, "packet_id", 0) == packet_id
            ]

        return (await until(find, lambda: f"no {kind.__name__} in {self._answers}"))[0]

    async def catch_up(self):
        """Wait until the broker has handled everything that was sent."""
        await self.expect(Suback, self.subscribe("unused"))

    def close(self):
        """Keep reading, because unread replies would reset the connection and lose its last bytes."""
        if self._websocket and self._websocket.state is State.OPEN:
            self._websocket.send_close()
            self._flush()
        self._is_closed = True
        self._end_if_closed()

    def abort(self):
        self._transport.abort()
