"""A node regains NATS within its lease, but meanwhile a client has moved to another node."""

import time

import pytest

from tests.cluster.harness import KEPT
from tests.conformance import wire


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
