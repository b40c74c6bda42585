"""QoS 2, the window, and what a bridge keeps and reports while its link is down."""

import shutil
import time
from pathlib import Path

import pytest

from broker import Config, HookBase
from broker.cli.main import main
from broker.config import Limits, Store
from broker.errors import StoreError
from broker.packet.packets import Connect, Puback, Pubcomp, Publish, Pubrec, Pubrel, Subscribe
from broker.store.sqlite import SqliteStore
from tests.bridge.conftest import free_port, full, gauge, topic
from tests.support.paho import session
from tests.support.process import FREE, daemon
from tests.support.waiting import wait_until

versions = pytest.mark.parametrize("version", ["3.1.1", "5"])
PERSISTENT = {"client_id": "reader", "clean_start": False, "properties": session(3600)}
CONFIG = """
[[bridges]]
name = "up"
address = "127.0.0.1:{port}"
version = "{version}"
retry_delay = "20ms"
maximum_retry_delay = "50ms"
topics = [{{filter = "up", qos = 2}}, {{filter = "down", direction = "in", qos = 2}}]
"""


def cut_off(site, port, *topics, **settings):
    """Return a relay and a bridged broker that has been connected, but cannot reach *port* now."""
    relay = site.relay(port)
    edge = site.bridged(relay.port, *topics, topic("ready"), **settings)
    edge.publish("ready", "x", qos=1, retain=True)
    wait_until(lambda: gauge(edge, "sent") and not gauge(edge, "queued"))

    async def cut():
        await relay._cut()
        relay.muted.add("acks")

    site.thread.run(cut())
    wait_until(lambda: not gauge(edge, "connected"))
    return relay, edge


def collect(edge, remote_client, relay):
    """Restore the link, and return the payloads that the remote client gets from the backlog."""
    relay.cut()
    wait_until(lambda: gauge(edge, "connected"))
    payloads = []
    for marker in (b"first marker", b"second marker"):  # retained messages may be added behind the first
        wait_until(lambda: not gauge(edge, "queued"))
        edge.publish("a/end", marker, qos=1)
        while marker not in payloads:
            payloads += remote_client.payloads(1)
    return [each for each in payloads if not each.endswith(b"marker")]


@pytest.mark.parametrize(
    ("version", "kills", "remote_kind"),
    [
        ("3.1.1", 3, "mosquitto"),
        *(full(version, 15, kind) for version in ("3.1.1", "5") for kind in ("mosquitto", "pybroker")),
    ],
)
def test_qos_2_crosses_exactly_once_despite_cuts_and_kills(site, tmp_path, version, kills, remote_kind):
    is_mosquitto = remote_kind == "mosquitto"
    port = site.mosquitto() if is_mosquitto else site.serve(Config(listen=("tcp://127.0.0.1:0",))).port()
    relay = site.relay(port)
    (tmp_path / "broker.toml").write_text(CONFIG.format(port=relay.port, version=version))
    flags = (*FREE, "-c", str(tmp_path / "broker.toml"), "--set", f"store.path={tmp_path}/broker.db")
    remote = site.client(port)
    remote.subscribe("up", 2)
    # paho 2.1 widens its window with each QoS 2 message that it receives, until mosquitto disconnects it.
    sender = site.client(port)
    with daemon(*flags) as edge:
        reader = site.client(edge.port(), **PERSISTENT)
        reader.subscribe("down", 2)
        remote.publish("down", "subscribed", 2, True)
        assert reader.payloads(1) == [b"subscribed"]
        remote.publish("down", "", 2, True)
        assert reader.payloads(1) == [b""]
        reader.nothing_more()
        reader.close()
    count = 0
    for kill in range(kills):
        with daemon(*flags) as edge:  # ends with SIGKILL
            local = site.client(edge.port())
            for step in range(3):
                numbers = range(count, count + 60)
                ends = ((local, "up"), (sender, "down"))
                sent = [end.client.publish(name, number, 2) for number in numbers for end, name in ends]
                count += len(numbers)
                time.sleep(0.002 * kill % 0.02)
                relay.muted.update([(), ("acks",), ("answers",)][(kill + step) % 3])
                wait_until(lambda sent=sent: all(each.is_published() for each in sent))
                if step < 2:
                    relay.cut()
                    time.sleep(0.025)
        relay.cut()
    with daemon(*flags) as edge:
        edge_port = edge.port()
        reader = site.client(edge_port, **PERSISTENT)
        site.client(edge_port).publish("up", "end", 2)
        sender.client.publish("down", "end", 2)
        for client in (remote, reader):
            assert client.payloads(count + 1) == [b"%d" % number for number in range(count)] + [b"end"]
    assert main(["store", "verify", str(tmp_path / "broker.db")]) == 0


