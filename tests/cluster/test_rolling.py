"""Nodes and servers are restarted or upgraded one at a time, under load."""

import time

import pytest

from broker import BackgroundRemoteBroker
from tests.cluster.backlogs import SMALL, metric, publish, receive_until, spilled_pages
from tests.cluster.commands import leave_subscribed
from tests.cluster.devices import QUEUE, Devices
from tests.cluster.harness import ROOT
from tests.cluster.sessions import resume
from tests.cluster.support import receive, watch
from tests.cluster.traffic import Traffic
from tests.support.releases import unpack_release
from tests.support.waiting import wait_for_count, wait_until

RELEASE_COMMIT = "4fcafdd"  # 0.3.0
STREAMS = ("MQ_LOG", "MQ_SHARED", "MQ_STATE", "MQ_STREAMS")
pytestmark = pytest.mark.full


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    """The source tree of 0.3.0."""
    return unpack_release(RELEASE_COMMIT, tmp_path_factory.mktemp("release"))


def serve(cluster, root, settings=None):
    flags = [f"--set={item}" for item in cluster._sets(settings, {})]
    return cluster.serve(*flags, "--listen=tcp://127.0.0.1:0", root=root).wait_ready()


def check_devices(devices, node):
    devices.is_publishing = False
    wait_until(lambda: devices.count_connected() and not devices.count_undelivered(), "the devices' messages")
    missing = devices.queued_payloads()
    worker = watch(node, QUEUE, "worker")
    while missing:
        missing.discard(receive(worker))


@pytest.mark.parametrize("first", ["this version", "0.3.0"])
def test_nodes_are_replaced_one_at_a_time(replicated, release, first):
    nodes = [serve(replicated, release if first == "0.3.0" else ROOT) for _ in range(3)]
    traffic = Traffic(nodes[0], nodes[1])
    devices = Devices(nodes[0], 20, retry_seconds=0.2)
    wait_until(lambda: devices.count_connected() == 20, "the devices")
    devices.is_publishing = True
    for index in range(3):
        successor = nodes[(index + 1) % 3]
        devices.port = successor.port()
        leaving = [client for client in traffic.clients if client.port == nodes[index].port()]
        assert nodes[index].stop() == 0
        traffic.move(leaving, successor)
        traffic.flow()
        nodes[index] = serve(replicated, ROOT)
        traffic.move(traffic.publishers, nodes[index])
        traffic.flow()
    traffic.verify()
    check_devices(devices, nodes[0])
    assert not any(" ERROR " in node.log for node in replicated.daemons)


@pytest.mark.parametrize("killed", ["this version", "0.3.0"])
def test_either_version_takes_over_from_the_other(cluster, release, killed):
    cluster.settings["cluster.lease"] = 4
    nodes = [serve(cluster, ROOT), serve(cluster, release)]
    doomed, survivor = nodes if killed == "this version" else reversed(nodes)
    traffic = Traffic(survivor, doomed)
    traffic.move(traffic.subscribers, None)
    doomed.kill()
    survivor.wait_for_log("is dead|the lease of an earlier run")  # both nodes have the host's name
    traffic.flow()
    traffic.move(traffic.subscribers, survivor)
    traffic.verify()


def test_backlogs_spill_only_when_no_older_node_is_left(cluster, release):
    old, new = (
        serve(cluster, release, SMALL),
        serve(cluster, ROOT, SMALL | {"capacity.maximum_bytes": "8MiB"}),
    )
    leave_subscribed(new, "device", "t")
    publish(new, range(40), [200_000])
    assert not spilled_pages(cluster)
    assert "an older pybroker runs on" in new.get("/ready")[1]
    kept = int(40 - sum(metric(each, 'messages_dropped_total{reason="memory"}') for each in (old, new)))
    assert kept < 40
    old.stop()
    wait_until(lambda: metric(new, "cluster_nodes") == 1, "the old node to leave")
    publish(new, range(40, 80), [200_000])
    received = receive_until(resume(new), 79, [200_000])
    assert received == sorted(set(received)) and received[kept:] == list(range(40, 80))


@pytest.mark.parametrize(
    "commit", ["61cd20dc", "863af706", "046ac704", "22855fe0"], ids=["0.4.0", "0.5.0", "0.6.0", "0.7.0"]
)
def test_handler_keeps_its_backlog_and_order_beside_an_earlier_release(cluster, tmp_path, commit):
    old, new = serve(cluster, unpack_release(commit, tmp_path / "release")), serve(cluster, ROOT)
    seen = []

    def worker(node):
        remote = BackgroundRemoteBroker(f"tcp://127.0.0.1:{node.port()}")

        @remote.on("{name}/n")
        def record(number: int):
            time.sleep(0.03)
            seen.append(number)

        return remote

    with worker(new) as staying:
        with worker(old):
            for number in range(600):
                staying.publish(f"{number % 3}/n", number, qos=1)
            wait_for_count(lambda: len(seen), 201, "the first messages")
        old.stop()
        assert wait_for_count(lambda: len(set(seen)), 600, "the backlog") == 600
    for topic in range(3):
        assert [each for each in dict.fromkeys(seen) if each % 3 == topic] == list(range(topic, 600, 3))


def test_servers_are_restarted_one_at_a_time(replicated):
    nodes = replicated.start_daemons(2)
    traffic = Traffic(*nodes)

    def is_current(name):
        group = replicated.server.api(f"STREAM.INFO.{name}").get("cluster", {})
        return [each["current"] for each in group.get("replicas", ())] == [True, True]

    for server in replicated.servers:
        server.stop()
        traffic.flow()
        server.start()
        wait_until(lambda: all(map(is_current, STREAMS)), "the server to catch up")
    traffic.verify()
    assert not any(client.disconnect_codes for client in traffic.clients)
