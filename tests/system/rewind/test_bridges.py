"""Either end of a bridge goes back in time, for each cause."""

from dataclasses import replace

import pytest

from broker.config import Bridge
from broker.packet.packets import Publish, Pubrec
from tests.bridge.conftest import topic
from tests.bridge.remote import Remote
from tests.cluster.commands import receive
from tests.cluster.harness import KEPT
from tests.conformance import wire
from tests.support.waiting import wait_until
from tests.system.rewind.sites import CAUSES, FILE_CAUSES, open_site


def add_bridge(edge, port, direction):
    topics = (topic("#", direction, qos=2),)
    bridge = Bridge(name="up", address=f"127.0.0.1:{port}", client_id="edge", topics=topics, retry_delay=0.05)
    edge.configure = lambda config: replace(config, bridges=(bridge,))
    edge.restart()


def wait_for_value(site, payload):
    node = site.node
    wait_until(lambda: [each.payload for each in node.run(node.broker.list_retained("t"))] == [payload])


def retain(edge, hub, payload):
    edge.node.connect().publish("t", payload, 2, retain=True)
    wait_for_value(hub, payload)
    wait_until(lambda: not edge.get("bridges")["items"][0]["queued_bytes"])


@pytest.mark.parametrize("cause", CAUSES)
def test_rewound_remote_broker_gets_the_newer_value_again(cause):
    with open_site(cause) as hub, open_site("backup") as edge:
        add_bridge(edge, hub.port, "out")
        retain(edge, hub, b"old")
        saved = hub.save()
        retain(edge, hub, b"new")
        for _ in range(2):
            hub.rewind(saved)
            wait_for_value(hub, b"new")


@pytest.mark.parametrize("cause", FILE_CAUSES)
def test_rewound_bridge_frees_the_identifiers_of_the_lost_time(cause):
    with open_site("backup") as hub, open_site(cause) as edge:
        add_bridge(edge, hub.port, "out")
        retain(edge, hub, b"old")
        saved = edge.save()
        edge.stop()
        lost_bridge = hub.node.connect("edge", **KEPT)
        lost_bridge.send(wire.publish("lost", b"", qos=2, packet_id=3))
        lost_bridge.expect("PUBREC")
        lost_bridge.disconnect()
        reader = hub.node.connect()
        reader.subscribe("new")

        edge.rewind(saved)
        edge.restart()
        assert [each["topic"] for each in edge.get("bridge-differences/up")["items"]] == ["t"]
        for payload in "12345":
            edge.node.connect().publish("new", payload, 2)
        assert b"".join(receive(reader)[0].payload for _ in range(4)) == b"1234"


@pytest.mark.parametrize(("dup", "expected"), [(False, b"on"), (True, b"next")])
def test_rewound_bridge_tells_a_new_message_from_a_retransmission(dup, expected):
    with open_site("backup") as edge:
        run = edge.node.run
        remote = Remote()
        remote.session_present = True
        run(remote.start())
        edge.harness.cleanup.callback(lambda: run(remote.close()))

        def send(*packets):
            wait_until(lambda: edge.get("bridges")["items"][0]["connected"])
            run(remote.send(*packets))

        add_bridge(edge, remote.port, "in")
        send(Publish("t", b"on", 2, packet_id=1))
        wait_until(lambda: remote.of_type(Pubrec))
        edge.rewind(edge.save())
        reader = edge.node.connect()
        reader.subscribe("t")
        send(Publish("t", b"on", 2, packet_id=1, dup=dup), Publish("t", b"next", 2, packet_id=2))
        receive(reader, payload=expected)
        edge.stop()
