"""The admin API and cable behind nginx and HAProxy with their default settings."""

import asyncio
import contextlib
import os
import socket
import sys
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from broker import AuthStep, Connect, Version
from broker.cable import sign_stream_name
from broker.outgoing.websocket import ClientSocket
from broker.packet.codec import encode
from tests.auth.proxies import running
from tests.auth.support import PASSWORDS, REFUSED, make_broker, port
from tests.cable.support import SECRET, Client, goodbye, pubsub
from tests.support.made import hook
from tests.support.peer import run_async
from tests.support.tools import require_tool

TOKEN = "a-token-for-the-tests"
READ_TOKEN = "a-token-that-only-reads"
HTTP = 'http.listen = "127.0.0.1:0"\n'
WITH_TOKEN = HTTP + f'http.token = "{TOKEN}"\nhttp.read_token = "{READ_TOKEN}"\n'
CABLE = f'cable = {{enabled = true, secret = "{SECRET}"}}\n'
PROXIES = ["nginx", "haproxy"]
UPGRADE = (
    "proxy_http_version 1.1; proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection upgrade;"
)

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux names the owner of a socket")


@contextlib.contextmanager
def proxy(name, target, nginx_options="", location=""):
    """Yield the port of a proxy that forwards everything to *target*, or has this *location* of nginx."""
    with socket.create_server(("127.0.0.1", 0)) as sock:
        sock.setblocking(False)
        number = sock.fileno()
        listening = sock.getsockname()[1]
        if name == "nginx":
            kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
            paths = "".join(f"{kind}_temp_path tmp;" for kind in kinds)
            location = location or f"location / {{ proxy_pass http://127.0.0.1:{target}; {nginx_options} }}"
            Path("proxy.conf").write_text(
                "daemon off; pid nginx.pid; events {} http { access_log off;"
                f"{paths} server {{ listen 127.0.0.1:{listening}; {location} }} }}"
            )
            command = [require_tool(name), "-p", os.getcwd(), "-c", "proxy.conf", "-e", "stderr"]
        else:
            Path("proxy.conf").write_text(
                f"listen web\n mode http\n bind fd@{number}\n server broker 127.0.0.1:{target}\n"
            )
            command = [require_tool(name), "-db", "-q", "-f", "proxy.conf", "-n", str(number + 10)]
        with running(command, sock, NGINX=f"{number};"):
            yield listening


async def status(target, path="/api/v1/retained", method="GET", body=None, **headers):
    def ask():
        with contextlib.closing(HTTPConnection("127.0.0.1", target, 30)) as connection:
            connection.request(method, path, body, {"Content-Type": "application/json", **headers})
            return connection.getresponse().status

    return await asyncio.to_thread(ask)


def http_port(broker):
    return urlsplit(broker.http_address).port


@pytest.mark.parametrize(("name", "options"), [("nginx", ""), ("nginx", UPGRADE), ("haproxy", "")])
@pytest.mark.parametrize("settings", ["", 'proxy.networks = ["127.0.0.1"]'])
@run_async
async def test_proxied_admin_request_needs_the_token(name, options, settings):
    async with make_broker(WITH_TOKEN + settings) as broker:
        with proxy(name, http_port(broker), options) as public:
            for path in ("/api/v1/retained", "/metrics"):
                for host in ("localhost", f"127.0.0.1:{public}", "example.org"):
                    assert await status(public, path, Host=host) == 401
                assert await status(public, path, Authorization=f"bearer {TOKEN}") == 200
                assert await status(http_port(broker), path) == 401
            assert await status(public, "/health") == 200


@pytest.mark.parametrize("name", PROXIES)
@pytest.mark.parametrize(("settings", "expected"), [("", 200), (PASSWORDS, 403), (CABLE, 403)])
@run_async
async def test_without_a_token_logins_keep_proxies_out(name, settings, expected, caplog):
    async with make_broker(HTTP + settings, "ws://127.0.0.1:0") as broker:
        with proxy(name, http_port(broker)) as public:
            assert await status(public, Host="localhost") == expected
            assert await status(http_port(broker)) == expected
            assert await status(http_port(broker), "/metrics") == 200
    warnings = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert any("Set http.token" in text for text in warnings) is (expected == 403)


