"""A broker with cable, a client that speaks raw frames, and a proxy that cuts connections."""

import asyncio
import hashlib
import json
from contextlib import asynccontextmanager, suppress
from urllib.parse import urlsplit

import aiohttp
import pytest

from broker import Broker, CableConfig, Config
from broker.outgoing.websocket import ClientSocket, ConnectionClosed
from tests.support.peer import Peer

WAIT = 40
EXTENDED = "actioncable-v1-ext-json"
SECRET = "0123456789abcdef" * 4
PROXIED = {"X-Forwarded-For": "192.0.2.1"}


def pubsub(stream="s", **params):
    return json.dumps({"channel": "$pubsub", "stream_name": stream, **params})


def after(message, **changes):
    """Return the history request for all that follows *message*."""
    return {
        "streams": {message["stream_id"]: {"epoch": message["epoch"], "offset": message["offset"], **changes}}
    }


def summary(frames):
    return [frame.get("type") or frame["message"] for frame in frames]


def goodbye(reason, reconnect):
    return {"type": "disconnect", "reason": reason, "reconnect": reconnect}


class Client:
    def __init__(self, socket):
        self.socket = socket
        self.first = None
        self.login = ""  # its query without a sid

    @property
    def sid(self):
        return self.first["sid"]

    @property
    def client_id(self):
        return hashlib.sha256(self.sid.encode()).hexdigest()[:32]

    def send(self, command, identifier=None, **members):
        self.socket.send(json.dumps({"command": command, "identifier": identifier or pubsub(), **members}))

    async def receive_text(self):
        async with asyncio.timeout(WAIT):
            while (text := await self.socket.receive()).startswith('{"type":"ping"'):
                pass
        return text

    async def receive(self):
        return json.loads(await self.receive_text())

    async def take(self, count):
        return summary([await self.receive() for _ in range(count)])

    async def drain(self):
        """Return all messages that precede the answer to a ping."""
        self.send("ping")
        frames = []
        while (frame := await self.receive()) != {"type": "pong"}:
            frames.append(frame)
        return frames

    async def subscribe(self, identifier=None, **members):
        self.send("subscribe", identifier, **members)
        reply = await self.receive()
        assert reply["identifier"] == (identifier or pubsub())
        return {"confirm_subscription": True, "reject_subscription": False}[reply["type"]]

    async def close_code(self):
        with pytest.raises(ConnectionClosed) as closed:
            await self.receive()
        return closed.value.code

    async def close(self):
        self.socket.send_close()
        with suppress(ConnectionClosed):
            while True:
                await self.receive()


class Server:
    def __init__(self, broker, http):
        self.broker = broker
        self.broadcast = broker.cable.broadcast
        self.port = urlsplit(broker.addresses[-1]).port
        self.url = f"ws://127.0.0.1:{self.port}/cable"
        self.http = http
        self.sockets = []

    async def connect(self, query="", headers=None, protocol=EXTENDED, greeted=True):
        offer = {"Sec-WebSocket-Protocol": protocol} if protocol else {}
        client = Client(await ClientSocket.connect(f"{self.url}?{query}", offer | (headers or {})))
        self.sockets.append(client.socket)
        client.login = "&".join(each for each in query.split("&") if not each.startswith("sid="))
        if greeted:
            client.first = await client.receive()
        return client

    async def subscriber(self, identifier=None, **options):
        client = await self.connect(**options)
        assert await client.subscribe(identifier)
        return client

    async def mqtt(self, *filters):
        peer = Peer(self.broker)
        await peer.connect()
        if filters:
            await peer.subscribe(*filters, qos=1)
        return peer

    async def request(self, method, path, **options):
        async with self.http.request(method, f"http://127.0.0.1:{self.port}{path}", **options) as response:
            await response.read()
            return response

    async def post(self, body, headers=None, path="/_broadcast"):
        data = json.dumps(body) if isinstance(body, dict | list) else body
        return (await self.request("POST", path, data=data, headers=headers)).status


@asynccontextmanager
async def serve(*hooks, controller=None, sections=None, store=None, clock=None, wall=None, **settings):
    listen = ("memory:", "ws://127.0.0.1:0")
    config = Config(listen=listen, cable=CableConfig(enabled=True, **settings), **(sections or {}))
    clocks = {"clock": clock, "wall": wall or clock} if clock else {}
    broker = Broker(config, hooks=hooks, store=store, **clocks)
    if controller:
        broker.cable.controller = controller
    async with broker, aiohttp.ClientSession() as http:
        server = Server(broker, http)
        try:
            yield server
        finally:
            for socket in server.sockets:
                socket.abort()


class Proxy:
    """Forwards TCP to a local port, which may change. While `target` is None, connections are refused."""

    def __init__(self, target):
        self.target = target
        self._writers = []
        self._tasks = []

    async def __aenter__(self):
        self._server = await asyncio.start_server(self._forward, "127.0.0.1", 0)
        self.url = f"ws://127.0.0.1:{self._server.sockets[0].getsockname()[1]}/cable"
        return self

    async def __aexit__(self, *_):
        self._server.close()
        self.cut(None)
        await asyncio.gather(*self._tasks)

    def cut(self, target):
        self.target = target
        while self._writers:
            self._writers.pop().transport.abort()

    async def _forward(self, reader, writer):
        self._tasks.append(asyncio.current_task())
        self._writers.append(writer)
        with suppress(OSError):
            if self.target:
                far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self.target)
                await asyncio.gather(self._copy(reader, far_writer), self._copy(far_reader, writer))
        writer.close()

    async def _copy(self, reader, writer):
        with suppress(OSError):
            while (data := await reader.read(65536)) and not writer.is_closing():
                writer.write(data)
        writer.close()