def test_incoming_qos_2_is_stored_before_pubrec_and_every_pubrel_is_answered(site, tmp_path):
    remote = site.scripted()
    remote.session_present = True
    settings = {"store": tmp_path / "db", "version": "3.1.1"}
    edge = site.bridged(remote.port, topic("t", "in"), **settings)
    site.client(edge.port(), "t", **PERSISTENT).close()
    wait_until(lambda: remote.of_type(Subscribe))
    site.thread.run(remote.send(Publish("t", b"once", 2, packet_id=5)))
    wait_until(lambda: remote.of_type(Pubrec))
    edge.close()
    edge = site.bridged(remote.port, topic("t", "in"), **settings)
    wait_until(lambda: len(remote.of_type(Subscribe)) == 2)
    site.thread.run(remote.send(Publish("t", b"once", 2, dup=True, packet_id=5)))
    wait_until(lambda: len(remote.of_type(Pubrec)) == 2)
    site.thread.run(remote.send(Pubrel(5), Pubrel(99)))
    wait_until(lambda: remote.of_type(Pubcomp) == [Pubcomp(5), Pubcomp(99)])
    site.thread.run(remote.send(Publish("t", b"once", 2, packet_id=5), Publish("t", b"end", 1, packet_id=6)))
    assert site.client(edge.port(), **PERSISTENT).payloads(3) == [b"once", b"once", b"end"]


def test_qos_2_waits_for_a_failing_store(site, tmp_path, monkeypatch, caplog):
    def fail(store, batch):
        raise StoreError("disk full", full=True)

    remote = site.scripted(lambda packet: "ignore")
    edge = site.bridged(remote.port, topic("up", qos=2), topic("down", "in"), store=tmp_path / "db")
    reader = site.client(edge.port(), **PERSISTENT)
    reader.subscribe("down", 2)
    edge.publish("up", "x", qos=2)
    wait_until(lambda: remote.of_type(Publish))
    with monkeypatch.context() as patch:
        patch.setattr(SqliteStore, "write", fail)
        packet_id = remote.of_type(Publish)[0].packet_id
        site.thread.run(remote.send(Publish("down", b"once", 2, packet_id=1), Pubrec(packet_id)))
        wait_until(lambda: "disk full" in caplog.text)
        assert not remote.of_type(Pubrec | Pubrel)
    wait_until(lambda: remote.of_type(Pubrec) and gauge(edge, "sent"))
    assert [message.payload for message in reader.nothing_more_but(1)] == [b"once"]
    edge.log.lines[:] = [line for line in edge.log.lines if "disk full" not in line]


@pytest.mark.parametrize(("session_present", "resumed"), [(True, Pubrel), (False, Publish)])
def test_outgoing_qos_2_resumes_after_a_restart(site, tmp_path, session_present, resumed):
    remote = site.scripted()
    remote.ignored_types = (Pubrel,)
    edge = site.bridged(remote.port, topic("t", qos=2), store=tmp_path / "db")
    edge.publish("t", "x", qos=2)
    wait_until(lambda: remote.of_type(Pubrel))
    edge.close()
    packet_id = remote.of_type(Pubrel)[0].packet_id
    remote.session_present = session_present
    remote.ignored_types = ()
    edge = site.bridged(remote.port, topic("t", qos=2), store=tmp_path / "db")
    wait_until(lambda: gauge(edge, "sent"))
    first = remote.received[max(i for i, each in enumerate(remote.received) if isinstance(each, Connect)) + 1]
    assert (type(first), first.packet_id) == (resumed, packet_id)


