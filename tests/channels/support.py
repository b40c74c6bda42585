"""A broker with channels, and clients that speak raw JSON to it."""

import asyncio
import contextlib
import json

from broker import Broker
from broker.config import load
from broker.outgoing.websocket import ClientSocket, ConnectionClosed
from tests.support.peer import Clock


class Raw(ClientSocket):
    async def next(self):
        """Return the next message without its `id`, after checking that IDs rise."""
        message = json.loads(await asyncio.wait_for(self.receive(), 30))
        assert message["id"] > getattr(self, "last_id", 0)
        self.last_id = message.pop("id")
        return message

    async def ask(self, name, **fields):
        self.send(json.dumps({"type": name, **fields}, separators=(",", ":")))
        return await self.next()

    async def expect_nothing(self):
        assert await self.ask("list_by_role", role="nobody") == {"type": "connections", "ids": []}

    async def closed(self):
        try:
            while True:
                await asyncio.wait_for(self.receive(), 30)
        except ConnectionClosed as closed:
            return closed.code, closed.reason


class Scene:
    def __init__(self, broker, clock):
        self.broker = broker
        self.clock = clock
        self.url = broker.addresses[1] + "/channels"
        self.sockets = []

    async def connect(self, role=None, query="", **options):
        socket = await Raw.connect(self.url + query, **options)
        self.sockets.append(socket)
        if role is not None:
            socket.id = (await socket.ask("register", role=role))["connectionId"]
        return socket

    async def pair(self, **options):
        a = await self.connect("a", **options)
        b = await self.connect("b", **options)
        channel = (await a.ask("open", targetId=b.id))["channelId"]
        assert await b.next() == {"type": "incoming_channel", "from": a.id, "channelId": channel}
        return a, b, channel

    async def advance(self, seconds):
        self.clock.now += seconds
        await self.broker.sweep()


@contextlib.asynccontextmanager
async def serving(*settings, scheme="ws", **options):
    clock = Clock()
    config = load(None, {}, ["channels.enabled=true", "capacity.sweep_interval=0", *settings])
    async with Broker(
        config, listen=["memory:", f"{scheme}://127.0.0.1:0"], clock=clock, **options
    ) as broker:
        scene = Scene(broker, clock)
        try:
            yield scene
        finally:
            for socket in scene.sockets:
                socket.abort()
    if not broker._core.sessions:
        assert broker._core.budget.used == 0
