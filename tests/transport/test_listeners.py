"""Listeners of a whole broker: who counts as local, what the log says, and large packets."""

import asyncio
import contextlib
import logging
import random
import socket
import ssl
import struct
import tracemalloc

import pytest
import trustme

from broker import Broker
from broker.config import load
from tests.support.waiting import until
from tests.transport.sockets import Server, read_size, receive_all, run, send, serving, turns
from tests.transport.web import BINARY, Client, head, masked, upgrade

CONNECT = bytes.fromhex("100c00044d515454040200000000")
ACCEPTED, NOT_AUTHORIZED = 0, 5
APP = "https://app.example"


@pytest.fixture(scope="module")
def pem(tmp_path_factory):
    """A folder with an authority, its EC server certificate, and a certificate from another authority."""
    folder, authority = tmp_path_factory.mktemp("pem"), trustme.CA()
    authority.cert_pem.write_to_path(folder / "ca")
    for name, issuer in ("server", authority), ("stranger", trustme.CA()):
        issuer.issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path(folder / name)
    return folder


@pytest.fixture(autouse=True)
def default_log_level(caplog):
    caplog.set_level(logging.INFO)


@contextlib.asynccontextmanager
async def listening(scheme, *settings, pem=None):
    url = f"{scheme}://127.0.0.1:0" + ("/mqtt" if "ws" in scheme else "")
    if pem:
        settings = (*settings, f"tls.certificate={pem / 'server'}")
    async with Broker(load(environ={}, sets=settings, listen=[url])) as broker:
        yield Server(broker.listeners[0])


def refusals(caplog):
    return [line for line in caplog.messages if "127.0.0.1" in line and "refused" in line]


async def only_refusal(caplog):
    (line,) = await until(lambda: refusals(caplog))
    return line


async def connack(request, *settings):
    async with listening("ws", *settings) as server:
        with await server.dial() as sock:
            await send(sock, request + masked(BINARY, CONNECT))
            assert (await head(sock)).status == 101
            return (await Client(sock).receive())[1][3]


@pytest.mark.parametrize(
    "request_head",
    [
        pytest.param(upgrade("Content-Length: 0"), id="empty body"),
        pytest.param(b"\r\n" + upgrade(), id="empty first line"),
        pytest.param(upgrade("Cookie: " + "c" * 9000), id="long cookie"),
        pytest.param(upgrade(first=f"GET /mqtt?token={'t' * 9000} HTTP/1.1"), id="long query"),
    ],
)
@run
async def test_valid_http_is_accepted(request_head):
    assert await connack(request_head) == ACCEPTED


@pytest.mark.parametrize(
    ("header", "settings"),
    [
        ("Origin: http://localhost:5173", []),
        ("Origin: https://app.localhost", []),
        ("Origin: http://127.0.0.1", []),
        ("Origin: http://[::1]", []),
        ("Origin: http://[::1]:3000", []),
        ("Origin: http://::1:8083", []),
        ("Origin: http://localhost", ["websocket.origins=*"]),
        (f"Origin: {APP}", [f"websocket.origins={APP}"]),
        (f"Origin: {APP}:443", [f"websocket.origins={APP}"]),
        (f"Origin: {APP}", [f"websocket.origins=*,{APP}"]),
        (f"Origin: {APP}", ["websocket.origins=*", "protocol.anonymous=everywhere"]),
        ("X-Forwarded-For: 192.0.2.1", ["protocol.anonymous=everywhere"]),
    ],
)
@run
async def test_anonymous_client_is_accepted(header, settings):
    assert await connack(upgrade(header), *settings) == ACCEPTED


@pytest.mark.parametrize(
    ("headers", "settings", "cause"),
    [
        ([f"Origin: {APP}"], [], f"'{APP}' is not named in websocket.origins"),
        ([f"Origin: {APP}"], ["websocket.origins=*"], "websocket.origins"),
        (["Origin: *"], ["websocket.origins=*"], "websocket.origins"),
        (["Origin: null"], [], "websocket.origins"),
        (["Origin: http://127.0.0.1.foreign.example"], [], "websocket.origins"),
        (["Origin: http://localhost.foreign.example:80"], [], "websocket.origins"),
        (["Origin: http://notlocalhost"], [], "websocket.origins"),
        (["Forwarded: for=192.0.2.1"], [], "proxy (header 'forwarded')"),
        (["X-Forwarded-For: 127.0.0.1"], [], "x-forwarded-for"),
        (["X-Forwarded-Proto: https"], [], "x-forwarded-proto"),
        ([f"Origin: {APP}", "X-Real-IP: 192.0.2.1"], [f"websocket.origins={APP}"], "x-real-ip"),
    ],
)
@run
async def test_foreign_page_or_proxied_client_is_not_local(headers, settings, cause, caplog):
    assert await connack(upgrade(*headers), *settings) == NOT_AUTHORIZED
    line = await only_refusal(caplog)
    assert "protocol.anonymous" in line
    assert cause in line


