"""After a restore, the two ends of a bridge agree, or the topics that may differ are listed."""

import json
import shutil

import pytest

from broker import Config, Http
from broker.cli.main import main
from broker.config import Bridge, Store
from broker.packet.packets import Pingreq, Publish, Subscribe
from tests.bridge.conftest import free_port, topic
from tests.bridge.support import frequent_ticks as frequent_ticks
from tests.bridge.test_admin import ctl as ctl
from tests.bridge.test_admin import problems
from tests.operations.admin.support import Site
from tests.support.made import hook
from tests.support.waiting import wait_until
from tests.system.rewind.sites import copy_as_crashed

RULES = [topic(f"{each}/#", each, remote_prefix="r/") for each in ("both", "in", "out")]


@pytest.fixture
def start(site, tmp_path):
    def start(port, store, delay_retained=(), hooks=(), **settings):
        bridge = Bridge(
            name="up", address=f"127.0.0.1:{port}", topics=tuple(RULES), retry_delay=0.05, **settings
        )
        config = Config(
            listen=(),
            store=Store(path=tmp_path / store, delay_retained=delay_retained),
            http=Http(listen="0"),
            bridges=(bridge,),
        )
        edge = Site(site.thread, config, hooks)
        site.stack.callback(edge.close)
        wait_until(lambda: edge.get("bridges")["items"][0]["connected"])
        return edge

    return start


def start_remote(site, kind):
    return site.mosquitto() if kind == "mosquitto" else site.serve(Config(listen=("127.0.0.1:0",))).port()


def retain(edge, values):
    for topic_name, payload in values.items():
        edge.publish(topic_name, payload, qos=1, retain=True)
    wait_until(lambda: not edge.get("bridges")["items"][0]["queued_bytes"])


def values_of(running):
    return {each.topic_name: each.payload.decode() for each in running.run(running.broker.list_retained())}


def stop(running):
    running.run(running.broker.stop())


def back_up(folder):
    assert main(["store", "backup", str(folder / "db"), str(folder / "copy")]) == 0


def listed(edge):
    return [each["topic"] for each in edge.get("bridge-differences/up")["items"]]


@pytest.mark.parametrize("kind", ["mosquitto", "pybroker"])
@pytest.mark.parametrize(
    "settings", [{}, {"version": "3.1.1"}, {"loop_detection": False}, {"clean_start": True}], ids=str
)
def test_remote_value_wins_after_a_restore(site, start, tmp_path, kind, settings):
    port = start_remote(site, kind)
    edge = start(port, "db", **settings)
    retain(edge, {"both/changed": "old", "both/same": "old", "both/deleted": "old"})
    stop(edge)
    back_up(tmp_path)
    edge = start(port, "db", **settings)
    retain(edge, {"both/changed": "new", "both/deleted": ""})
    # After a message in each direction, the remote session has no old value left to send again.
    site.client(port).publish("r/both/fetched", "x", 1, True)
    wait_until(lambda: "both/fetched" in values_of(edge))
    retain(edge, {"both/added": "new"})
    expected = values_of(edge) | {"both/deleted": "old"}
    assert expected["both/changed"] == "new"
    stop(edge)

    edge = start(port, "copy", **settings)
    wait_until(
        lambda: listed(edge) == ["both/deleted"] and values_of(edge) == expected,
        lambda: (listed(edge), values_of(edge)),
    )
    assert "since a restore, for 'both/deleted'; see `pybroker ctl differences up`" in problems(edge)[0]
    remote = site.client(port, "r/both/changed")
    assert remote.payloads(1) == [b"new"]

    def count_received(marker):
        remote.publish("r/both/marker", marker, 1, True)
        wait_until(lambda: values_of(edge).get("both/marker") == marker)
        retain(edge, {"out/commit": marker})
        return edge.get("bridges")["items"][0]["received"]

    before = count_received("1")
    retain(edge, {"both/deleted": "again"})
    assert count_received("2") == before + 1  # no echo
    assert problems(edge) == []


def test_crash_is_a_restore_for_delayed_values(site, start, tmp_path):
    port = start_remote(site, "pybroker")
    edge = start(port, "db", delay_retained=("+/delayed",))
    retain(edge, {"both/delayed": "old", "out/delayed": "old", "out/prompt": "old"})
    stop(edge)
    edge = start(port, "db", delay_retained=("+/delayed",))
    assert listed(edge) == []
    copy_as_crashed(tmp_path / "db", tmp_path / "crashed", has_rebooted=False)
    retain(edge, {"both/delayed": "new", "out/delayed": "new"})
    stop(edge)

    edge = start(port, "crashed")  # the settings from before the crash count
    wait_until(lambda: values_of(edge)["both/delayed"] == "new")
    assert listed(edge) == ["out/delayed"]


