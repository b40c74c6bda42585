"""Each way to read or write. A way tries one area of topics, and returns True if its message got through.

A marker in the area "always" follows each message, so that no way has to wait for a message that never comes.
"""

import asyncio
import json
from contextlib import asynccontextmanager, suppress
from itertools import count, cycle
from urllib.parse import urlsplit

from broker import Message
from broker.outgoing.websocket import ClientSocket
from broker.packet.packets import (
    Pingreq,
    Pingresp,
    Puback,
    Publish,
    Suback,
    Subscribe,
    SubscribeRequest,
    Will,
)
from tests.cable.support import EXTENDED, Client, pubsub
from tests.support.peer import SOCKET_WAIT, SocketPeer
from tests.support.waiting import until
from tests.system.rights.logins import USER

MARKER = "always/marker"
NUMBERS = count(1)


class LoginRefused(Exception):
    pass


def new_payload():
    return b"%d" % next(NUMBERS)


def echo(message: Message):
    return message.payload


class Device(SocketPeer):
    """Collects and acknowledges the messages that arrive before an expected packet."""

    def __init__(self, reader, writer):
        super().__init__(reader, writer)
        self.payloads = []

    async def _take(self):
        packet = await super().recv()
        if isinstance(packet, Publish):
            self.payloads.append(packet.payload)
            if packet.qos:
                self.send(Puback(packet.packet_id))
        return packet

    async def recv(self):
        while isinstance(packet := await self._take(), Publish):
            pass
        return packet

    async def receive(self, payload):
        while payload not in self.payloads:
            assert isinstance(await self._take(), Publish)


class User:
    """Keeps its connection and its sessions for as long as the broker allows. It uses the nodes in turn."""

    def __init__(self, login, brokers, cleanup):
        self.login = login
        self.brokers = brokers
        self.broker = brokers[0]
        self.sid = ""
        self._nodes = cycle(reversed(brokers))
        self._cleanup = cleanup
        self._device = None

    async def connect(self, client_id, **fields):
        device = await Device.open(urlsplit(next(self._nodes).addresses[0]).port, self.login.tls)
        self._cleanup.callback(device.drop)
        fields |= {"user_name": USER, "password": self.login.password.encode(), "clean_start": False}
        properties = dict(self.login.properties, session_expiry_interval=600)
        reason = (await device.connect(client_id, properties=properties, **fields)).reason_code
        if reason in (0x87, 0x8A):
            raise LoginRefused
        assert reason == 0
        return device

    async def device(self):
        with suppress(OSError):
            if self._device is not None:
                self._device.send(Pingreq())
                if isinstance(await self._device.recv(), Pingresp):
                    return self._device
        self._device = await self.connect("device")
        return self._device

    async def websocket(self, path, headers):
        url = f"{next(self._nodes).addresses[1]}{path}&username={USER}&password={self.login.password}"
        try:
            socket = await ClientSocket.connect(url, headers, ssl=self.login.tls)
        except ConnectionError as error:
            assert "401" in str(error) or "403" in str(error)
            raise LoginRefused from error
        self._cleanup.callback(socket.abort)
        return socket

    @asynccontextmanager
    async def cable(self):
        """Restore the previous session if possible, and leave a session behind."""
        client = Client(await self.websocket(f"/cable?sid={self.sid}", {"Sec-WebSocket-Protocol": EXTENDED}))
        client.first = await client.receive()
        if client.first["type"] != "welcome":
            raise LoginRefused
        self.sid = client.sid
        yield client
        await client.close()

    async def reaches(self, topic_name, send):
        """Return True if the program receives what `send(topic_name, payload)` sends."""
        payload = new_payload()
        async with self.broker.subscribe("+/+") as messages, asyncio.timeout(SOCKET_WAIT):
            await send(topic_name, payload)
            await send(MARKER, payload)
            while True:
                message = await anext(messages)
                if message.payload == payload and message.topic in (topic_name, MARKER):
                    return message.topic == topic_name

    async def has_received(self, device, payload):
        marker = new_payload()
        await self.broker.publish(MARKER, marker, qos=1, retain=True)
        await device.subscribe(MARKER, qos=1)
        await device.receive(marker)
        return payload in device.payloads


