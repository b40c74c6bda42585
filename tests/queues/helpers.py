"""Shortcuts for queue tests that use in-memory connections."""

import asyncio
from dataclasses import replace

from broker import Queues, Streams, Version
from broker.packet.packets import Puback, Publish, Suback, Subscribe, SubscribeRequest
from tests.support.broker_scenes import config
from tests.support.peer import WAIT, Peer, settle
from tests.support.wire import turns

KEEP = {"clean_start": False, "properties": {"session_expiry_interval": 0xFFFFFFFF}}


def settings(base=None, streams=None, **queues):
    return replace(base or config(), queues=Queues(**queues), streams=Streams(**streams or {}))


def pairs(packet):
    return dict(packet.properties.get("user_property", ()))


def offsets(packets):
    return [int(pairs(packet)["offset"]) for packet in packets]


def user_properties(values):
    named = [(name.replace("_", "-"), value) for name, value in values.items()]
    return {"user_property": named} if named else {}


async def fill(broker, queue, count):
    await asyncio.gather(*(broker.queues.publish("p", queue, str(n)) for n in range(1, count + 1)))


async def take(session, count):
    async with asyncio.timeout(WAIT):
        return [await anext(session) for _ in range(count)]


async def is_idle(session):
    read = asyncio.ensure_future(anext(session))
    await turns()
    return read.cancel()


async def progress(broker, client):
    (cursor,) = (await broker.queues.describe_client(client)).subscribed_to
    return cursor.acked_index, cursor.outstanding_index


class Client(Peer):
    async def read(self, *filters, qos=1, **options):
        """Subscribe with *options* as User Properties, and return the SUBACK."""
        self.send(Subscribe(1, [SubscribeRequest(each, qos) for each in filters], user_properties(options)))
        return await self.expect(Suback)

    async def append(self, topic_name, payload=b"x", **options):
        self.send(Publish(topic_name, payload, 1, packet_id=1, properties=user_properties(options)))
        return await self.expect(Puback)

    async def take(self, count):
        """Return exactly *count* messages."""
        packets = [await self.expect(Publish) for _ in range(count)]
        await turns()
        await self.expect_nothing()
        return packets

    def ack(self, *packets, reason=0):
        self.send(*(Puback(packet.packet_id, reason) for packet in packets))

    async def cut(self):
        await self.take(0)
        self.drop()
        await settle(self.broker, self.client_id)


async def connect(broker, client_id="c", version=Version.MQTT_5, **fields):
    client = Client(broker, version)
    client.broker = broker
    client.client_id = client_id
    assert (await client.connect(client_id, **fields)).reason_code == 0
    return client
