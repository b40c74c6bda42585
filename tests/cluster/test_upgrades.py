"""The guide's procedure for upgrading NATS, and the damage that mixed versions can do."""

import pytest

from tests.cluster.harness import KEPT
from tests.cluster.sessions import WAIT_SECONDS, resume
from tests.cluster.support import gauge
from tests.conformance import wire
from tests.support.nats import find_server
from tests.support.waiting import wait_until


@pytest.mark.full
def test_servers_are_upgraded_together_while_the_nodes_are_stopped(make_cluster):
    cluster = make_cluster(3, program=find_server((2, 10), below=(2, 11)))
    sent = []

    def publish_through_both(nodes):
        clients = [node.connect(f"publisher{number}") for number, node in enumerate(nodes)]
        for _ in range(30):
            for client in clients:
                sent.append(b"%d" % len(sent))
                client.send(wire.publish("$queue/orders", sent[-1], qos=1, packet_id=1))
            for client in clients:
                client.expect("PUBACK", reason_code=0, timeout=WAIT_SECONDS)

    nodes = cluster.start_daemons(2)
    device = nodes[0].connect("device", **KEPT)
    device.subscribe("t", qos=1)
    device.disconnect()
    nodes[1].connect().publish("t", b"queued", 1)
    publish_through_both(nodes)
    for process in (*nodes, *cluster.servers):
        process.stop()
    for server in cluster.servers:
        server.command[0] = find_server((2, 11))
        server.start()

    nodes = cluster.start_daemons(2, join_timeout=60)
    publish_through_both(nodes)
    resume(nodes[1]).expect("PUBLISH", payload=b"queued")
    reader = nodes[0].connect("reader")
    reader.auto_ack = True
    reader.subscribe("$stream/@earliest/$queue/orders", qos=1)
    assert sorted(reader.expect("PUBLISH").payload for _ in sent) == sorted(sent)


@pytest.mark.parametrize("is_restarted", [False, True])
def test_queue_with_contradicting_records_is_reported_and_not_served(cluster, is_restarted, caplog):
    node = cluster.node()
    publisher = node.connect("publisher")
    for payload in "ab":
        publisher.publish("$queue/orders", payload, 1)
    stream = node.broker._core.cluster.streams.logs
    first, second = (node.run(stream.next(stream.subjects, sequence)) for sequence in (1, 2))
    node.run(stream.append(first.subject, second.data))  # a write that should have been refused
    if is_restarted:
        node.stop()
        node = cluster.node()
        node.connect("reader").subscribe("$stream/@earliest/$queue/orders", qos=1)

    wait_until(lambda: gauge(node, "diverged_logs"))
    wait_until(lambda: "'$queue/orders' in NATS contradict each other" in caplog.text)
    publisher = node.connect("publisher")
    publisher.publish("$queue/orders", "c", 1, reason=range(0x80, 0x100))
    publisher.publish("$queue/other", "c", 1, reason=0)
    node.run(node.broker.queues.delete("orders"))
    publisher.publish("$queue/orders", "d", 1, reason=0)
