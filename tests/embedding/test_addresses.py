"""`host=` and `port=` of Broker and BackgroundBroker."""

import socket
from urllib.parse import urlsplit

import pytest
from paho.mqtt import subscribe

from broker import BackgroundBroker, Broker, ConfigError

both_classes = pytest.mark.parametrize("kind", [Broker, BackgroundBroker])


def listen_of(broker):
    return getattr(broker, "broker", broker).config.listen


@both_classes
@pytest.mark.parametrize(
    ("arguments", "urls"),
    [
        ({"port": 1884}, ["tcp://127.0.0.1:1884"]),
        ({"port": "1884"}, ["tcp://127.0.0.1:1884"]),
        ({"port": 0}, ["tcp://127.0.0.1:0"]),
        ({"host": "localhost"}, ["tcp://localhost:1883"]),
        ({"host": "0.0.0.0", "port": 65535}, ["tcp://0.0.0.0:65535"]),
        ({"host": ""}, ["tcp://*:1883"]),
        ({"host": "::1"}, ["tcp://[::1]:1883"]),
        ({"host": "[::1]", "port": 1}, ["tcp://[::1]:1"]),
        ({"host": "fe80::1%eth0"}, ["tcp://[fe80::1%eth0]:1883"]),
        ({"host": ["127.0.0.1", "::1"]}, ["tcp://127.0.0.1:1883", "tcp://[::1]:1883"]),
    ],
)
def test_host_and_port_name_the_addresses(kind, arguments, urls):
    assert list(listen_of(kind(**arguments))) == urls


@both_classes
@pytest.mark.parametrize(
    ("arguments", "error", "text"),
    [
        ({"port": 1884, "listen": "memory:"}, TypeError, "either listen= or host= and port="),
        ({"host": "::1", "listen": []}, TypeError, "either listen= or host= and port="),
        ({"port": 65536}, ConfigError, "port must be a number from 0 to 65535, got 65536"),
        ({"port": -1}, ConfigError, "port must be a number"),
        ({"port": "mqtt"}, ConfigError, "port must be a number"),
        ({"port": True}, TypeError, "port must be an integer, got bool"),
        ({"port": 1883.0}, TypeError, "port must be an integer, got float"),
        ({"host": 1883}, TypeError, "host must be"),
        ({"host": b"localhost"}, TypeError, "host must be"),
        ({"host": []}, ConfigError, "host must name"),
        ({"host": "1883"}, ConfigError, "port="),
        ({"host": "localhost:1883"}, ConfigError, "port="),
        ({"host": "tcp://localhost"}, ConfigError, "listen="),
        ({"host": "local host"}, ConfigError, "host must be"),
    ],
)
def test_bad_host_or_port_is_named(kind, arguments, error, text):
    with pytest.raises(error, match=text):
        kind(**arguments)


@pytest.mark.parametrize("host", [None, "::1"])
def test_client_connects_to_a_free_port(host):
    if host:
        try:
            socket.create_server((host, 0), family=socket.AF_INET6).close()
        except OSError:
            pytest.skip("this machine has no IPv6")
    with BackgroundBroker(host=host, port=0) as broker:
        broker.publish("lamp", "on", retain=True)
        url = urlsplit(broker.addresses[0])
        assert url.hostname == (host or "127.0.0.1")
        assert subscribe.simple("lamp", hostname=url.hostname, port=url.port).payload == b"on"


def test_port_replaces_listen_of_a_file_and_keeps_its_listeners_across_a_reload(tmp_path):
    path = tmp_path / "broker.toml"
    path.write_text('listen = ["tcp://127.0.0.1:1"]\n[[listeners]]\naddress = "ws://127.0.0.1:0"\n')
    with BackgroundBroker(path, port=0) as broker:
        assert broker.broker.config.addresses == ("tcp://127.0.0.1:0", "ws://127.0.0.1:0")
        assert not broker.reload().needs_restart
