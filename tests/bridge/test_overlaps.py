"""Incoming rules that overlap, with remote brokers that send one copy for each subscription."""

import pytest
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from broker import Config, HookBase, NotAuthorized
from broker.cli.main import main
from broker.config import Protocol
from tests.bridge.conftest import topic
from tests.bridge.support import TEN
from tests.support.waiting import wait_until


def start_pybroker(site, *hooks):
    config = Config(listen=("tcp://127.0.0.1:0",), protocol=Protocol(overlap="per_identifier"))
    return site.serve(config, hooks).port()


def start_edge(site, port, *rules, **settings):
    """Return once the bridge has subscribed, with a local subscriber of the commands at QoS 2."""
    site.client(port).publish("commands/dose", "ready", 1, True)
    edge = site.bridged(port, *rules, **settings)
    local = site.client(edge.port())
    assert local.subscribe("commands/#", 2) == 2
    assert local.payloads(1) == [b"ready"]
    return edge, local


def expect_ten_doses(site, port, local):
    remote = site.client(port)
    for payload in TEN:
        remote.publish("commands/dose", payload, 2)
    assert [(each.payload, each.qos) for each in local.take(10)] == [(payload, 2) for payload in TEN]
    local.nothing_more()


@pytest.mark.parametrize("direction", ["in", "both"])
@pytest.mark.parametrize(
    ("remote", "version"), [("mosquitto", "5"), ("mosquitto", "3.1.1"), ("pybroker", "5")]
)
def test_rule_inside_another_delivers_once(site, remote, version, direction):
    port = site.mosquitto() if remote == "mosquitto" else start_pybroker(site)
    rules = [topic("commands/dose", direction, qos=2), topic("commands/#", direction)]
    _, local = start_edge(site, port, *rules, version=version)
    expect_ten_doses(site, port, local)


def test_narrow_subscription_of_an_earlier_run_is_removed(site):
    port = site.mosquitto()
    lasting = Properties(PacketTypes.CONNECT)
    lasting.SessionExpiryInterval = 600
    earlier = site.client(port, "commands/#", "edge", properties=lasting)
    earlier.subscribe("commands/dose", 2)
    earlier.close()
    edge = site.bridged(port, topic("commands/dose", "in", qos=2), topic("commands/#", "in"))
    site.wait_for_log("edge commands/dose")
    local = site.client(edge.port())
    local.subscribe("commands/#", 2)
    expect_ten_doses(site, port, local)


def test_narrow_rule_works_if_the_wide_one_is_refused(site):
    class NoWildcards(HookBase):
        async def on_subscribe(self, client, request):
            if "#" in request.topic_filter:
                raise NotAuthorized
            return request

    port = start_pybroker(site, NoWildcards())
    _, local = start_edge(site, port, topic("commands/dose", "in", qos=2), topic("commands/#", "in"))
    expect_ten_doses(site, port, local)


def test_wildcard_does_not_replace_a_rule_for_a_dollar_topic(site):
    site.bridged(site.mosquitto(), *(topic(each, "in", local_prefix="up/") for each in ("#", "$SYS/#")))
    wait_until(lambda: "1 $SYS/#" in site.log.read_text() and "1 #" in site.log.read_text())


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ("a/b in 1", "a/# in 1", ""),
        ("a/b in 2", "a/# in 1", "subscribes to all of 'a/#' at QoS 2"),
        ("a/+ in 1", "+/b in 1", "twice if it matches both 'a/+' and '+/b'"),
        ("a/b both 1", "a/# in 1", "twice if it matches both 'a/#' and 'a/b'"),
        ("a/b both 1", "a/b in 1", ""),
        ("$share/g/a/b in 1", "a/# in 1", "twice if it matches both '$share/g/a/b' and 'a/#'"),
        ("a/+ out 1", "+/b in 1", ""),
        ("$SYS/# in 1", "# in 1", ""),
    ],
)
def test_check_names_overlaps(tmp_path, capsys, first, second, expected):
    rule = '[[bridges.topics]]\nfilter = "{}"\ndirection = "{}"\nqos = {}\nlocal_prefix = "up/"\n'
    settings = 'listen = "127.0.0.1:0"\n[[bridges]]\nname = "up"\naddress = "127.0.0.1:1"\n'
    (tmp_path / "b.toml").write_text(settings + rule.format(*first.split()) + rule.format(*second.split()))
    assert main(["check", str(tmp_path / "b.toml")]) == 0
    notes = [line for line in capsys.readouterr().out.splitlines() if "twice" in line or "at QoS" in line]
    assert [expected in line for line in notes] == [True] * bool(expected)