def test_own_values_return_after_a_lost_store(site, start):
    port = start_remote(site, "pybroker")
    edge = start(port, "db", version="3.1.1")
    retain(edge, {"both/a": "1"})
    stop(edge)
    edge = start(port, "empty", version="3.1.1")
    wait_until(lambda: values_of(edge) == {"both/a": "1"})


def test_operator_settles_what_a_fetch_cannot_show(site, start, ctl, tmp_path, caplog):
    hub = site.serve(Config(listen=("127.0.0.1:0",)))
    edge = start(hub.port(), "db")
    for name in ("r/in/a", "r/both/a"):
        hub.publish(name, "old", qos=1, retain=True)
    retain(edge, {"out/a": "old", "out/b": "old", "local": "old"})
    wait_until(lambda: len(values_of(edge)) == 5)
    retain(edge, {"local": "committed"})
    back_up(tmp_path)
    for name in ("r/in/a", "r/both/a"):
        hub.publish(name, "", qos=1, retain=True)
    wait_until(lambda: len(values_of(edge)) == 3)
    retain(edge, {"out/a": "new", "out/b": "new"})
    stop(edge)

    stop(start(hub.port(), "copy"))
    assert caplog.text.count("may retain topics in 'r/out/#' that are newer") == 1
    assert "may have other retained values" in caplog.text
    edge = start(hub.port(), "copy")
    assert listed(edge) == ["both/a", "in/a", "out/a", "out/b"]
    assert "left as they are: 1" in ctl(edge, "differences", "up", "--keep", "--topic=out/b")
    assert "remote broker: 2\nstill listed: 1" in ctl(edge, "differences", "up", "--send")
    wait_until(lambda: values_of(hub) == {"r/both/a": "old", "r/out/a": "old", "r/out/b": "new"})
    assert json.loads(ctl(edge, "differences", "up", "--json")) == [{"topic": "in/a", "cause": "restored"}]
    assert "deleted: 1" in ctl(edge, "differences", "up", "--delete")
    assert "in/a" not in values_of(edge) and problems(edge) == []


@pytest.mark.parametrize("settings", [{}, {"loop_detection": False}, {"clean_start": True}], ids=str)
def test_restore_of_the_remote_broker_is_repaired_or_listed(site, start, ctl, tmp_path, caplog, settings):
    listen = (f"127.0.0.1:{free_port()}",)

    def start_both(store):
        hub = site.serve(Config(listen=listen, store=Store(path=tmp_path / store)))
        return hub, start(hub.port(), "edge", **settings)

    hub, edge = start_both("db")
    hub.publish("r/in/same", "old", qos=1, retain=True)
    retain(edge, dict.fromkeys(["both/a", "out/a", "both/gone", "out/gone"], "old"))
    stop(edge)
    stop(hub)
    back_up(tmp_path)
    hub, edge = start_both("db")
    assert "restored or replaced" not in caplog.text
    retain(edge, {"both/a": "new", "out/a": "new", "out/added": "new", "both/gone": "", "out/gone": ""})
    expected = values_of(hub)

    def restore_as(store):
        nonlocal hub, edge
        hub.publish("r/in/added", "new", qos=1, retain=True)
        wait_until(lambda: "in/added" in values_of(edge))
        stop(edge)
        stop(hub)
        shutil.copy(tmp_path / "copy", tmp_path / store)
        hub, edge = start_both(store)
        wait_until(lambda: values_of(hub).items() >= expected.items())
        wait_until(lambda: listed(edge) == ["both/gone", "in/added", "out/gone"], lambda: listed(edge))
        assert "since a restore" in problems(edge)[0]
        ctl(edge, "differences", "up", "--send")
        ctl(edge, "differences", "up", "--delete")
        wait_until(lambda: values_of(hub) == expected)
        assert {f"r/{name}": value for name, value in values_of(edge).items()} == expected
        assert problems(edge) == []

    restore_as("first")
    restore_as("second")


