"""A stand-in for a client under flow control."""

import asyncio

from broker import Version
from broker.packet.packets import Puback, Pubcomp, Publish, Pubrec, Pubrel
from tests.support.peer import Peer
from tests.support.wire import turns


class Endpoint:
    """A client that publishes with a window and acknowledges slowly."""

    def __init__(self, broker, version=Version.MQTT_5):
        self.peer = Peer(broker, version)
        self.inbox = asyncio.Queue()
        self.acknowledged = asyncio.Queue()

    async def start(self, client_id, topic_filter=None):
        properties = {"receive_maximum": 5} if self.peer.version is Version.MQTT_5 else {}
        await self.peer.connect(client_id, properties=properties)
        if topic_filter:
            await self.peer.subscribe(topic_filter, qos=2)
        self.reader = asyncio.create_task(self.read())
        return self

    async def read(self):
        while packet := await self.peer.recv():
            if isinstance(packet, Publish):
                self.inbox.put_nowait(packet)
            elif isinstance(packet, Pubrel):
                self.peer.send(Pubcomp(packet.packet_id))
            elif isinstance(packet, Pubrec) and not packet.reason_code:
                self.peer.send(Pubrel(packet.packet_id))
            else:
                self.acknowledged.put_nowait(packet)

    async def publish(self, topic, bodies, qos=1, window=10):
        for index in range(len(bodies) + window):
            if index >= window:
                reply = await self.acknowledged.get()
                assert (reply.packet_id, reply.reason_code) == (index - window + 1, 0)
            if index < len(bodies):
                self.peer.send(Publish(topic, bodies[index], qos, packet_id=index + 1))

    async def consume(self, count, before_ack=None):
        bodies = []
        for _ in range(count):
            packet = await self.inbox.get()
            bodies.append(packet.payload)
            await (before_ack(packet) if before_ack else turns(10))
            self.peer.send((Puback if packet.qos == 1 else Pubrec)(packet.packet_id))
        return bodies
