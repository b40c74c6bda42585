"""A node regains NATS within its lease, but meanwhile a client has moved to another node."""

import time

import pytest

from tests.cluster.harness import KEPT
from tests.cluster.sessions import expect_only, resume, subscriber
from tests.conformance import wire
from tests.support.waiting import wait_until


@pytest.mark.parametrize(
    ("late_write", "payloads"),
    [("will", [b"old", b"new"]), ("delayed will", [b"new"]), ("release", [b"old", b"new"])],
)
def test_late_write_is_not_delivered_or_retained(cluster, late_write, payloads):
    proxy = cluster.proxy()
    a, b = cluster.node(servers=proxy.url), cluster.node()
    watcher = b.connect("watcher")
    watcher.subscribe("status")
    publisher = a.connect("publisher")
    if late_write == "release":
        device = a.connect("device", **KEPT)
        device.send(wire.publish("status", b"old", qos=2, retain=True, packet_id=9))
        device.expect("PUBREC")
        proxy.stall()
        device.send(wire.pubrel(9))
    else:
        will = wire.will("status", b"old", 1, True, will_delay_interval=int(late_write == "delayed will"))
        device = a.connect("device", will=will, **KEPT)
        proxy.stall()
        device.drop()

    device = b.connect("device", session_present=True, **KEPT)
    if late_write == "release":
        device.release(9)
    device.publish("status", b"new", 1, retain=True)
    if late_write == "delayed will":
        time.sleep(0.5)  # with the unanswered request to close the session, this exceeds the delay
    proxy.heal()

    publisher.publish("status", b"end", 1)
    for payload in [*payloads, b"end"]:
        watcher.expect("PUBLISH", payload=payload)
    for client in (device, publisher):
        client.subscribe("status")
        client.expect("PUBLISH", payload=b"new", retain=True)


@pytest.mark.parametrize("state", ["saved", "not yet routed"])
def test_shared_message_that_both_owners_pass_on_comes_once(cluster, monkeypatch, state):
    monkeypatch.setattr("broker.cluster.sessions.claims.MOVE_SECONDS", 0.1)
    proxy = cluster.proxy()
    a, b = cluster.node(servers=proxy.url), cluster.node()
    publisher, late_publisher = b.connect("publisher"), a.connect("late")
    device = subscriber(a, "$share/g/t", qos=2, receive_maximum=1)
    publisher.publish("t", b"fills the window", 2)
    device.expect("PUBLISH")
    other = subscriber(b, "$share/g/t", qos=2, client_id="other")
    other.auto_ack = True
    if state != "saved":
        proxy.stall()
    for payload in "abcd":
        publisher.publish("t", payload, 2)
    if state == "saved":
        device.subscribe("saves the session")
        proxy.stall()
    device.drop()
    wait_until(lambda: "device" not in a.broker._core.clients)

    resume(b).drop()
    assert sorted(other.expect("PUBLISH").payload for _ in range(4)) == [b"a", b"b", b"c", b"d"]
    other.subscribe("end", qos=1)
    proxy.heal()
    late_publisher.subscribe("routes the log")
    expect_only(other, late_publisher, topic_name="end")
