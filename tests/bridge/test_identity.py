"""A bridge keeps its ClientID with its store, and says what to write if that store was cloned."""

import shutil

import pytest

from broker import Config, Http
from broker.config import Bridge, Store
from tests.bridge.conftest import topic
from tests.bridge.support import TEN
from tests.bridge.test_admin import problems
from tests.bridge.test_restore import start_remote, stop
from tests.operations.admin.support import Site
from tests.support.made import hook
from tests.support.waiting import wait_until

ADVICE = 'client_id = "{host}.up"'


@pytest.fixture
def start(site, tmp_path, monkeypatch):
    def start(port, host_name, store="db", **settings):
        monkeypatch.setattr("socket.gethostname", lambda: host_name)
        delays = {"retry_delay": 0.05, "maximum_retry_delay": 0.1}
        rules = (topic("commands/#", "in"),)
        bridge = Bridge(name="up", address=f"127.0.0.1:{port}", topics=rules, **delays | settings)
        config = Config(
            listen=(), store=Store(path=tmp_path / store), http=Http(listen="0"), bridges=(bridge,)
        )
        commands = []

        def on_taken(client, message, *_):
            if message.topic_name.startswith("commands/"):
                commands.append(message.payload)

        edge = Site(site.thread, config, [hook(on_taken=on_taken)])
        edge.commands = commands
        site.stack.callback(edge.close)
        return edge

    return start


def test_new_container_gets_the_commands_that_have_waited(site, start):
    port = site.mosquitto()
    edge = start(port, "3f2a9c")
    site.wait_for_log("commands/#")
    stop(edge)
    sender = site.client(port)
    for payload in TEN:
        sender.publish("commands/a", payload, 1)
    edge = start(port, "b71e04", state_topic="state/{client_id}")
    site.wait_for_log("commands/#", 2)
    sender.publish("commands/a", b"end", 1)
    wait_until(lambda: b"end" in edge.commands)
    assert edge.commands == [*TEN, b"end"]
    assert site.client(port, "state/3f2a9c.up").payloads(1) == [b"1"]
    assert problems(edge) == []


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ([{}, {"client_id": "{host}.x"}], "host1.x"),
        ([{"client_id": "{host}.x"}, {"client_id": "{host}.x"}], "host1.x"),
        ([{}, {"client_id": "fixed"}], "fixed"),
        ([{}, {"client_id": "fixed"}, {}], "host2.up"),
        ([{}, {"clean_start": True}], "host1.up"),
        ([{}, {}, {}], "host0.up"),
    ],
)
def test_settings_come_before_the_stored_client_id(site, start, steps, expected):
    port = site.mosquitto("log_type notice")
    for number, settings in enumerate(steps):
        edge = start(port, f"host{number}", **settings)
        site.wait_for_log("commands/#", number + 1)
        stop(edge)
    assert site.log.read_text().rpartition(" as ")[2].split()[0] == expected


@pytest.mark.parametrize("version", ["5", "3.1.1"])
@pytest.mark.parametrize("kind", ["mosquitto", "pybroker"])
def test_clone_is_told_what_to_write(site, start, tmp_path, kind, version):
    port = start_remote(site, kind)
    stop(start(port, "first"))
    shutil.copy(tmp_path / "db", tmp_path / "clone")
    edges = [start(port, "first", version=version), start(port, "second", "clone", version=version)]
    wait_until(lambda: any(ADVICE in text and "'first.up'" in text for text in problems(edges[1])))
    for edge in edges:
        stop(edge)

    settings = {"client_id": "{host}.up", "version": version}
    edges = [start(port, "first", **settings), start(port, "second", "clone", **settings)]
    sender = site.client(port)
    sender.publish("commands/a", b"ready", 1, True)
    wait_until(lambda: all(edge.commands for edge in edges))
    for payload in TEN:
        sender.publish("commands/a", payload, 1)
    for edge in edges:
        wait_until(lambda edge=edge: edge.commands[-10:] == TEN)
        assert problems(edge) == []


@pytest.mark.parametrize(("settings", "warns"), [({"client_id": "b"}, True), ({"clean_start": True}, False)])
def test_loss_of_the_remote_session_is_logged(site, start, caplog, settings, warns):
    port = site.mosquitto()
    for count, each in enumerate(({}, {}, settings), 1):
        assert "has no session" not in caplog.text
        edge = start(port, "host", **each)
        site.wait_for_log("commands/#", count)
        site.client(port).publish("commands/a", b"1", 1)
        wait_until(lambda edge=edge: edge.commands)
        stop(edge)
    assert ("has no session" in caplog.text) == warns


def test_unreliable_link_is_no_takeover(site, start):
    port = site.mosquitto()
    relay = site.relay(port)
    edge = start(relay.port, "host")
    sender = site.client(port)
    for count in range(1, 5):
        site.wait_for_log("commands/#", count)
        # A command follows the SUBACK. After a cut before that, the bridge would suspect its subscription.
        sender.publish("commands/a", b"%d" % count, 1)
        wait_until(lambda count=count: b"%d" % count in edge.commands)
        relay.cut()
    site.wait_for_log("commands/#", 5)
    assert problems(edge) == []
