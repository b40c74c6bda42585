"""Hooks see the host name that a client has connected to."""

import socket
import ssl
import subprocess
from contextlib import suppress

import pytest

from broker import BackgroundBroker, Config
from tests.support.certificates import Certificates
from tests.support.made import hook
from tests.support.tools import require_tool
from tests.support.waiting import wait_until

CONNECT = b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x00\x00\x01c"
UPGRADE = (
    "GET /mqtt HTTP/1.1\r\nHost: {}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n"
    "Sec-WebSocket-Protocol: mqtt\r\n\r\n"
)


@pytest.fixture
def connect(tmp_path):
    """Return a function that opens a socket to a listener, and one that waits for the name."""
    names = []
    watcher = hook(on_connect=lambda client, packet: names.append(client.server_name))
    listen = [f"{scheme}://127.0.0.1:0" for scheme in ("tcp", "tls", "ws", "wss")]
    with BackgroundBroker(
        Config(tls=Certificates.make(tmp_path).tls()), listen=listen, hooks=[watcher]
    ) as broker:
        ports = {
            each.partition(":")[0]: int(each.rpartition(":")[2].split("/")[0]) for each in broker.addresses
        }

        def seen_name():
            wait_until(lambda: names, "the client has not connected")
            return names.pop()

        yield (lambda scheme: socket.create_connection(("127.0.0.1", ports[scheme]), 30)), seen_name


def trusting_context(version=ssl.TLSVersion.TLSv1_3):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.maximum_version = version
    return context


@pytest.mark.parametrize(
    ("scheme", "indicated", "header", "expected"),
    [
        ("tcp", None, None, ""),
        ("tls", None, None, ""),
        ("tls", "ACME.example.com.", None, "acme.example.com"),
        ("ws", None, "Acme.example.com:8083", "acme.example.com"),
        ("ws", None, "[::1]:8083", "::1"),
        ("ws", None, "[::1]", "::1"),
        pytest.param("ws", None, "a" * 300, "", id="too long"),
        ("wss", "proxy.internal", "acme.example.com", "acme.example.com"),
    ],
)
def test_server_name(connect, scheme, indicated, header, expected):
    open_socket, seen_name = connect
    link = open_socket(scheme)
    if scheme in ("tls", "wss"):
        link = trusting_context().wrap_socket(link, server_hostname=indicated)
    with link:
        if header:
            link.sendall(UPGRADE.format(header).encode())
            assert b" 101 " in link.recv(4096)
            link.sendall(bytes([0x82, 0x80 | len(CONNECT), 0, 0, 0, 0]))
        link.sendall(CONNECT)
        assert seen_name() == expected


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_resumed_session_has_the_name(connect, version):
    open_socket, seen_name = connect
    context = trusting_context(version)
    session = None
    for is_resumed in (False, True):
        with context.wrap_socket(open_socket("tls"), server_hostname="acme.test", session=session) as link:
            link.sendall(CONNECT)
            link.recv(4)
            assert (seen_name(), link.session_reused) == ("acme.test", is_resumed)
            session = link.session


def test_hello_in_several_records(connect):
    open_socket, seen_name = connect
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = trusting_context().wrap_bio(incoming, outgoing, server_hostname="acme.test")
    with pytest.raises(ssl.SSLWantReadError):
        tls.do_handshake()
    hello = outgoing.read()[5:]
    with open_socket("tls") as link:
        for start in range(0, len(hello), 50):
            fragment = hello[start : start + 50]
            link.sendall(b"\x16\x03\x01" + len(fragment).to_bytes(2) + fragment)
        while tls.version() is None:
            incoming.write(link.recv(65536))
            with suppress(ssl.SSLWantReadError):
                tls.do_handshake()
        tls.write(CONNECT)
        link.sendall(outgoing.read())
        assert seen_name() == "acme.test"


def test_name_beyond_ascii(connect):
    open_socket, seen_name = connect
    with open_socket("tls") as link:
        address = f"127.0.0.1:{link.getpeername()[1]}"
    command = [
        require_tool("openssl"),
        "s_client",
        "-connect",
        address,
        "-servername",
        "küche.local",
        "-quiet",
    ]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as process:
        try:
            process.stdin.write(CONNECT)
            process.stdin.flush()
            assert seen_name() == "küche.local"
        finally:
            process.kill()