@run_async
async def test_read_token_changes_nothing():
    message = '{"topic": "a", "payload": "x"}'
    async with make_broker(WITH_TOKEN) as broker:
        for token, reading, writing in ((READ_TOKEN, 200, 403), (TOKEN, 200, 200), ("wrong", 401, 401)):
            header = {"Authorization": f"Bearer {token}"}
            assert await status(http_port(broker), "/metrics", **header) == reading
            assert await status(http_port(broker), "/api/v1/publish", "POST", message, **header) == writing


async def mqtt_connack(target, path, host, **fields):
    reader, writer = await asyncio.open_connection("127.0.0.1", target)
    with contextlib.closing(writer):
        writer.write(
            f"GET {path} HTTP/1.1\r\nHost: {host}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
            "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
            "Sec-WebSocket-Protocol: mqtt\r\n\r\n".encode()
        )
        await reader.readuntil(b"\r\n\r\n")
        packet = encode(Connect("c", **fields), Version.MQTT_5)
        writer.write(bytes([0x82, 0x80 | len(packet), 0, 0, 0, 0]) + packet)
        return (await reader.readexactly(6))[5]


@pytest.mark.parametrize("name", PROXIES)
@pytest.mark.parametrize("visitors", [False, True])
@run_async
async def test_protected_cable_does_not_open_mqtt(name, visitors):
    settings = CABLE.replace("}", ", anonymous = true}") if visitors else CABLE
    async with make_broker(settings, "ws://127.0.0.1:0") as broker:
        with proxy(name, port(broker), UPGRADE) as public:
            for host in ("localhost", "example.org"):
                assert await mqtt_connack(public, "/cable/x", host) == REFUSED
            page = {"Origin": "https://example.org"}
            client = Client(await ClientSocket.connect(f"ws://127.0.0.1:{public}/cable", page))
            greeting = await client.receive()
            if visitors:
                assert not await client.subscribe(pubsub("private"))
                assert await client.subscribe(pubsub(None, signed_stream_name=sign_stream_name("s", SECRET)))
                await broker.cable.broadcast("s", 1)
                assert await client.take(1) == [1]
            else:
                assert greeting == goodbye("unauthorized", False)
            client.socket.abort()


@pytest.mark.parametrize(
    ("settings", "host", "expected"),
    [
        ("", "localhost", 0),
        ("", "example.org", REFUSED),
        (CABLE + 'auth.anonymous = "loopback"', "localhost", 0),
    ],
)
@run_async
async def test_anonymous_mqtt_over_websocket(settings, host, expected):
    async with make_broker(settings, "ws://127.0.0.1:0") as broker:
        assert await mqtt_connack(port(broker), "/", host) == expected


@pytest.mark.parametrize(("properties", "expected"), [({}, REFUSED), ({"authentication_method": "M"}, 0)])
@run_async
async def test_enhanced_authentication_admits_mqtt_beside_protected_cable(properties, expected):
    hooks = [hook(on_auth=lambda *_: AuthStep(done=True))]
    async with make_broker(CABLE, "ws://127.0.0.1:0", hooks=hooks) as broker:
        assert await mqtt_connack(port(broker), "/", "localhost", properties=properties) == expected


@pytest.mark.parametrize("name", PROXIES)
@run_async
async def test_proxied_broadcast_to_protected_cable_needs_a_key(name):
    body = '{"stream": "s", "data": "1"}'
    async with make_broker(CABLE.replace(" secret", " streams_secret"), "ws://127.0.0.1:0") as broker:
        with proxy(name, port(broker)) as public:
            assert await status(public, "/_broadcast", "POST", body, Host="localhost") == 401
            assert await status(port(broker), "/_broadcast", "POST", body) == 401
