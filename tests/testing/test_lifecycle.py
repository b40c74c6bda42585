"""Settings, isolation from the environment, and cleaning up."""

import gc
import os
import socket
import threading
from contextlib import ExitStack
from urllib.parse import urlsplit

import pytest

from broker import BrokerError, Config, ConfigError, HookBase, Limits
from broker.testing import MqttBroker

CONNECT = b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x3c\x00\x01a"
SUBSCRIBE = b"\x82\x06\x00\x01\x00\x01a\x00"


@pytest.fixture
def no_leftovers(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("HOME", "STATE_DIRECTORY", "XDG_STATE_HOME"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    gc.collect()
    threads = set(threading.enumerate())
    descriptors = len(os.listdir("/dev/fd"))
    yield
    assert set(threading.enumerate()) <= threads
    assert len(os.listdir("/dev/fd")) <= descriptors
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("engine", ["auto", "asyncio"])
@pytest.mark.parametrize(
    "last_step",
    [MqttBroker.clear, MqttBroker.restart, MqttBroker.offline, lambda kit: kit.drop_connection(reason=0x89)],
)
def test_nothing_is_left_by_clients_that_never_read_or_close(no_leftovers, engine, last_step, caplog):
    listen = ["tcp://127.0.0.1:0", "ws://127.0.0.1:0"]
    with ExitStack() as sockets, MqttBroker({"transport.engine": engine}, listen=listen, timeout=20) as kit:
        for url in kit.urls:
            for data in (b"", b"GET / HTTP/1.1\r\n\r\n", CONNECT + SUBSCRIBE):
                sockets.enter_context(socket.create_connection((kit.host, urlsplit(url).port))).sendall(data)
        kit.wait_for_subscription("a")
        kit.publish("a", bytes(3_000_000))
        last_step(kit)
    assert [record for record in caplog.records if record.levelname == "ERROR"] == []


class Broken(HookBase):
    async def init(self, broker):
        raise RuntimeError("no database")


@pytest.mark.parametrize(
    ("options", "error", "text"),
    [
        ({"hooks": Broken()}, RuntimeError, "no database"),
        ({"hooks": Broken}, TypeError, "Broken"),
        ({"settings": {"limits.maximum_qs": 1}}, ConfigError, "did you mean limits.maximum_qos"),
        ({"settings": [Broken()]}, TypeError, "settings must be"),
        ({"listen": []}, ConfigError, "listen"),
    ],
)
def test_failed_start_leaves_nothing(no_leftovers, options, error, text):
    with pytest.raises(error, match=text):
        MqttBroker(**options).start()


def test_settings_in_every_form_ignore_the_environment(tmp_path, monkeypatch):
    file = tmp_path / "broker.toml"
    file.write_text('listen = "tcp://127.0.0.1:1883"\n[limits]\nmaximum_qos = 1\n')
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYBROKER_CONFIG", str(file))
    monkeypatch.setenv("PYBROKER_LIMITS_RECEIVE_MAXIMUM", "nonsense")
    limits = Limits(maximum_qos=1)
    for settings in (
        None,
        file,
        Config(limits=limits),
        {"limits.maximum_qos": 1},
        {"limits": {"maximum_qos": 1}},
    ):
        with MqttBroker(settings) as kit:
            assert kit.broker.config.limits == (limits if settings else Limits())
            assert kit.url == f"mqtt://127.0.0.1:{kit.port}"
            assert kit.port != 1883


@pytest.mark.parametrize("kit", [{"settings": {"protocol.anonymous": "never"}}], indirect=True)
def test_recording_does_not_take_over_authentication(kit):
    with socket.create_connection((kit.host, kit.port), timeout=20) as client:
        client.sendall(b"\x10\x10\x00\x04MQTT\x04\x82\x00\x3c\x00\x01a\x00\x01u")  # an unverified user name
        assert client.recv(4) == b"\x20\x02\x00\x05"


def test_use_before_start_and_after_stop():
    kit = MqttBroker()
    for _ in range(2):
        with pytest.raises(BrokerError, match="not running"):
            kit.publish("a")
        with kit, pytest.raises(BrokerError, match="already running"):
            kit.start()
        kit.stop()
