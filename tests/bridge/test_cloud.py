"""A remote broker that limits the rate, disconnects for a request, or ignores No Local."""

import random

import pytest

from broker.packet.packets import Disconnect, Puback, Publish, Subscribe, Unsubscribe
from tests.auth.support import problems
from tests.bridge.cloud import Bucket, Cloud, Window
from tests.bridge.conftest import full, gauge, topic
from tests.bridge.support import TEN, Drops, hurry, let_pass, publish_all
from tests.bridge.support import frequent_ticks as frequent_ticks
from tests.support.waiting import wait_until


def send_backlog(edge, count, topics, **options):
    """Return the newest payload of each topic."""

    async def publish():
        for number in range(count):
            await edge.broker.publish(f"t/{number % topics}", b"%d" % number, **options)

    edge.run(publish())
    return {f"t/{number % topics}": b"%d" % number for number in range(count)}


@pytest.mark.parametrize(
    ("version", "excess", "limit", "count", "topics"),
    [
        ("3.1.1", "ignore", Bucket, 220, 10),
        ("5", 0x97, Bucket, 220, 10),
        full("3.1.1", "ignore", Bucket, 6000, 10),
        full("3.1.1", "ignore", Window, 1500, 1),
        full("3.1.1", "close", Bucket, 1500, 10),
        full("3.1.1", "close", lambda: Bucket(10), 1500, 10),
        full("5", "ignore", Window, 500, 10),
        full("5", 0x97, Bucket, 1500, 10),
        full("5", 0x97, lambda: Bucket(10), 1500, 1500),
        full("5", 0x83, Window, 1500, 1),
        full("5", Disconnect(0x96), Bucket, 1500, 10),
    ],
)
def test_a_backlog_passes_a_rate_limit_whole_and_ends_with_the_newest_values(
    site, version, excess, limit, count, topics
):
    cloud = site.scripted(excess, limit(), kind=Cloud)
    cloud.session_present = True  # otherwise all retained messages would follow the backlog
    edge = site.bridged(cloud.port, topic("#"), version=version)
    edge.publish("t/0", "0", qos=1)
    wait_until(lambda: gauge(edge, "sent"))
    cloud.refuse_connect = lambda packet: 0x03 if version == "3.1.1" else 0x88
    site.thread.run(cloud.cut())
    wait_until(lambda: not gauge(edge, "connected"))
    newest = send_backlog(edge, count, topics, qos=1, retain=True)
    cloud.refuse_connect = lambda packet: 0
    wait_until(lambda: not gauge(edge, "queued"), timeout=250, interval=0.05)
    assert set(cloud.accepted) == {b"%d" % number for number in range(count)}
    assert cloud.last == cloud.retained == newest
    assert gauge(edge, "set_aside") == 0
    assert 0 < cloud.refusals < 200 + count / 2


@pytest.mark.full
def test_bridge_slows_down_for_a_remote_that_closes_after_small_bursts(site):
    cloud = site.scripted("close", Bucket(10), kind=Cloud)
    edge = site.bridged(cloud.port, topic("#"), version="3.1.1")
    send_backlog(edge, 1500, 10, qos=1)
    wait_until(lambda: gauge(edge, "pace") or cloud.refusals >= 10)
    assert gauge(edge, "pace")


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    ("later_qos", "expected"), [(1, [b"3", b"1", b"3"]), (2, [b"3", b"1"]), (0, [b"3", b"1"])]
)
def test_a_retry_does_not_replace_a_newer_value(site, tmp_path, later_qos, expected, restarts):
    remote = site.scripted(lambda packet: "ignore" if packet.payload == b"1" else 0)
    remote.session_present = True
    settings = {"store": tmp_path / "db" if restarts else ""}
    edge = site.bridged(remote.port, topic("#", qos=2), **settings)
    edge.publish("ready", "0", qos=1)
    wait_until(lambda: gauge(edge, "sent") == 1)
    for payload, qos in (("1", 1), ("2", later_qos), ("3", later_qos)):
        edge.publish("t", payload, qos=qos, retain=True)
    wait_until(lambda: gauge(edge, "sent") == 3)
    remote.judge = lambda packet: 0
    if restarts:
        edge.close()
        edge = site.bridged(remote.port, topic("#", qos=2), **settings)
    else:
        first = next(each for each in remote.of_type(Publish) if each.payload == b"1")
        site.thread.run(remote.send(Puback(first.packet_id, 0x97)))
    wait_until(lambda: b"1" in remote.accepted and not gauge(edge, "queued"))
    assert remote.accepted[2:] == expected
    assert [each.payload for each in remote.of_type(Publish) if each.retain][-1] == b"3"


