"""A full or emptied NATS store, deleted streams, and many sessions that move at once."""

import os
import shutil
import socket
from collections import Counter

import pytest

from tests.cluster.harness import KEPT
from tests.cluster.support import gauge, wait_rejoined
from tests.conformance import wire
from tests.support.nats import WAIT_SECONDS
from tests.support.waiting import wait_until


def check_delivery(source, target):
    subscriber = target.connect("subscriber")
    subscriber.subscribe("t", qos=1)
    source.connect("publisher").publish("t", b"hello", 1)
    subscriber.expect("PUBLISH", payload=b"hello")


@pytest.mark.full
@pytest.mark.parametrize("has_new_node", [False, True])
def test_node_recovers_when_a_full_store_is_replaced_by_an_empty_one(cluster, has_new_node, caplog):
    server = cluster.server
    cluster.limit_store("2MB")
    cluster.settings |= {"cluster.log_bytes": 1 << 20, "cluster.lease": 3}
    node = cluster.node()
    client = node.connect()
    for _ in range(200):
        client.publish("t", b"advances the log", 1, retain=True)
    nats = node.broker._core.cluster.nats
    for number in range(30):  # as a program that ignores the limit would
        node.run(nats.send(f"mq.s.other.data.{number}", bytes(100_000)))
    wait_until(lambda: gauge(node, "fences") and gauge(node, "state") == "joining")
    retries = gauge(node, "retries")
    wait_until(lambda: gauge(node, "retries") > retries, "a refused write")
    assert "raise max_file_store" in caplog.text

    server.kill()
    shutil.rmtree(cluster.folder / server.name)
    server.start()
    source = cluster.node() if has_new_node else node

    wait_rejoined(node)
    check_delivery(source, node)


@pytest.mark.full
def test_nodes_recover_when_the_log_is_deleted(cluster):
    a, b = cluster.node(lease=3), cluster.node(lease=5)
    check_delivery(a, b)
    assert cluster.server.api("STREAM.DELETE.MQ_LOG")["success"]
    wait_rejoined(a)
    wait_rejoined(b)
    check_delivery(a, b)


@pytest.mark.full
def test_node_notices_a_new_log_that_is_as_long_as_the_deleted_one(cluster, caplog):
    node = cluster.node(lease=30)
    assert cluster.server.api("STREAM.DELETE.MQ_LOG")["success"]
    wait_until(lambda: "MQ_LOG is missing" in caplog.text)
    other = cluster.node()
    wait_rejoined(node)
    assert "MQ_LOG has been replaced" in caplog.text
    check_delivery(other, node)


@pytest.mark.full
def test_many_large_backlogs_move_at_once(cluster):
    a, b = cluster.node(), cluster.node()
    names = [f"device{number}" for number in range(50)]
    for name in names:
        client = a.connect(name, **KEPT)
        client.subscribe(name, qos=1)
        client.disconnect()
    publisher = a.connect("publisher")
    for name in names * 8:
        publisher.publish(name, os.urandom(500_000), 1)
    wait_until(lambda: cluster.server.api("STREAM.INFO.MQ_STATE").get("state", {}).get("bytes", 0) > 200e6)
    a.stop()
    wait_until(lambda: gauge(b, "adopted_sessions") >= len(names) or gauge(b, "fences"))
    assert "Slow Consumer" not in cluster.server.log
    assert not gauge(b, "fences")


@pytest.mark.full
def test_5000_simultaneous_connections_are_accepted(cluster):
    resource = pytest.importorskip("resource")
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], 8192), limits[1]))
    cluster.cleanup.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
    address = ("127.0.0.1", cluster.daemon({"limits.connect_timeout": WAIT_SECONDS}).port())
    sockets = [
        cluster.cleanup.enter_context(socket.create_connection(address, WAIT_SECONDS)) for _ in range(5000)
    ]
    for number, each in enumerate(sockets):
        each.sendall(wire.connect(f"device{number}", version=4, clean_start=False))
    assert Counter(each.recv(4) for each in sockets) == {b"\x20\x02\x00\x00": 5000}