BAD_OPENINGS = {
    "MQTT without TLS, which needs a tcp:// address (setting listen)": ("tls", CONNECT),
    "HTTP without TLS, which needs a ws://": ("wss", upgrade()),
    "MQTT without WebSocket": ("ws", CONNECT),
    "speaks TLS": ("ws", b"\x16\x03\x01\x02\x00"),
    "PROXY protocol": ("tls", b"PROXY UNKNOWN\r\n"),
    "is at /mqtt (the client asked for '/ws';": ("ws", upgrade(first="GET /ws?token=secret HTTP/1.1")),
    "(5001 characters)": ("ws", upgrade(first=f"GET /{'x' * 5000} HTTP/1.1")),
    "not an upgrade": ("ws", upgrade(drop="Upgrade")),
    "'null' is not in websocket.origins": ("ws", upgrade("Origin: null")),
    "websocket.require_subprotocol": ("ws", upgrade(drop="Sec-WebSocket-Protocol")),
    "websocket.maximum_header_size": ("ws", upgrade("Cookie: " + "c" * 17_000)),
    "left during the HTTP request": ("ws", b"GET /"),
    "left during the TLS handshake": ("tls", b"\x16\x03"),
    "text frame": ("ws", upgrade() + masked(0x1, b"text")),
    "limits.maximum_packet_size": ("ws", upgrade() + b"\x82\xff" + (1 << 30).to_bytes(8) + bytes(4)),
}


@pytest.mark.parametrize("cause", BAD_OPENINGS)
@run
async def test_repeated_failure_is_logged_once_with_its_cause(cause, pem, caplog):
    scheme, data = BAD_OPENINGS[cause]
    async with listening(scheme, f"websocket.origins={APP}", pem=pem) as server:
        for _ in range(3):
            with await server.dial() as sock:
                await send(sock, data)
                sock.shutdown(socket.SHUT_WR)
                await receive_all(sock)
    line = await only_refusal(caplog)
    assert cause in line
    assert len(line) < 400 and "\n" not in line and "secret" not in line


@pytest.mark.parametrize(
    ("cause", "setting"),
    [
        ("no shared cipher", "tls.certificate"),
        ("unsupported protocol", "tls.minimum_version"),
        ("unknown ca", "tls.certificate"),
        ("did not return a certificate", "tls.client_certificates"),
        ("certificate verify failed", "tls.client_ca"),
    ],
)
@run
async def test_tls_failure_names_the_setting(cause, setting, pem, caplog):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    settings = ["tls.client_certificates=required", f"tls.client_ca={pem / 'ca'}"]
    if cause != "unknown ca":
        context.load_verify_locations(pem / "ca")
    if cause == "no shared cipher":
        context.set_ciphers("ECDHE-RSA-AES128-GCM-SHA256")
    elif cause == "unsupported protocol":
        settings.append("tls.minimum_version=1.3")
    elif cause == "certificate verify failed":
        context.load_cert_chain(pem / "stranger")
    async with listening("tls", *settings, pem=pem) as server:
        with context.wrap_socket(socket.socket(), server_hostname="localhost") as sock:
            with pytest.raises(OSError):
                await asyncio.to_thread(sock.connect, ("127.0.0.1", server.port))
            line = await only_refusal(caplog)
    assert cause in line and setting in line


@pytest.mark.parametrize(("scheme", "data"), [("tls", b"\x16\x03"), ("ws", b"GET /")])
@run
async def test_stalled_handshake_names_the_timeout(scheme, data, pem, caplog):
    async with listening(scheme, "tls.handshake_timeout=0.5", pem=pem) as server:
        with socket.create_connection(("127.0.0.1", server.port)) as sock:
            sock.sendall(data)
            assert "tls.handshake_timeout" in await only_refusal(caplog)


@pytest.mark.parametrize("scheme", ["tls", "ws", "wss"])
@run
async def test_probes_that_close_reset_or_wait_are_not_logged(scheme, pem, caplog):
    async with listening(scheme, "tls.handshake_timeout=0.1", pem=pem) as server:
        caplog.clear()
        (await server.dial()).close()
        with await server.dial() as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        with await server.dial() as sock:
            assert await receive_all(sock) == b""
        await turns()
        assert caplog.messages == []


def frame_header(size):
    """Start a large binary frame with a mask of zeros."""
    return b"\x82\xff" + size.to_bytes(8) + bytes(4)


@pytest.mark.parametrize("engine_name", ["auto", "asyncio"])
@pytest.mark.parametrize("scheme", ["tls", "ws", "wss"])
@run
async def test_packet_of_16_mib_passes_with_default_limits(scheme, engine_name, pem):
    packet = b"\x30\xfb\xff\xff\x07\x00\x01t" + random.Random(0).randbytes((16 << 20) - 8)
    opening = CONNECT + b"\x82\x06\x00\x01\x00\x01t\x00"
    context = None if scheme == "ws" else ssl.create_default_context(cafile=pem / "ca")
    async with listening(scheme, f"transport.engine={engine_name}", pem=pem) as server:
        reader, writer = await server.streams(context)
        writer.write(opening if scheme == "tls" else upgrade() + masked(BINARY, opening))
        await reader.readuntil(b"\x90\x03\x00\x01\x00")
        writer.write(packet if scheme == "tls" else frame_header(len(packet)) + packet)
        if scheme != "tls":
            assert await reader.readexactly(10) == b"\x82\x7f" + len(packet).to_bytes(8)
        intact = await reader.readexactly(len(packet)) == packet
        writer.transport.abort()
    assert intact


@run
async def test_tls_and_websocket_pass_a_large_frame_on_without_collecting_it(pem):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem / "server")
    async with serving("wss://127.0.0.1:0", ssl_context=context) as server:
        _, writer = await server.streams(ssl.create_default_context(cafile=pem / "ca"))
        writer.write(upgrade() + frame_header(16 << 20))
        connection = await server.accepted.get()
        tracemalloc.start()
        try:
            for _ in range(256):
                writer.write(bytes(1 << 16))
                assert await read_size(connection, 1 << 16) == bytes(1 << 16)
            assert tracemalloc.get_traced_memory()[1] < 2 << 20
        finally:
            tracemalloc.stop()
            writer.transport.abort()
