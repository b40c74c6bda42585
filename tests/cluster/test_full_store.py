"""Stored data stops short of each kind of limit in NATS.

tests/system/faults/test_shortages.py has more cases.
"""

import asyncio
import os
from functools import partial

import pytest

from broker.cluster.sessions import writer
from tests.cluster.admin import Admin
from tests.cluster.harness import KEPT
from tests.cluster.sessions import WAIT_SECONDS, resume, stream_state, subscriber
from tests.cluster.support import gauge
from tests.conformance import wire
from tests.support.bystander import Bystander
from tests.support.effort import case
from tests.support.nats import VERSIONS, find_server
from tests.support.waiting import wait_until

QUOTA_EXCEEDED = 0x97
ANY = range(0x100)
ACCOUNT = "accounts {{MQ {{jetstream {{max_file: {}MB}}, users: [{{user: node}}]}}}}\nno_auth_user: node"
MIB = 1 << 20


def small_cluster(make_cluster, version=None, servers=1, limit="server"):
    """Each server has 12 MiB beside the log."""
    options = {"nats_config": ACCOUNT.format(16 * servers)} if limit == "account" else {"max_store": "16MB"}
    cluster = make_cluster(servers, program=version and find_server(*VERSIONS[version]), **options)
    cluster.settings["cluster.log_bytes"] = "4MiB"
    return cluster


def drops(node):
    return node.broker._core.stats.dropped["disk_full"]


def check_undisturbed(cluster, nodes, caplog):
    assert not any(gauge(node, "fences") for node in nodes)
    assert "its store is full" not in caplog.text
    assert not any("exceed" in server.log for server in cluster.servers)


@pytest.mark.parametrize(
    ("version", "servers", "limit"),
    [
        case(None, 1, "server", quick=True),
        case(None, 1, "account", quick=False),
        *(
            case(version, servers, limit, quick=False)
            for version in ("2.10", "newest")
            for servers in (1, 3)
            for limit in ("server", "account")
        ),
    ],
)
def test_backlog_stops_growing_while_live_traffic_continues(make_cluster, version, servers, limit, caplog):
    cluster = small_cluster(make_cluster, version, servers, limit)
    first, second = nodes = cluster.node(), cluster.node()
    subscriber(first).disconnect()
    viewer = subscriber(second, client_id="viewer")
    publisher = first.connect("publisher")

    def publish_and_view(payload, qos=1):
        publisher.publish("t", payload, qos)
        viewer.ack(viewer.expect("PUBLISH", payload=payload, timeout=WAIT_SECONDS))

    def is_stored_up_to(size):
        publish_and_view(os.urandom(100_000))
        return drops(first) and stream_state(cluster, "MQ_STATE")["bytes"] > size

    with Bystander(second.port()) as bystander:
        wait_until(lambda: is_stored_up_to(7 * MIB), "the backlog to stop")
        for _ in range(60):  # more than the log and the reserve hold
            publish_and_view(os.urandom(100_000))
        publish_and_view(b"exactly once", qos=2)
        bystander.check()
        assert "[disk_full]" in caplog.text and "max_file_store" in caplog.text

        queued = first.broker._core.sessions.get("device").queued_count
        device = resume(second)
        for _ in range(queued):
            device.ack(device.expect("PUBLISH", timeout=WAIT_SECONDS))
        device.disconnect()
        wait_until(lambda: stream_state(cluster, "MQ_STATE")["bytes"] < MIB, "the backlog to be deleted")
        quota = first.broker._core.cluster.quota
        wait_until(lambda: quota.backlog_limit(False, 0) > 4 * 8 * MIB, "the room to return")
    check_undisturbed(cluster, nodes, caplog)


def test_small_backlog_grows_while_a_large_one_is_being_saved(make_cluster, monkeypatch):
    cluster = make_cluster(max_store="28MB")
    cluster.settings["cluster.log_bytes"] = "16MiB"
    node = cluster.node()
    subscriber(node).disconnect()
    subscriber(node, "rare", client_id="modest").disconnect()
    publisher = node.connect("publisher")
    write_changes = writer.write_changes
    held_saves = []

    async def write_and_wait(node, head, *arguments):
        await write_changes(node, head, *arguments)
        if head.client_id == "device":
            held_saves.append(asyncio.Event())
            await held_saves[-1].wait()

    async def release():
        held_saves[-1].set()

    monkeypatch.setattr(writer, "write_changes", write_and_wait)
    publisher.publish("t", b"first", 1)
    wait_until(lambda: held_saves, "the first save")
    for _ in range(62):  # twice this is more than the store has room for
        publisher.publish("t", os.urandom(100_000), 1)
    node.run(release())
    shortage = node.broker._core.disk_shortage
    wait_until(lambda: len(held_saves) == 2 and shortage.disk.used_bytes > 6_200_000, "the second save")
    publisher.publish("rare", b"kept", 1)
    monkeypatch.undo()
    node.run(release())
    resume(node, "modest").expect("PUBLISH", payload=b"kept", timeout=WAIT_SECONDS)
    assert drops(node) == 0