@pytest.mark.parametrize("seed", [1, *map(full, range(2, 16))])
def test_random_faults_leave_each_topic_with_its_newest_value(site, tmp_path, seed):
    dice = random.Random(seed)
    last = {}

    def judge(packet):
        verdict = dice.choice([0] * 40 + [0x80, 0x97, 0x97, 0x97, "ignore", "close"])
        if verdict == 0:
            last[packet.topic_name] = packet.payload
        return verdict

    remote = site.scripted(judge)
    edge = site.bridged(remote.port, topic("#"), store=tmp_path / "db" if seed % 2 else "")
    newest = send_backlog(edge, 200, 40, qos=1)
    hurry(edge, lambda: gauge(edge, "queued") == 0, step=0.2)
    assert gauge(edge, "set_aside") == 0
    assert last == newest and len(set(remote.accepted)) == 200


def test_acknowledgements_out_of_order_repeat_nothing(site):
    remote = site.scripted(lambda packet: "ignore")
    edge = site.bridged(remote.port, topic("#"))
    publish_all(edge, "t", TEN)
    wait_until(lambda: len(remote.of_type(Publish)) == 10)
    site.thread.run(remote.send(*(Puback(each.packet_id) for each in reversed(remote.of_type(Publish)))))
    wait_until(lambda: gauge(edge, "sent") == 10)
    assert gauge(edge, "queued") == 0 and len(remote.of_type(Publish)) == 10


def test_refused_topics_do_not_leave_the_link_slow(site):
    remote = site.scripted(lambda packet: 0 if packet.topic_name == "t/0" else 0x97)
    edge = site.bridged(remote.port, topic("#"))
    edge.publish("t/0", "first", qos=1)
    wait_until(lambda: gauge(edge, "sent"))
    send_backlog(edge, 40, 4, qos=1)
    wait_until(lambda: gauge(edge, "retrying"))
    let_pass(edge, 20)
    hurry(edge, lambda: gauge(edge, "sent") == 11)
    assert gauge(edge, "pace") == 0


def test_the_pace_is_reported_and_rises_when_the_limit_is_lifted(site, caplog):
    verdicts = [0] * 5 + [0x97] * 5
    remote = site.scripted(lambda packet: verdicts.pop(0) if verdicts else 0)
    remote.refuse_connect = lambda packet: 0x88
    edge = site.bridged(remote.port, topic("#"))
    send_backlog(edge, 3000, 10, qos=1)
    remote.refuse_connect = lambda packet: 0
    wait_until(lambda: "slowing down to" in caplog.text)
    assert gauge(edge, "pace") > 0
    hurry(edge, lambda: gauge(edge, "queued") == 0)
    hurry(edge, lambda: gauge(edge, "pace") == 0, step=100)


def test_maximum_rate_holds_back_qos_0_too(site):
    remote = site.scripted()
    edge = site.bridged(remote.port, topic("#"), maximum_rate=1)
    wait_until(lambda: gauge(edge, "connected"))
    started_at = edge.clock()
    send_backlog(edge, 500, 1)
    hurry(edge, lambda: len(remote.accepted) >= 3)
    assert len(remote.accepted) <= 2 + edge.clock() - started_at
    assert problems(edge.broker)[0].endswith("and sends 1 a second (bridges.maximum_rate)")


@pytest.mark.parametrize(
    ("version", "excess", "settings"),
    [
        ("3.1.1", "ignore", {}),
        ("5", 0x97, {"maximum_rate": 90}),
        full("5", 0x97, {}),
        full("5", "ignore", {}),
    ],
)
def test_a_limit_on_retained_topics_delays_only_those(site, version, excess, settings):
    retained = {}

    def judge(packet):
        if packet.retain:
            if edge.clock() < retained.get(packet.topic_name, (0,))[0] + 1:
                return excess
            retained[packet.topic_name] = (edge.clock(), packet.payload)
        return 0

    remote = site.scripted(judge, {"receive_maximum": 100})
    edge = site.bridged(remote.port, topic("#"), version=version, in_flight=100, **settings)
    edge.publish("other", "first", qos=1)
    wait_until(lambda: gauge(edge, "sent"))
    remote.session_present = True
    newest = send_backlog(edge, 150, 3, qos=1, retain=True)
    publish_all(edge, "other", [b"other"] * 50)
    wait_until(lambda: remote.accepted.count(b"other") >= 50)
    assert gauge(edge, "pace") == settings.get("maximum_rate", 0) and gauge(edge, "queued") > 50
    remote.judge = lambda packet: retained.update({packet.topic_name: (0, packet.payload)}) or 0
    hurry(edge, lambda: not gauge(edge, "queued"))
    assert {name: payload for name, (_, payload) in retained.items()} == newest
    assert {b"%d" % number for number in range(150)} <= set(remote.accepted)


