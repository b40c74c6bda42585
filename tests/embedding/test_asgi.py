"""MQTT through the ASGI application, under uvicorn and FastAPI."""

import asyncio
import contextlib
import json
import logging
import subprocess
from pathlib import Path

import pytest
import websockets

from broker import BackgroundBroker, Broker, Config, HookBase, Limits, LoginHook, Protocol, Version, WebSocket
from broker.packet.codec import encode
from broker.packet.packets import Connect, Publish, Subscribe, SubscribeRequest, Will
from tests.embedding.asgi_host import mounted, serving
from tests.support.peer import Clock, run_async
from tests.support.tools import require, require_tool

SCRIPT = Path(__file__).parents[1] / "system/end_to_end" / "js" / "client.mjs"
OPEN = Protocol(anonymous="everywhere")
ACCEPTED = b"\x20\x02\x00\x00"


@pytest.fixture(autouse=True)
def no_errors(caplog):
    yield
    assert not [record for record in caplog.get_records("call") if record.levelno >= logging.ERROR]


@contextlib.asynccontextmanager
async def running(hooks=(), clock=None, **sections):
    broker = Broker(Config(**{"protocol": OPEN} | sections), hooks=hooks, listen=[], clock=clock or Clock())
    async with broker, serving(mounted(broker)) as url:
        yield broker, url


def open_socket(url, **options):
    defaults = {"subprotocols": ["mqtt"], "compression": None, "open_timeout": 60}
    return websockets.connect(url, **defaults | options)


async def exchange(websocket, packet):
    await websocket.send(encode(packet, Version.MQTT_3_1_1))
    return await websocket.recv()


def connect(client_id="page", **fields):
    return Connect(client_id, Version.MQTT_3_1_1, **fields)


@pytest.mark.parametrize(("in_thread", "version"), [(False, 5), (True, 4)])
@run_async
async def test_mqtt_js(in_thread, version):
    require_tool("node", install="nodejs")
    require((SCRIPT.parent / "node_modules").is_dir(), "npm, then run tests/install.sh")
    async with contextlib.AsyncExitStack() as stack:
        if in_thread:
            broker = stack.enter_context(BackgroundBroker(Config(protocol=OPEN), listen=[])).broker
        else:
            broker = await stack.enter_async_context(Broker(Config(protocol=OPEN), listen=[]))
        url = await stack.enter_async_context(serving(mounted(broker)))
        output = await asyncio.to_thread(
            subprocess.check_output, ["node", SCRIPT, url, "messages", str(version)]
        )
    assert [(each["size"], each["qos"]) for each in json.loads(output)["found"]] == [
        (100_000, min(granted, qos)) for granted in range(3) for qos in range(3)
    ]


@run_async
async def test_loopback_clients_are_not_trusted(caplog):
    caplog.set_level(logging.INFO, "broker")
    async with running(protocol=Protocol()) as (_, url), open_socket(url) as websocket:
        assert await exchange(websocket, connect()) == b"\x20\x02\x00\x05"
    assert "it came through the ASGI application" in caplog.text


@run_async
async def test_hooks_see_what_middleware_adds_to_the_scope():
    seen = []

    class WebLogin(LoginHook):
        def authenticate(self, client, packet):
            seen.append((client.transport, client.listener, client.local, client.address.partition(":")[0]))
            return client.asgi_scope["user"] == "ann" and client.server_name == "127.0.0.1"

    async def middleware(scope, receive, send):
        await broker.asgi_app(scope | {"user": "ann"}, receive, send)

    broker = Broker(listen=[], hooks=WebLogin())
    async with serving(middleware) as url, open_socket(url) as websocket:  # the lifespan starts the broker
        assert await exchange(websocket, connect()) == ACCEPTED
    assert seen == [("ws", "asgi:", False, "127.0.0.1")]
    assert not broker.clients and broker._lifecycle.loop is None


FOREIGN = "https://other.example"