def test_send_all_repairs_a_remote_disk_snapshot(site, start, ctl, tmp_path):
    listen = (f"127.0.0.1:{free_port()}",)
    hub = site.serve(Config(listen=listen, store=Store(path=tmp_path / "db")))
    edge = start(hub.port(), "edge", maximum_retry_delay=0.1)
    retain(edge, {"both/a": "old", "out/a": "old", "out/gone": "old"})
    stop(hub)
    shutil.copy(tmp_path / "db", tmp_path / "copy")
    hub = site.serve(Config(listen=listen, store=Store(path=tmp_path / "db")))
    retain(edge, {"both/a": "new", "out/a": "new", "out/gone": ""})
    stop(hub)
    hub = site.serve(Config(listen=listen, store=Store(path=tmp_path / "copy")))
    wait_until(lambda: listed(edge) == ["both/a"])
    ctl(edge, "differences", "up", "--send-all")
    wait_until(lambda: values_of(hub) == {"r/both/a": "new", "r/out/a": "new"})
    assert problems(edge) == []


@pytest.mark.parametrize("keeps_bridge", [False, True])
def test_start_resets_a_state_topic_that_no_bridge_has(site, start, tmp_path, keeps_bridge):
    port = start_remote(site, "pybroker")
    edge = start(port, "db", local_state_topic="state")
    retain(edge, {"out/commit": "1"})
    assert values_of(edge)["state"] == "1"
    back_up(tmp_path)  # as a kill leaves it
    stop(edge)
    edge = (
        start(port, "copy")
        if keeps_bridge
        else site.serve(Config(listen=(), store=Store(path=tmp_path / "copy")))
    )
    assert values_of(edge)["state"] == "0"


@pytest.mark.parametrize("version", ["3.1.1", "5"])
@pytest.mark.parametrize(
    ("changes", "fetched", "expected", "differences"),
    [
        (["new"], "old", "new", []),
        ([""], "old", None, []),
        (["new", "newer"], "new", "newer", []),
        (["new"], "unknown", "unknown", ["both/a"]),
    ],
)
def test_change_during_a_fetch_is_kept_or_listed(
    site, start, monkeypatch, version, changes, fetched, expected, differences
):
    def subscriptions():
        return [each for each in remote.of_type(Subscribe) if each.requests[0].topic_filter == "r/both/#"]

    monkeypatch.setattr("broker.bridge.fetches.QUIET_SECONDS", 600)
    remote = site.scripted(lambda packet: 0, {"subscription_identifier_available": 0})
    remote.ignored_types = (Pingreq,)  # the answer would follow the fetched messages
    edge = start(remote.port, "db", version=version)
    wait_until(subscriptions)
    retain(edge, {"both/a": "old"})
    edge.run(remote.cut())
    wait_until(lambda: len(subscriptions()) == 2)
    for payload in changes:
        retain(edge, {"both/a": payload})
    edge.run(remote.send(Publish("r/both/a", fetched.encode(), 0, True), Publish("r/in/end", b"1", 0, True)))
    wait_until(lambda: "in/end" in values_of(edge))
    assert (values_of(edge).get("both/a"), listed(edge)) == (expected, differences)

    edge.run(remote.send(Publish("r/both/a", b"old", 0, True)))  # a new message
    wait_until(lambda: values_of(edge).get("both/a") == "old" and not listed(edge))


@pytest.fixture
def short_fetches(monkeypatch):
    monkeypatch.setattr("broker.bridge.fetches.QUIET_SECONDS", 0.5)


@pytest.mark.parametrize("kind", ["mosquitto", "pybroker"])
@pytest.mark.parametrize("settings", [{}, {"version": "3.1.1"}], ids=str)
def test_value_that_was_cleared_during_an_outage_is_listed(site, start, ctl, short_fetches, kind, settings):
    port = start_remote(site, kind)
    remote = site.client(port)
    names = ["both/sent", "both/stays", "in/deleted", "in/kept", "in/last", "in/renewed", "in/stays"]
    for name in names:
        remote.publish(f"r/{name}", "1", 1, True)
    edge = start(port, "db", **settings)
    wait_until(lambda: sorted(values_of(edge)) == names)
    retain(edge, {"both/own": "1", "in/own": "1", "out/own": "1"})

    def clear_during_an_outage(*cleared):
        stop(edge)
        for name in cleared:
            remote.publish(f"r/{name}", "", 0, True)
        remote.publish("elsewhere", "", 1)
        restarted = start(port, "db", **settings)
        wait_until(lambda: sorted(listed(restarted)) == list(cleared), lambda: listed(restarted))
        return restarted

    edge = clear_during_an_outage("both/sent", "in/deleted", "in/kept", "in/renewed")
    assert "than the remote broker, for '" in problems(edge)[0]
    assert "remote_missing" in ctl(edge, "differences", "up")
    remote.publish("r/in/renewed", "2", 1, True)
    for remedy, name in [("--send", "both/sent"), ("--delete", "in/deleted"), ("--keep", "in/kept")]:
        ctl(edge, "differences", "up", remedy, "--topic", name)
    wait_until(lambda: not listed(edge) and not edge.get("bridges")["items"][0]["queued_bytes"])

    edge = clear_during_an_outage("in/last")  # what was settled stays so
    assert "in/kept" in values_of(edge) and "in/deleted" not in values_of(edge)


