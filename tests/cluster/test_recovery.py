"""Recovery from the loss of a node makes progress, loses nothing, and leaves other clients alone."""

import pytest

from tests.cluster.links import DistantLink
from tests.cluster.sessions import (
    WAIT_SECONDS,
    doomed_node,
    expect_only,
    resume,
    stream_state,
    subscriber,
)
from tests.cluster.support import gauge
from tests.cluster.traffic import Subscriber, Traffic
from tests.conformance import wire
from tests.support.bystander import Bystander
from tests.support.nats import find_server
from tests.support.waiting import wait_until


def link_to(cluster, kind, value):
    link = kind(cluster.server, value)
    cluster.cleanup.callback(link.close)
    return link


def backlog(name, count, size):
    return [f"{name} {number}".encode().rjust(size) for number in range(count)]


def leave_backlogs(node, names, count, size):
    """Leave sessions that subscribe to their own names, with *count* messages each."""
    publisher = node.connect("publisher")
    for name in names:
        subscriber(node, name, client_id=name).disconnect()
        for payload in backlog(name, count, size):
            publisher.publish(name, payload, 1)
    publisher.disconnect()


def test_slow_subscriber_keeps_its_newest_messages_when_its_node_dies(cluster):
    cluster.settings["limits.maximum_queued_bytes"] = 100_000
    a, cut = doomed_node(cluster)
    b = cluster.node()
    subscriber(a, receive_maximum=1)
    publisher = b.connect("publisher")
    payloads = [b"%10000d" % number for number in range(20)]
    for payload in payloads[:8]:
        publisher.publish("t", payload, 1)
    wait_until(lambda: stream_state(cluster, "MQ_STATE")["bytes"] > 80_000)
    cut()
    for payload in payloads[8:]:
        publisher.publish("t", payload, 1)
    expect_only(resume(b), publisher, *payloads)


@pytest.mark.parametrize(("count", "size"), [(1, 300_000), (60, 10_000)])
def test_adopted_sessions_share_payloads_in_memory(cluster, count, size):
    a, b = cluster.node(), cluster.node({"capacity.maximum_bytes": 4 << 20})
    for number in range(8):
        subscriber(a, client_id=f"device{number}").disconnect()
    publisher = a.connect("publisher")
    for payload in backlog("t", count, size):
        publisher.publish("t", payload, 1)
    a.stop()
    wait_until(lambda: gauge(b, "adopted_sessions") >= 8)
    assert b.broker._core.budget.used < 2 << 20
    expect_only(resume(b, "device7"), b.connect("publisher"), *backlog("t", count, size))


@pytest.mark.parametrize("ending", ["read", "clean start"])
def test_large_payload_is_stored_once_until_its_last_session_is_done(cluster, ending):
    def stored_payloads():
        state = cluster.server.api("STREAM.INFO.MQ_STATE", subjects_filter="mq.s.payload.>").get("state")
        return len(state.get("subjects", ())) if state else None

    names = [f"device{number}" for number in range(10)]
    kept, freed = b"k" * 500_000, b"f" * 500_000
    first = cluster.node()
    for name in names:
        subscriber(first, "firmware", client_id=name).disconnect()
    subscriber(first, "t", client_id="last").disconnect()
    publisher = first.connect("publisher")
    subscriber(first, "t", client_id=names[0]).disconnect()
    publisher.publish("firmware", freed, 1)
    publisher.publish("t", kept, 1, content_type="image")
    first.stop()
    assert stream_state(cluster, "MQ_STATE")["bytes"] < 1_100_000

    nodes = [cluster.node(), cluster.node()]
    for number, name in enumerate(names):
        if ending == "read":
            device = resume(nodes[number % 2], name)
            for payload in [freed] if number else [freed, kept]:
                device.ack(device.expect("PUBLISH", payload=payload, timeout=WAIT_SECONDS))
        else:
            nodes[number % 2].connect(name).disconnect()
    wait_until(lambda: stored_payloads() == 1, "a sweep")
    for node in nodes:
        node.stop()
    resume(cluster.node(), "last").expect("PUBLISH", payload=kept, content_type="image", timeout=WAIT_SECONDS)


def memory_fill(node):
    budget = node.broker._core.budget
    return budget.used / budget.maximum


@pytest.mark.full
def test_cluster_holds_its_offline_sessions_after_a_restart(cluster, caplog):
    """Each of three nodes is 37 % full, and the first to return is alone for a while."""
    cluster.settings["capacity.maximum_bytes"] = 16 << 20
    size = 12_000
    names = [f"device{number}" for number in range(30)]
    nodes = [cluster.node() for _ in range(3)]
    for number, name in enumerate(names):
        leave_backlogs(nodes[number % 3], [name], 50, size)
    for node in nodes:
        node.stop()
    caplog.clear()

    nodes = [cluster.node()]
    wait_until(lambda: "no node has room" in caplog.text)
    publisher = nodes[0].connect("publisher")
    for name in names:
        publisher.publish(name, b"alone", 1)
    nodes += [cluster.node(), cluster.node()]
    wait_until(lambda: min(map(memory_fill, nodes)) > 0.2, "the sessions to spread")
    for name in names:
        publisher.publish(name, b"together", 1)

    for number, name in enumerate(names):
        device = resume(nodes[number % 3], name)
        expect_only(device, publisher, *backlog(name, 50, size), b"alone", b"together", topic_name=name)