@pytest.mark.parametrize(
    ("origins", "options", "status"),
    [
        ((), {"origin": FOREIGN}, 101),
        ((), {"origin": FOREIGN, "additional_headers": {"Cookie": "a=b"}}, 403),
        ((), {"origin": "null", "additional_headers": {"Authorization": "Basic YTpi"}}, 403),
        ((), {"origin": "http://127.0.0.1:5173", "additional_headers": {"Cookie": "a=b"}}, 101),
        ((FOREIGN,), {"origin": FOREIGN, "additional_headers": {"Cookie": "a=b"}}, 101),
        (("https://app.example",), {"origin": FOREIGN}, 403),
        ((), {"subprotocols": None}, 400),
    ],
)
@run_async
async def test_handshake(origins, options, status):
    async with running(websocket=WebSocket(origins=origins)) as (_, url):
        try:
            async with open_socket(url, **options) as websocket:
                response = websocket.response
        except websockets.InvalidStatus as refusal:
            response = refusal.response
    assert response.status_code == status


@run_async
async def test_broker_that_is_not_running_and_plain_requests_are_explained(caplog):
    async with serving(mounted(Broker(listen=[]))) as url:
        with pytest.raises(websockets.InvalidStatus, match="503"):
            await open_socket(url)
        reader, writer = await asyncio.open_connection("127.0.0.1", url.split(":")[2].partition("/")[0])
        writer.write(b"GET /mqtt/ HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        assert b"speaks MQTT over WebSocket" in await reader.read()
        writer.close()
    assert "start it in the lifespan" in caplog.text


@pytest.mark.parametrize(
    ("ending", "code"), [("text", 1003), ("large", 1009), ("keep alive", 1000), ("stop", 1000), ("cut", 1006)]
)
@run_async
async def test_end_of_a_connection_publishes_the_will(ending, code):
    clock = Clock()
    async with running(clock=clock, limits=Limits(maximum_packet_size=100)) as (broker, url):
        wills = broker.subscribe("will")
        async with open_socket(url) as websocket:
            assert await exchange(websocket, connect(keep_alive=10, will=Will("will", b"gone"))) == ACCEPTED
            if ending in ("text", "large"):
                await websocket.send("text" if ending == "text" else bytes(2000))
            elif ending == "keep alive":
                clock.now += 20
                await broker.sweep()
            elif ending == "stop":
                await broker.stop()
            else:
                websocket.transport.abort()
            await websocket.wait_closed()
            assert websocket.close_code == code
        assert (await anext(wills)).payload == b"gone"


@run_async
async def test_subscriber_that_stops_reading_is_limited_and_dropped():
    clock = Clock()
    async with running(clock=clock) as (broker, url), open_socket(url) as websocket:
        await exchange(websocket, connect(keep_alive=0))
        await exchange(websocket, Subscribe(1, [SubscribeRequest("a")]))
        websocket.transport.pause_reading()
        for _ in range(1000):
            await broker.publish("a", bytes(65536))
            clock.now += 0.02
        assert broker.stats.dropped["outbound_full"] > 500
        assert broker._core.budget.used < 2 * broker.config.limits.maximum_outbound_bytes
        while broker.clients:
            clock.now += 60
            await broker.sweep()
            await asyncio.sleep(0.005)
        websocket.transport.abort()


@run_async
async def test_publisher_waits_while_the_broker_does_not_read():
    release = asyncio.Event()
    received = 0

    class Slow(HookBase):
        async def on_publish(self, client, message):
            await release.wait()

    async def receive():
        nonlocal received
        received += 1
        return events.pop(0)

    async def send(event):
        pass

    packets = [connect(), *(Publish("a", bytes(10_000)) for _ in range(1000))]
    events = [{"type": "websocket.receive", "bytes": encode(each, Version.MQTT_3_1_1)} for each in packets]
    events = [{"type": "websocket.connect"}, *events, {"type": "websocket.disconnect"}]
    scope = {"type": "websocket", "path": "/", "headers": [], "subprotocols": ["mqtt"]}
    async with Broker(Config(protocol=OPEN), listen=[], hooks=Slow()) as broker:
        messages = broker.subscribe("a")
        application = asyncio.create_task(broker.asgi_app(scope, receive, send))
        for _ in range(200):
            await asyncio.sleep(0)
        assert received < 30
        release.set()
        await application
    assert len([each async for each in messages]) == 1000
