"""A remote broker answers CONNECT with 0x83: for its User Property, as Event Grid does, or by chance."""

import pytest

from broker.packet.packets import Connect, Puback, Publish, Subscribe
from tests.bridge.conftest import gauge, topic
from tests.bridge.support import TEN, publish_all
from tests.support.waiting import wait_until


def test_messages_cross_within_the_limits_of_event_grid(site):
    remote = site.scripted(lambda packet: 0, {"maximum_qos": 1, "subscription_identifier_available": 0})
    remote.refuse_connect = lambda packet: 0x83 if "user_property" in packet.properties else 0
    edge = site.bridged(remote.port, topic("out", qos=2), topic("in", "in", qos=2))
    publish_all(edge, "out", TEN, qos=2)
    wait_until(lambda: remote.accepted == TEN)
    edge.run(remote.send(Publish("no/rule", b"x", 1, packet_id=1)))
    assert wait_until(lambda: remote.of_type(Puback)) == [Puback(1)]  # a refusal would end the connection
    assert [(each.requests[0].qos, each.properties) for each in remote.of_type(Subscribe)] == [(1, {})]
    assert {each.qos for each in remote.of_type(Publish)} == {1}

    connections = remote.connections
    edge.run(remote.cut())
    wait_until(lambda: gauge(edge, "connections") == 2)
    assert remote.connections == connections + 1


@pytest.mark.parametrize(("at_first", "later"), [(1, 0), (2, 0), (3, 0), (0, 1), (0, 3)])
def test_a_passing_refusal_does_not_hide_a_restore(site, caplog, at_first, later):
    def answer(packet):
        is_asked = "user_property" in packet.properties
        remote.properties = {"user_property": [("pybroker-store", identity)]} if is_asked else {}
        return refusals.pop() if refusals else 0

    identity = "old"
    refusals = [0x83] * at_first
    remote = site.scripted()
    remote.refuse_connect = answer
    edge = site.bridged(remote.port, topic("#"))
    wait_until(lambda: gauge(edge, "connected"))
    identity = "new"
    refusals = [0x83] * later
    remote.received.clear()
    edge.run(remote.cut())
    wait_until(lambda: gauge(edge, "connections") == 2)
    assert "was restored or replaced" in caplog.text
    assert all("user_property" in each.properties for each in remote.of_type(Connect))


def test_a_connection_that_resumes_a_session_is_no_trial(site):
    """The remote broker sends that session's messages at once, and never repeats those at QoS 0."""
    refusals = [0x83]
    remote = site.scripted()
    remote.session_present = True
    remote.refuse_connect = lambda packet: refusals.pop() if refusals else 0
    edge = site.bridged(remote.port, topic("#", "in"))
    wait_until(lambda: gauge(edge, "connected"))
    assert remote.connections == 1


@pytest.mark.parametrize("keeps_session", [False, True])
def test_the_trial_connection_does_not_hide_a_lost_session(site, tmp_path, keeps_session):
    def answer(packet):
        remote.session_present = remote.connections > 0
        return 0x83 if "user_property" in packet.properties else 0

    remote = site.scripted()
    remote.refuse_connect = answer
    for payload in (b"first", b"second"):
        edge = site.bridged(remote.port, topic("#"), store=tmp_path / "db")
        edge.publish("ready", "", qos=1)
        wait_until(lambda edge=edge: gauge(edge, "sent"))
        edge.publish(payload.decode(), payload, qos=1, retain=True)
        wait_until(lambda edge=edge: not gauge(edge, "queued"))
        edge.close()
        remote.connections = int(keeps_session)
    assert remote.accepted.count(b"first") == (1 if keeps_session else 2)