@pytest.mark.full
def test_node_that_stays_alone_adopts_only_what_leaves_room_for_clients(cluster, caplog, monkeypatch):
    monkeypatch.setattr("broker.cluster.sessions.adoption.MAX_WAIT_SECONDS", 1)
    names = [f"device{number}" for number in range(30)]
    former = cluster.node()
    leave_backlogs(former, names, 15, 12_000)
    former.stop()
    node = cluster.node({"capacity.maximum_bytes": 4 << 20})
    with Bystander(node.port()) as bystander:
        wait_until(lambda: "add a node, delete sessions" in caplog.text)
        bystander.check()
    other = cluster.node()
    wait_until(lambda: len(other.broker._core.cluster.describe_nodes()) == 2, "all sessions to be adopted")
    publisher = other.connect("publisher")
    for name in names:
        expect_only(resume(other, name), publisher, *backlog(name, 15, 12_000), topic_name=name)


def test_save_takes_no_memory_from_the_budget(cluster):
    proxy = cluster.proxy()
    node = cluster.node({"capacity.maximum_bytes": 16 << 20}, servers=proxy.url, checkpoint_interval=60)
    cluster.cleanup.callback(proxy.heal)
    leave_backlogs(node, ["device"], 280, 20_000)  # a third of the memory, which is too little to spill
    proxy.stall_after = rb"mq\.s\.page"
    properties = {"session_expiry_interval": 60, "receive_maximum": 1}
    node.client().send(wire.connect("device", clean_start=False, properties=properties))
    wait_until(lambda: not proxy.stall_after, "a save")
    assert 0.3 < memory_fill(node) < 0.5


def test_offline_sessions_move_to_a_new_node_without_loss_or_repeats(cluster):
    cluster.settings["capacity.maximum_bytes"] = 4 << 20
    first = cluster.node()
    names = [f"device{number}" for number in range(16)]
    leave_backlogs(first, names, 5, 20_000)
    second = cluster.node()
    publisher = first.connect("publisher")
    later = []

    def publish_and_check():
        if len(later) < 100:
            later.append(b"%d" % len(later))
            publisher.publish(names[0], later[-1], 1)
        return memory_fill(second) > 0.1

    wait_until(publish_and_check, "the sessions to spread")
    for name in names:
        extra = later if name == names[0] else []
        expect_only(resume(first, name), publisher, *backlog(name, 5, 20_000), *extra, topic_name=name)


@pytest.mark.parametrize("topic_filter", ["$share/workers/jobs", "$stream/new"])
def test_only_the_suback_waits_for_a_silent_node(cluster, topic_filter):
    proxy = cluster.proxy()
    cluster.node(servers=proxy.url, lease=120)
    cluster.cleanup.callback(proxy.heal)
    worker = cluster.node().connect("worker")
    proxy.cut()
    worker.send(wire.subscribe(1, (topic_filter, 1)), wire.pingreq())
    worker.expect("PINGRESP", timeout=WAIT_SECONDS)
    worker.send(wire.publish("t", b"", qos=1, packet_id=2))
    worker.expect("PUBACK", timeout=WAIT_SECONDS)
    proxy.heal()
    worker.expect("SUBACK", reason_codes=[1], timeout=WAIT_SECONDS)


@pytest.mark.full
def test_group_gets_qos_2_once_during_rolling_restarts(cluster):
    link = link_to(cluster, DistantLink, 0.05)  # so that other nodes learn late that a member is offline
    stable, node = cluster.daemon(), cluster.daemon(servers=link.url)
    moving = [Subscriber(f"moving{number}", node, [1, 2], "$share/group/") for number in range(3)]
    members = [*moving, Subscriber("staying", stable, [1, 2], "$share/group/")]
    traffic = Traffic(stable, stable)
    traffic.clients += members
    for _ in range(4):
        successor = cluster.daemon(servers=link.url)
        node.process.terminate()
        traffic.move(moving, successor)
        node.stop()
        node = successor
        traffic.flow(0.3)
    traffic.verify()

    def received(qos):
        return [number for member in members for number in member.numbers[qos]]

    traffic.wait(lambda: all(len(set(received(p.qos))) == p.sent for p in traffic.publishers), "the group")
    assert len(received(2)) == len(set(received(2)))


@pytest.mark.full
def test_conflicts_on_the_newest_server_are_no_outage(make_cluster, caplog):
    cluster = make_cluster(3, program=find_server((2, 11)))
    nodes = [cluster.node() for _ in range(3)]
    clients = [node.connect(f"publisher{number}") for number, node in enumerate(nodes)]
    for _ in range(40):
        for client in clients:
            client.send(wire.publish("$queue/orders", b"order", qos=1, packet_id=1))
        for client in clients:
            client.expect("PUBACK", reason_code=0, timeout=WAIT_SECONDS)
    assert "JetStream" not in caplog.text