@pytest.mark.parametrize(
    ("version", "qos", "properties", "window"),
    [("5", 1, {}, 100), ("5", 2, {"receive_maximum": 7}, 7), ("3.1.1", 1, {}, 100), ("3.1.1", 2, {}, 20)],
)
def test_the_window_slides(site, version, qos, properties, window):
    remote = site.scripted(lambda packet: "ignore", properties)
    edge = site.bridged(remote.port, topic("t", qos=2), version=version)
    for _ in range(window + 5):
        edge.publish("t", "x", qos=qos)
    for extra in range(3):
        wait_until(lambda extra=extra: len(remote.of_type(Publish)) >= window + extra)
        assert gauge(edge, "sent") == extra and len(remote.of_type(Publish)) == window + extra
        answer = Puback if qos == 1 else Pubrec
        site.thread.run(remote.send(answer(remote.of_type(Publish)[extra + 1].packet_id)))


@pytest.mark.parametrize("lines", ["max_qos 0", "retain_available 0", "max_qos 0\nretain_available 0"])
def test_the_will_and_messages_adapt_to_the_remote_broker(site, lines):
    port = site.mosquitto(lines)
    remote = site.client(port)
    remote.subscribe("#", 0)
    edge = site.bridged(port, topic("t", qos=2), state_topic="state")
    assert remote.payloads(1) == [b"1"]
    edge.publish("t", "x", qos=2, retain=True)
    assert remote.payloads(1) == [b"x"]


def test_the_bridge_bit_is_dropped_if_it_is_refused(site):
    remote = site.scripted()
    remote.refuse_connect = lambda packet: int(packet.bridge)
    site.bridged(remote.port, topic("t"), version="3.1.1").publish("t", "x", qos=1)
    wait_until(lambda: remote.accepted == [b"x"])


@pytest.mark.parametrize("name", ["a/state", "$SYS/broker/connection/{client_id}/state"])
def test_state_is_retained_on_both_sides(site, name):
    port = site.mosquitto()
    relay, edge = cut_off(site, port, topic("a/#", "both"), state_topic=name, local_state_topic=name)
    watchers = [site.client(each, name.format(client_id="edge")) for each in (port, edge.port())]
    for watcher in watchers:
        wait_until(lambda watcher=watcher: watcher.payloads(1) == [b"0"])
    relay.cut()
    assert [watcher.payloads(1) for watcher in watchers] == [[b"1"], [b"1"]]
    site.client(port).publish("a/other", "x", 1, True)
    assert site.client(edge.port(), "a/other").payloads(1) == [b"x"]
    for watcher in watchers:
        watcher.nothing_more()


@pytest.mark.parametrize(
    ("rules", "is_queued"),
    [
        ([("a/#", 0), ("a/alarm", 1)], True),
        ([("a/alarm", 1), ("a/#", 0)], True),
        ([("+/alarm", 0), ("a/+", 1)], True),
        ([("a/alarm", 0), ("a/alarm", 1)], True),
        ([("a/alarm", 0), ("a/#", 1)], False),
    ],
)
def test_qos_of_overlapping_rules(site, rules, is_queued):
    port = site.mosquitto()
    remote = site.client(port, "a/#")
    relay, edge = cut_off(site, port, *(topic(name, qos=qos) for name, qos in rules), topic("a/end"))
    edge.publish("a/alarm", "fire", qos=1)
    assert collect(edge, remote, relay) == [b"fire"] * is_queued


FIVE = [b"0", b"1", b"2", b"3", b"4"]


@pytest.mark.parametrize(
    ("settings", "qos", "retain", "expected"),
    [
        ({}, 0, False, []),
        ({"config": {"limits": Limits(queue_qos_0=True)}}, 0, False, FIVE),
        ({}, 0, True, [b"4"]),
        ({}, 1, True, FIVE),
        ({"queue_offline": False}, 1, False, []),
        ({"queue_offline": False}, 1, True, [b"4"]),
        ({"maximum_messages": 2, "queue_full": "drop_newest"}, 1, False, [b"0", b"1"]),
    ],
)
def test_messages_from_an_outage(site, settings, qos, retain, expected):
    port = site.mosquitto()
    remote = site.client(port, "a/#")
    relay, edge = cut_off(site, port, topic("a/#"), **settings)
    local = site.client(edge.port())
    for payload in FIVE:
        assert local.publish("a/t", payload, qos, retain) < 0x80
    local.nothing_more()
    assert collect(edge, remote, relay) == expected