@pytest.mark.parametrize("settings", [{}, {"version": "3.1.1"}], ids=str)
def test_own_value_that_a_fetch_hides_is_not_missing(site, start, short_fetches, settings):
    port = start_remote(site, "pybroker")
    remote = site.client(port)
    remote.publish("r/in/cleared", "1", 1, True)
    edge = start(port, "db", **settings)
    retain(edge, {"both/a": "1"})
    stop(edge)
    edge = start(port, "empty", **settings)
    wait_until(lambda: len(values_of(edge)) == 2)
    wait_until(lambda: edge.broker._core.notes.get("bridge/up/outdated") is None)
    stop(edge)
    remote.publish("r/in/cleared", "", 0, True)
    remote.publish("elsewhere", "", 1)
    edge = start(port, "empty", **settings)
    assert wait_until(lambda: listed(edge)) == ["in/cleared"]


@pytest.mark.parametrize("settings", [{}, {"version": "3.1.1"}], ids=str)
def test_value_that_a_full_fetch_leaves_out_is_not_missing(site, start, short_fetches, caplog, settings):
    port = site.mosquitto("max_queued_messages 100")  # beside 1,000 or 20 in flight
    remote = site.client(port)
    edge = start(port, "db", **settings)
    site.wait_for_log("r/both/#")
    for first in range(0, 1300, 100):
        for number in range(first, first + 100):
            remote.publish(f"r/both/{number}", "1", 1, True)
        wait_until(lambda first=first: len(values_of(edge)) == first + 100)
    stop(edge)
    for name in ("r/both/0", "r/both/1299"):
        remote.publish(name, "", 0, True)
    remote.publish("r/both/1298", "2", 0, True)
    remote.publish("elsewhere", "", 1)

    routed = []
    recorder = hook(on_taken=lambda client, message, *_: routed.append(message.topic_name))
    edge = start(port, "db", hooks=[recorder], **settings)
    assert sorted(wait_until(lambda: listed(edge))) == ["both/0", "both/1299"]
    # The last messages before the stop may be repeated, because their acknowledgements were not sent.
    assert "both/1298" in routed and "both/1150" not in routed
    assert values_of(edge)["both/1298"] == "2"
    assert "max_queued_messages" in caplog.text
    before = edge.get("bridges")["items"][0]["received"]
    for name in ("r/both/1297", "r/both/end"):  # no subscription is left over
        remote.publish(name, "3", 1, True)
    wait_until(
        lambda: "both/end" in values_of(edge) and edge.get("bridges")["items"][0]["received"] >= before + 2
    )
    assert edge.get("bridges")["items"][0]["received"] == before + 2


def test_rule_for_a_single_topic_stays_subscribed_after_its_check(site, start, short_fetches, monkeypatch):
    monkeypatch.setattr(f"{__name__}.RULES", [topic("config", "in", remote_prefix="r/")])
    port = site.mosquitto()
    remote = site.client(port)
    remote.publish("r/config", "1", 1, True)
    edge = start(port, "db")
    wait_until(lambda: values_of(edge))
    stop(edge)
    remote.publish("r/config", "", 0, True)
    remote.publish("elsewhere", "", 1)
    edge = start(port, "db")
    assert wait_until(lambda: listed(edge)) == ["config"]
    remote.publish("r/config", "2", 1, True)
    wait_until(lambda: values_of(edge) == {"config": "2"} and not listed(edge))


def test_broker_that_disconnects_at_a_check_is_not_asked_again_at_once(site, start, short_fetches):
    remote = site.scripted()
    remote.closes_for = lambda packet: (
        isinstance(packet, Subscribe) and "#" not in packet.requests[0].topic_filter
    )
    edge = start(remote.port, "db")
    edge.run(remote.send(Publish("r/in/a", b"1", 0, True)))
    wait_until(lambda: values_of(edge))
    edge.run(remote.cut())
    assert wait_until(lambda: listed(edge)) == ["in/a"]
    assert remote.connections == 3