@pytest.mark.parametrize("topics", [200, 1])
def test_a_remote_that_forbids_retain_gets_everything_without_it(site, topics):
    remote = site.scripted(lambda packet: "close" if packet.retain else 0)
    edge = site.bridged(remote.port, topic("#"), version="3.1.1")
    send_backlog(edge, 200, topics, qos=1, retain=True)
    edge.publish("other", "other", qos=1)
    wait_until(lambda: len(set(remote.accepted)) == 201)
    assert remote.connections < 10 and "bridges.retain = false" in problems(edge.broker)[-1]


def test_the_setting_is_named_if_retained_qos_0_ends_connections(site):
    remote = site.scripted(lambda packet: "close" if packet.retain else 0)
    edge = site.bridged(remote.port, topic("#"), version="3.1.1")
    edge.publish("t", "x", retain=True)
    wait_until(lambda: any("bridges.retain = false" in each for each in problems(edge.broker)))


def test_forbidden_topics_do_not_cost_the_others_their_retain_flag(site):
    remote = site.scripted(lambda packet: "close" if packet.topic_name.startswith("t/") else 0)
    remote.session_present = True
    edge = site.bridged(remote.port, topic("#"), version="3.1.1")
    send_backlog(edge, 4, 4, qos=1, retain=True)
    edge.publish("other", "other", qos=1, retain=True)
    wait_until(lambda: remote.accepted)
    assert all(each.retain for each in remote.of_type(Publish) if each.topic_name == "other")


def subscribed_filters(remote):
    return [packet.requests[0].topic_filter for packet in remote.of_type(Subscribe)]


@pytest.mark.parametrize("direction", ["in", "both"])
def test_a_forbidden_filter_stops_only_itself(site, direction):
    remote = site.scripted()
    remote.closes_for = lambda packet: isinstance(packet, Subscribe) and "'no/" in repr(packet.requests)
    rules = [topic(name, direction) for name in ("a", "no/1", "b", "no/2", "c")]
    edge = site.bridged(remote.port, topic("out"), *rules, version="3.1.1")
    publish_all(edge, "out", TEN)
    cause = "the remote broker closes the connection when it gets the request"
    expected = [f"the bridge 'up' cannot subscribe to 'no/{number}': {cause}" for number in (1, 2)]
    wait_until(lambda: problems(edge.broker) == expected and subscribed_filters(remote)[-1] == "c")
    wait_until(lambda: set(remote.accepted) == set(TEN))
    assert remote.connections == 4 and {"a", "b"} <= set(subscribed_filters(remote)[-3:])
    remote.closes_for = lambda packet: False
    hurry(edge, lambda: not problems(edge.broker), step=10)
    assert remote.connections == 4 and set(subscribed_filters(remote)[-2:]) == {"no/1", "no/2"}


def test_a_forbidden_state_topic_or_old_filter_stops_only_itself(site, tmp_path):
    remote = site.scripted(lambda packet: "close" if packet.topic_name == "state" else 0)
    remote.closes_for = lambda packet: isinstance(packet, Unsubscribe)
    first = site.bridged(remote.port, topic("old", "in"), store=tmp_path / "db")
    wait_until(lambda: remote.of_type(Subscribe))
    first.close()
    edge = site.bridged(remote.port, topic("out"), state_topic="state", store=tmp_path / "db")
    edge.publish("out", "x", qos=1)
    wait_until(lambda: remote.accepted == [b"x"])
    (problem,) = problems(edge.broker)
    assert "cannot publish its state on 'state'" in problem


def test_an_echo_is_discarded_quietly(site, caplog):
    drops = Drops()
    remote = site.scripted()
    edge = site.bridged(remote.port, topic("#", "both", remote_prefix="r/"), hooks=[drops])
    local = site.client(edge.port(), "#")
    edge.publish("t", "once", qos=1)
    wait_until(lambda: remote.accepted)
    site.thread.run(remote.send(remote.of_type(Publish)[0], Publish("r/t", b"next", 1, packet_id=9)))
    assert local.payloads(2) == [b"once", b"next"]
    assert not drops.reasons and "bridge_loop" not in caplog.text
