"""Listen addresses."""

from __future__ import annotations

import socket

import pytest

from broker.errors import ConfigError
from broker.transport.address import Address, parse_address


@pytest.mark.parametrize(
    ("url", "address"),
    [
        ("tcp://0.0.0.0:1883", Address(scheme="tcp", host="0.0.0.0", port=1883)),
        ("tcp://127.0.0.1", Address(scheme="tcp", host="127.0.0.1", port=1883)),
        ("tcp://127.0.0.1:0", Address(scheme="tcp", host="127.0.0.1", port=0)),
        ("tcp://*:1884", Address(scheme="tcp", host="", port=1884)),
        ("tcp://:1884", Address(scheme="tcp", host="", port=1884)),
        ("tcp://*", Address(scheme="tcp", host="", port=1883)),
        ("tcp://[::1]:1883", Address(scheme="tcp", host="::1", port=1883)),
        ("tcp://[::]", Address(scheme="tcp", host="::", port=1883)),
        ("tcp://localhost:1883/", Address(scheme="tcp", host="localhost", port=1883, path="/")),
        ("TCP://LocalHost:1", Address(scheme="tcp", host="localhost", port=1)),
        ("tls://example.org", Address(scheme="tls", host="example.org", port=8883)),
        ("ws://0.0.0.0", Address(scheme="ws", host="0.0.0.0", port=8083)),
        ("ws://host:80/mqtt", Address(scheme="ws", host="host", port=80, path="/mqtt")),
        ("wss://host/a/b", Address(scheme="wss", host="host", port=8084, path="/a/b")),
        ("mqtt://h:2883", Address(scheme="tcp", host="h", port=2883)),
        ("mqtts://h", Address(scheme="tls", host="h", port=8883)),
        ("h:2883", Address(scheme="tcp", host="h", port=2883)),
        ("[::1]:2883", Address(scheme="tcp", host="::1", port=2883)),
        (":2883", Address(scheme="tcp", host="", port=2883)),
        ("2883", Address(scheme="tcp", host="127.0.0.1", port=2883)),
        ("unix:/run/pybroker.sock", Address(scheme="unix", path="/run/pybroker.sock")),
        ("unix:///run/pybroker.sock", Address(scheme="unix", path="/run/pybroker.sock")),
        ("unix:here.sock", Address(scheme="unix", path="here.sock")),
    ],
)
def test_valid_addresses_are_parsed(url: str, address: Address) -> None:
    assert parse_address(url) == address
    assert parse_address(str(address)) == address


@pytest.mark.parametrize(
    ("url", "way_out"),
    [
        ("", "must begin with tcp://"),
        ("localhost", "HOST:PORT"),
        ("tls:8883", "must begin with tcp://"),
        ("tcp://2883", "write tcp://127.0.0.1:2883"),
        ("tcp:127.0.0.1:1883", "must begin with tcp://"),
        ("mqtt://host/path", "only ws:// and wss:// have a path"),
        ("http://127.0.0.1", "must begin with tcp://"),
        ("tcp://::1:1883", "brackets"),
        ("tcp://[::1:1883", "brackets"),
        ("tcp://user@host", "before @"),
        ("tcp://user:secret@host", "before @"),
        ("tcp://host/path", "only ws:// and wss:// have a path"),
        ("ws://host/mqtt?a=b", "no ?"),
        ("ws://host/mqtt#a", "no #"),
        ("tcp://ho st:1883", "white space"),
        ("unix:", "path of a socket file"),
        ("unix://run/broker.sock", "path of a socket file"),
        ("unix:/run/", "path of a socket file"),
        ("unix:/" + "a" * 107, "at most 107 bytes"),
    ],
)
def test_invalid_addresses_are_rejected(url: str, way_out: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_address(url)
    assert repr(url) in str(caught.value)
    assert way_out in str(caught.value)


@pytest.mark.parametrize(
    ("url", "encrypted", "websocket"),
    [
        ("tcp://h", False, False),
        ("tls://h", True, False),
        ("ws://h", False, True),
        ("wss://h", True, True),
        ("unix:/s", False, False),
    ],
)
def test_scheme_selects_tls_and_websocket(url: str, encrypted: bool, websocket: bool) -> None:
    address = parse_address(url)
    assert (address.encrypted, address.websocket) == (encrypted, websocket)


@pytest.mark.parametrize("url", ["tcp://h:65536", "tcp://h:-1", "tcp://h:port", "[::1]:99999", "99999", "-1"])
def test_bad_port_is_reported_with_the_range_only(url):
    with pytest.raises(ConfigError, match=r"cannot be used: the port must be a number from 0 to 65535$"):
        parse_address(url)


def test_unix_address_is_rejected_on_a_system_without_unix_sockets(monkeypatch):
    monkeypatch.delattr(socket, "AF_UNIX")
    with pytest.raises(ConfigError, match="this system has no Unix sockets"):
        parse_address("unix:/run/pybroker.sock")