# ---- writing


def publish_at(qos):
    async def publish(user, area):
        device = await user.device()
        return await user.reaches(f"{area}/t", lambda *message: device.publish(*message, qos=qos))

    return publish


async def leave_will(user, area):
    async def send(topic_name, payload):
        await user.connect(f"will-{area}", will=Will(topic_name, payload, qos=1))
        await user.broker.disconnect(f"will-{area}")

    return await user.reaches(f"{area}/t", send)


async def append_to_queue(user, area):
    return await (await user.device()).publish(f"$queue/{area}", b"job", qos=1) < 0x80


async def direct_an_answer(user, area):
    device = await user.device()

    async def send(topic_name, payload):
        await device.publish("always/ask", payload, qos=1, properties={"response_topic": topic_name})

    return await user.reaches(f"{area}/t", send)


async def whisper(user, area):
    async with user.cable() as client:

        async def send(topic_name, payload):
            client.send("subscribe", pubsub(topic_name))
            client.send("whisper", pubsub(topic_name), data=int(payload))
            await client.drain()

        return await user.reaches(f"{area}/t", send)


async def register_role(user, area):
    socket = await user.websocket("/channels?failures=error", {})
    socket.send(json.dumps({"type": "register", "role": area}))
    return "connectionId" in json.loads(await socket.receive())


# ---- reading


def subscribe_to(topic_filter):
    async def subscribe(user, area):
        device = await user.device()
        await device.subscribe(topic_filter.format(area), qos=1)
        await user.broker.publish(f"{area}/t", payload := new_payload(), qos=1)
        return await user.has_received(device, payload)

    return subscribe


async def read_retained(user, area):
    await user.broker.publish(f"{area}/kept", payload := new_payload(), qos=1, retain=True)
    device = await user.device()
    await device.subscribe("+/kept", qos=1)
    return await user.has_received(device, payload)


async def read_backlog(user, area):
    device = await user.connect("sleeper")
    await device.subscribe("+/later", qos=1)
    device.drop()
    await until(lambda: not any("sleeper" in each.clients for each in user.brokers))
    await user.broker.publish(f"{area}/later", payload := new_payload(), qos=1)
    return await user.has_received(await user.connect("sleeper"), payload)


def read_log(topic_name, topic_filter):
    async def read(user, area):
        await user.broker.publish(topic_name.format(area), payload := new_payload(), qos=1)
        device = await user.device()
        request = SubscribeRequest(topic_filter.format(area), 1)
        device.send(Subscribe(1, [request], {"user_property": [("start", "oldest")]}))
        [reason] = (await device.expect(Suback)).reason_codes
        if reason != 0x87:
            await device.receive(payload)
        return await user.has_received(device, payload)

    return read


async def read_cable(user, area):
    async with user.cable() as client:
        stream = f"{area}/t"
        is_restored = pubsub(stream) in client.first.get("restored_ids", ())
        if not (is_restored or await client.subscribe(pubsub(stream))):
            return False
        await user.broker.cable.broadcast(stream, number := next(NUMBERS))
        return await client.take(1) == [number]


MQTT_WAYS = {
    **{f"publish-qos-{qos}": publish_at(qos) for qos in range(3)},
    "will": leave_will,
    "queue-append": append_to_queue,
    "answer": direct_an_answer,
    "subscription": subscribe_to("{}/t"),
    "shared": subscribe_to("$share/g/{}/t"),
    "wildcard": subscribe_to("#"),
    "retained": read_retained,
    "backlog": read_backlog,
    "queue": read_log("$queue/{}", "$queue/{}"),
    "queue-group": read_log("$queue/{}", "$share/g/$queue/{}"),
    "replay": read_log("{}/recorded", "$stream/{}/recorded"),
}
WAYS = MQTT_WAYS | {"cable": read_cable, "whisper": whisper, "channels": register_role}