@pytest.mark.parametrize(("queue_offline", "code"), [(True, 0x90), (False, 0)])
def test_bridge_refuses_only_what_it_would_queue_in_an_outage(site, queue_offline, code):
    too_long_with_prefix = "a/" + "x" * 65_530
    rule = topic("a/#", remote_prefix="plant/")
    edge = site.bridged(free_port(), rule, queue_offline=queue_offline)
    local = site.client(edge.port(), "a/#")
    assert local.publish(too_long_with_prefix, b"x", 1, True) == code


def test_retained_changes_from_an_outage_survive_a_restart(site, tmp_path):
    port = site.mosquitto()
    site.client(port).publish("a/deleted", "old", 1, True)
    _, edge = cut_off(site, port, topic("a/#"), store=tmp_path / "db")
    edge.publish("a/deleted", "", retain=True)
    edge.publish("a/changed", "new", retain=True)
    edge.close()
    remote = site.client(port, "a/#")
    site.bridged(port, topic("a/#"), topic("ready"), store=tmp_path / "db")
    assert remote.payloads(3) == [b"old", b"", b"new"]


@versions
def test_a_retained_value_that_changed_at_the_remote_broker_is_fetched(site, version):
    port = site.mosquitto()
    relay, edge = cut_off(site, port, topic("i/#", "in"), version=version)
    remote = site.client(port)
    remote.publish("i/t", "new", 0, True)
    remote.nothing_more()
    local = site.client(edge.port(), "i/t")
    relay.cut()
    assert local.payloads(1) == [b"new"]


@versions
@pytest.mark.parametrize(
    ("direction", "qos", "during_outage"),
    [("in", 1, []), ("both", 2, []), ("in", 1, [b"7", b"8"]), ("in", 2, [b"7"] * 25 + [b"8"])],
)
def test_each_retained_reading_arrives_once(site, tmp_path, version, direction, qos, during_outage):
    class Readings(HookBase):
        def on_taken(self, client, message, dup, origin):
            taken.append(message.payload)

    def start():
        rule = topic("m/#", direction, qos=qos)
        return site.bridged(port, rule, store=tmp_path / "db", version=version, hooks=[Readings()])

    taken = []
    port = site.mosquitto()
    remote = site.client(port)
    remote.publish("m/a", "7", qos, True)
    edge = start()
    wait_until(lambda: gauge(edge, "received"))
    edge.close()
    for payload in during_outage:
        remote.publish("m/a", payload, qos, True)
    start()
    site.wait_for_log(f"edge {qos} m/#", 2)
    latest = [b"7", *during_outage][-1]
    for payload in (latest, b"end"):
        remote.publish("m/a", payload, qos, True)
    wait_until(lambda: b"end" in taken)
    assert taken == [b"7", *during_outage, latest, b"end"]


@versions
def test_shared_subscription(site, version):
    port = site.mosquitto()
    edge = site.bridged(port, topic("$share/g/a/#", "in", remote_prefix="r/"), version=version)
    site.wait_for_log("$share/g/r/a/#")
    local = site.client(edge.port(), "#")
    site.client(port).publish("r/a/b", "x", 1)
    assert local.take()[0].topic == "a/b"


def test_a_backlog_stored_by_0_2_0_is_sent(site, tmp_path):
    """The daemon of 0.2.0 wrote the file. It had sent 0 to 9 before the link went down."""
    store = shutil.copy(Path(__file__).with_name("backlog-0.2.0.db"), tmp_path / "db")
    site.serve(Config(listen=(), store=Store(path=store))).close()
    remote = site.scripted()
    remote.session_present = True
    edge = site.bridged(remote.port, topic("a/#", remote_prefix="r/"), store=store)
    wait_until(lambda: gauge(edge, "sent") and not gauge(edge, "queued"))
    assert remote.accepted == [b"%d" % number for number in range(10, 40)] + [b"retained", b"with properties"]
    *plain, retained, last = remote.of_type(Publish)
    assert {(packet.topic_name, packet.qos, packet.retain) for packet in plain} == {("r/a/t", 1, False)}
    assert (retained.qos, retained.retain) == (0, True)
    assert last.properties["user_property"][0] == ("a", "b")
