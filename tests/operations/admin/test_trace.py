"""Traces of packets, through the API and `pybroker ctl trace`."""

import subprocess
import sys

import pytest

from broker.operations.admin import trace
from broker.packet.enums import Version
from broker.packet.packets import Puback, Pubcomp, Publish, Pubrec, Pubrel
from tests.auth.support import entry
from tests.operations.mosquitto.support import Wire
from tests.support.waiting import wait_until


class Reader:
    def __init__(self, site, **subject):
        self.site = site
        self.path = f"traces/{site.request('POST', 'traces', subject)[1]['id']}"

    def lines(self):
        return [
            f"{each['client_id']} {each['kind']} {each['text']}"
            for each in self.site.get(self.path)["events"]
        ]


def callbacks(site):
    context = site.broker._mqtt_server._context
    return context.dispatch, context.fast_lane, context.on_write


@pytest.mark.parametrize("version", [Version.MQTT_3_1_1, Version.MQTT_5])
def test_client_is_followed_from_connect_to_close(site, version):
    reader = Reader(site, client="a")
    with (
        Wire(site.port(), "b") as other,
        Wire(site.port(), "a", version, user_name="ann", password=b"secret") as a,
    ):
        a.subscribe("t/#")
        other.publish("unrelated")
        other.publish("t/1", b"21.5")
        a.send(Puback(a.read().packet_id))
        a.send(Publish("u", b"\xff\xfe" * 100))
        a.ping()
    connect, connack, *others = reader.lines()
    assert "user=(hidden) password=(hidden) address=127.0.0.1:" in connect and "secret" not in connect
    assert connack.startswith("a sent CONNACK accepted") and connack.endswith(" user='ann'")
    assert others == [
        "a received SUBSCRIBE id=1 't/#' qos=1",
        "a sent SUBACK id=1 granted qos=1",
        "a sent PUBLISH 't/1' qos=1 id=1 bytes=4 payload='21.5'",
        "a received PUBACK id=1",
        f"a received PUBLISH 'u' qos=0 bytes=200 payload=0x{'fffe' * 50}...",
        "a received PINGREQ",
        "a sent PINGRESP",
        "a closed closed by the client without DISCONNECT",
    ]


def test_refused_client_shows_no_credentials(site):
    reader = Reader(site, client="a")
    properties = {
        "authentication_method": "m",
        "authentication_data": b"secret",
        "user_property": [("k", "secret")],
    }
    Wire(site.port(), "a", properties=properties).close()
    connect, connack, closed = reader.lines()
    assert "secret" not in connect and "authentication_method='m'" in connect
    assert "CONNACK bad authentication method (0x8C)" in connack and closed.startswith("a closed")


@pytest.mark.parametrize(("user_name", "is_shown"), [("ann", True), ("misplaced-secret", False)])
def test_refused_client_is_named_only_if_its_user_is_known(start, tmp_path, user_name, is_shown):
    users = tmp_path / "users"
    users.touch(0o600)
    users.write_text(entry("ann"))
    site = start(f"auth.password_file={users}", "auth.failure_delay=0")
    reader = Reader(site, client="a")
    Wire(site.port(), "a", user_name=user_name, password=b"wrong").close()
    lines = reader.lines()
    assert "CONNACK not authorized" in lines[1]
    assert [user_name in line for line in lines] == [False, is_shown, is_shown]


def test_topic_is_followed_across_clients_that_are_connected_already(site):
    site.connect("away", "t/1", offline=True)
    with (
        Wire(site.port(), "p") as publisher,
        Wire(site.port(), "s", properties={"topic_alias_maximum": 2}) as s,
    ):
        publisher.publish("t/1", topic_alias=1)
        publisher.publish("t/2")
        reader = Reader(site, topic="t/1")
        s.subscribe("other")
        s.subscribe("+/+", 2)
        publisher.publish("t/2")
        s.send(Puback(s.read().packet_id))
        publisher.ask(Publish("", b"", 2, packet_id=5, properties={"topic_alias": 1}))
        publisher.ask(Pubrel(5))
        s.send(Pubcomp(s.ask(Pubrec(s.read().packet_id)).packet_id))
        s.ping()
        site.publish_all(["t/1"], b"", qos=0)
        s.read()
        lines = reader.lines()
    assert [line for line in lines if line.startswith("s ")] == [
        "s received SUBSCRIBE id=1 '+/+' qos=2",
        "s sent SUBACK id=1 granted qos=2",
        "s sent PUBLISH 't/1' qos=2 id=2 bytes=0 topic_alias=2",
        "s received PUBREC id=2",
        "s sent PUBREL id=2",
        "s received PUBCOMP id=2",
        "s sent PUBLISH 't/1' qos=0 bytes=0 topic_alias=2",
    ]
    assert [line for line in lines if not line.startswith("s ")] == [
        "p received PUBLISH 't/1' qos=2 id=5 bytes=0 topic_alias=1",
        "p sent PUBREC id=5",
        "p received PUBREL id=5",
        "p sent PUBCOMP id=5",
        "$program published 't/1' qos=0 bytes=0",
    ]


def test_trace_leaves_nothing_behind_when_it_is_full_or_forgotten(site):
    before = callbacks(site)
    reader = Reader(site, topic="#")
    assert callbacks(site) != before
    with Wire(site.port()) as client:
        client.send(*[Publish("t", b"")] * (trace.EVENTS_PER_REQUEST + 10))
        client.ping()
    assert callbacks(site) == before
    result = site.get(reader.path)
    assert (len(result["events"]), result["incomplete"]) == (trace.EVENTS_PER_REQUEST, True)
    assert callbacks(site) != before
    site.advance(trace.LIFETIME_SECONDS)
    assert callbacks(site) == before
    assert site.request("GET", reader.path)[0] == 404


@pytest.mark.parametrize("subject", [{}, {"topic": "a/#/b"}])
def test_invalid_subject(site, subject):
    assert site.request("POST", "traces", subject)[0] == 400


def test_ctl_prints_lines_as_they_arrive(site):
    command = [sys.executable, "-m", "broker", "ctl", "--url", str(site.http_port), "trace", "--topic", "t/#"]
    with subprocess.Popen([*command, "--limit", "2"], stdout=-1, stderr=-1, text=True) as process:
        assert "tracing" in process.stderr.readline()
        with Wire(site.port(), "a b") as client:
            client.send(Publish("t/1", b"\x1b[2J"))
            assert process.stdout.readline().endswith(
                " a b -> PUBLISH 't/1' qos=0 bytes=4 payload='\\x1b[2J'\n"
            )
            client.send(Publish("t/2", b""))
        assert process.wait(30) == 0
    wait_until(lambda: callbacks(site)[-1] is None)