@pytest.mark.parametrize("topic_name", ["$queue/jobs", "history"])
def test_finished_jobs_and_history_give_way(make_cluster, topic_name, caplog):
    cluster = make_cluster(max_store="6MB")
    cluster.settings |= {
        "cluster.log_bytes": "2MiB",
        "streams.topics": "history",
        "streams.maximum_messages": "1000",
    }
    admin = Admin(cluster)
    nodes = admin.node, cluster.node()
    worker = nodes[1].connect("worker")
    worker.subscribe("history" if topic_name == "history" else "$share/g/$queue/jobs", qos=1)
    publisher = admin.node.connect("publisher")

    def is_accepted(payload):  # a burst is refused until the nodes have measured the store again
        return publisher.publish(topic_name, payload, 1, reason=ANY).reason_code != QUOTA_EXCEEDED

    def is_below_the_alert():
        metrics = admin.metrics()
        return MIB < metrics["disk_used_bytes"] < 0.77 * metrics["disk_stored_limit_bytes"]

    for number in range(50):  # more than the store holds
        payload = os.urandom(100_000)
        wait_until(partial(is_accepted, payload), "room for a job")
        worker.ack(worker.expect("PUBLISH", payload=payload, timeout=WAIT_SECONDS))
        if number == 12:
            wait_until(is_below_the_alert, "the disk metrics")
        wait_until(lambda: stream_state(cluster, "MQ_STREAMS")["bytes"] < 2.8 * MIB, "a deletion")
    assert 3 * MIB < admin.get("capacity")["disk"]["limit_bytes"] < 4 * MIB
    check_undisturbed(cluster, nodes, caplog)
    assert "[queue_trimmed]" not in caplog.text


@pytest.mark.parametrize("size", [case(15_000, quick=True), case(100_000, quick=False)])
def test_connected_clients_that_acknowledge_nothing_cannot_fill_the_store(make_cluster, size, caplog):
    cluster = make_cluster(max_store="1700KB")
    node = cluster.node(log_bytes="1MiB")
    devices = [subscriber(node, client_id=f"device{number}") for number in range(120)]
    payload = os.urandom(size)
    publisher = node.connect("publisher")
    publisher.publish("t", payload, 1)
    if size < 16384:  # each session needs a copy
        wait_until(lambda: "stored only in the log" in caplog.text)
    else:
        wait_until(lambda: stream_state(cluster, "MQ_STATE")["bytes"] > size)
    with Bystander(node.port()) as bystander:
        bystander.check()
    node.stop()
    check_undisturbed(cluster, [node], caplog)
    for device in devices:
        device.expect("PUBLISH", payload=payload, timeout=WAIT_SECONDS)
    cluster.limit_store("64MB")
    node = cluster.node(log_bytes="1MiB")
    for number in range(120):
        resume(node, f"device{number}").expect("PUBLISH", payload=payload, timeout=WAIT_SECONDS)


def test_store_without_room_refuses_only_new_stored_data_until_its_limit_is_raised(make_cluster, caplog):
    cluster = make_cluster(max_store="2MB")
    node = cluster.node(log_bytes="1MiB", lease=120)
    subscriber(node).disconnect()
    publisher = node.connect("publisher", **KEPT)
    publisher.publish("state", b"on", 1, retain=True, reason=ANY)
    cluster.server.api("STREAM.CREATE.OTHER", name="OTHER", subjects=["other"])
    node.run(node.broker._core.cluster.nats.send("other", bytes(990_000)))
    wait_until(lambda: cluster.server.api("STREAM.INFO.OTHER").get("state", {}).get("messages"))
    node.stop()
    node = cluster.node(log_bytes="1MiB", lease=120)

    wait_until(lambda: gauge(node, "store_full") and "nearly full" in caplog.text)
    node.client().connect("new", reason=QUOTA_EXCEEDED, **KEPT)
    node.client().connect("new", reason=QUOTA_EXCEEDED, will=wire.Will("will", bytes(50_000)))
    node.connect("new", session_present=False, clean_start=False)
    publisher = resume(node, "publisher")
    for topic_name, retain in [("new", True), ("$queue/jobs", False)]:
        publisher.publish(topic_name, b"data", 1, retain=retain, reason=QUOTA_EXCEEDED)
    publisher.send(wire.publish("t", bytes(50_000), qos=2, packet_id=99))
    publisher.expect("PUBREC", reason_code=QUOTA_EXCEEDED, timeout=WAIT_SECONDS)
    for payload in (b"no", b""):
        publisher.publish("state", payload, 1, retain=True, reason=0)
    device = resume(node)
    publisher.publish("t", b"live", 2)
    device.expect("PUBLISH", payload=b"live", timeout=WAIT_SECONDS)

    cluster.limit_store("64MB")
    wait_until(lambda: not gauge(node, "store_full"), "the new limit to be noticed")
    publisher.publish("$queue/jobs", b"data", 1, reason=0)


@pytest.mark.parametrize(
    ("version", "servers"),
    [case(None, 1, quick=True), *(case(each, 3, quick=False) for each in ("2.10", "newest"))],
)
def test_finding_the_limit_leaves_the_room_to_other_users(make_cluster, version, servers):
    cluster = small_cluster(make_cluster, version, servers)
    node = cluster.node()
    capacity = node.broker._core.cluster.quota._capacity
    wait_until(lambda: 11 * MIB < capacity.total_bytes <= 12 * MIB)

    def call(subject, **body):
        return wait_until(lambda: cluster.server.api(subject, **body), subject)

    assert call("STREAM.INFO.MQ_LOG")["config"]["max_bytes"] == 4 * MIB
    assert len(call("STREAM.NAMES")["streams"]) == 4 + (servers > 1)  # with that of `wait_for_replication`
    assert "error" not in call("STREAM.CREATE.OTHER", name="OTHER", max_bytes=11 * MIB, num_replicas=servers)
    node.stop()
    capacity = cluster.node().broker._core.cluster.quota._capacity
    wait_until(lambda: capacity.total_bytes <= MIB)
