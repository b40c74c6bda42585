"""Clients that publish for each message that they get, behind full queues and on a node without memory."""

import asyncio

import pytest

from broker.session import flow_control
from broker.store.order import Action
from tests.cluster.messages import publish_all
from tests.conformance import wire
from tests.support.waiting import wait_until

MESSAGES = [number.to_bytes(2) * 50_000 for number in range(300)]


@pytest.fixture
def nodes(cluster):
    """A node with little memory, and another one."""
    cluster.settings["cluster.lease"] = 60
    return cluster.node({"capacity.maximum_bytes": "16MiB", "limits.stall_timeout": 600}), cluster.node()


def fill_memory(full, other):
    """Return a client that has yet to acknowledge MESSAGES, which do not fit its node."""
    stage = full.connect("stage", receive_maximum=1)
    stage.subscribe("in", qos=1)

    async def publish_as_a_fleet():
        """Each device sends one message, so none of them waits for the stage."""
        messages = [("in", each) for each in MESSAGES]
        publishing = asyncio.ensure_future(publish_all(other, messages, qos=1))
        await asyncio.sleep(0)
        return [publishing]

    other.run(publish_as_a_fleet())
    budget = full.broker._core.budget
    wait_until(lambda: not budget.allows(Action.ROUTE_CLUSTER_LOG))
    other.connect("last").publish("stored", "after all others", 1)
    return stage


def reply(client, kind):
    """Wait for a reply, which the next message must not precede, because the window is full."""
    return client.expect(kind, timeout=20)


def publish(client, number):
    client.send(wire.publish("out", MESSAGES[0], qos=1, packet_id=number))
    assert reply(client, "PUBACK").reason_code == 0


def subscribe(client, number, topic_filter="extra"):
    client.send(wire.subscribe(number, (topic_filter, 1)))
    assert list(reply(client, "SUBACK").reason_codes) == [1]


def unsubscribe(client, number, topic_filter="extra"):
    client.send(wire.unsubscribe(number, topic_filter))
    reply(client, "UNSUBACK")


def change_group(client, number):
    subscribe(client, number, "$share/old/extra")
    unsubscribe(client, number, "$share/old/extra")
    subscribe(client, number, "$share/new/extra")


@pytest.mark.parametrize("request_", [publish, subscribe, unsubscribe, change_group])
def test_node_without_memory_answers_the_stage_that_can_free_it(nodes, request_):
    full, other = nodes
    stage = fill_memory(full, other)
    for number, payload in enumerate(MESSAGES, 1):
        packet = stage.expect("PUBLISH", payload=payload)
        if request_ is publish or number <= 3:
            request_(stage, number)
        stage.ack(packet)
    assert not full.broker.stats.dropped


def test_retained_values_end_right_after_early_replies(nodes):
    full, other = nodes
    early, late = full.connect("early"), full.connect("late")
    early.subscribe("remote")
    early.publish("own", "first", 1, retain=True)  # a node without memory takes no new retained topic
    stage = fill_memory(full, other)
    early.publish("own", "value", 1, retain=True)
    device = other.connect("device")
    device.publish("remote", "value", 0, retain=True)
    device.publish("stored", "after the value", 1)
    early.expect("PUBLISH", topic_name="remote")

    late.subscribe("own")
    late.expect("PUBLISH", topic_name="own", payload="value", retain=True)
    late.unsubscribe("own")
    late.subscribe("remote")
    for payload in MESSAGES:
        stage.ack(stage.expect("PUBLISH", payload=payload))
    late.expect("PUBLISH", topic_name="remote", payload="value")
    early.expect_nothing()


def test_cycle_across_nodes_ends_after_the_stall_timeout(cluster, monkeypatch):
    monkeypatch.setattr(flow_control, "CEILING_MARGIN_BYTES", 400_000)
    cluster.settings["limits.maximum_queued_bytes"] = 100_000
    cluster.settings |= {"limits.stall_timeout": 5, "capacity.sweep_interval": 0.1}
    nodes = {name: cluster.node() for name in "ab"}
    clients = {name: node.connect(name, receive_maximum=1) for name, node in nodes.items()}
    for name, client in clients.items():
        client.subscribe(name, qos=1)
    for name, node in nodes.items():
        node.connect(f"source-{name}").send(wire.publish(name, bytes(500_000), qos=1, packet_id=1))
    for node in nodes.values():
        wait_until(lambda node=node: len(node.broker._core.cluster.distributor._congestion.reported) == 2)
    for client, target in zip(clients.values(), "ba", strict=True):
        client.expect("PUBLISH")
        for number in (1, 2):  # the second takes the queue past the level at which a relay is paused
            client.send(wire.publish(target, bytes(300_000), qos=1, packet_id=number))
    for client in clients.values():
        client.send(wire.subscribe(2, ("extra", 0)))
    for client in clients.values():
        while client.recv(timeout=30).name != "SUBACK":
            pass
