"""Retained messages come from the log and from snapshots, and the log is trimmed behind those."""

import asyncio
import gc
import random
import subprocess
import threading
from contextlib import suppress

import pytest

from broker.cluster import snapshot
from broker.cluster.errors import ClusterError
from broker.cluster.trimming import Trimmer
from broker.packet.message import Message
from tests.cluster.harness import KEPT
from tests.cluster.messages import payloads, publish_all, subscriber
from tests.cluster.sessions import WAIT_SECONDS, stream_state
from tests.cluster.support import gauge, wait_rejoined
from tests.conformance import wire
from tests.support.nats import VERSIONS, find_server
from tests.support.tools import require_tool
from tests.support.waiting import wait_until

SMALL_LOG = {"cluster.log_bytes": 1 << 20}


async def do_nothing(*arguments):
    pass


def parts(node):
    return node.broker._core.cluster


def retained(node):
    node.run(parts(node).log.catch_up())
    return {each.topic_name: each.payload for each in node.run(node.broker.list_retained())}


def series(node):
    subjects = node.run(parts(node).streams.state.list_subjects("mq.s.retained.>"))
    return {subject.split(".")[3] for subject in subjects}


def churn(nodes, expected, rounds, seed=1):
    """Replace and delete messages, with about 250 kB of the log in each round."""
    chance = random.Random(seed)
    for _ in range(rounds):
        topics = chance.sample(range(300), 100)
        changes = {f"t/{each}": chance.randbytes(chance.choice((0, 10, 7500))) for each in topics}
        node = chance.choice(nodes)
        node.run(publish_all(node, changes.items(), qos=chance.choice((1, 2)), retain=True))
        expected |= changes
    return {topic_name: payload for topic_name, payload in expected.items() if payload}


def test_messages_outlast_the_log_and_all_nodes(cluster):
    cluster.settings |= SMALL_LOG
    nodes = [cluster.node(), cluster.node()]
    properties = {"content_type": "x", "message_expiry_interval": 1000}
    nodes[0].connect().publish("ü", "first", 1, retain=True, **properties)
    nodes[0].run(nodes[0].broker.publish("$SYS/local", "x", retain=True))
    expected = churn(nodes, {"ü": b"first"}, 16)
    assert stream_state(cluster, "MQ_LOG")["first_seq"] > 1
    wait_until(lambda: [retained(node) for node in nodes] == [expected] * 2)
    for node in nodes:
        node.stop()

    node = cluster.node()
    assert retained(node) == expected
    assert node.run(node.broker.get_retained("$SYS/local")) is None
    subscriber(node, "ü").expect("PUBLISH", qos=1, content_type="x", message_expiry_interval=range(500, 1001))
    node.run(publish_all(node, dict.fromkeys(expected, b"").items(), qos=1, retain=True))
    wait_until(lambda: stream_state(cluster, "MQ_STATE")["bytes"] < 300_000, "a smaller snapshot")
    store = node.broker._core.retained
    assert (len(store), store.size) == (0, 0)


def test_expired_messages_leave_the_snapshot(cluster):
    cluster.settings |= SMALL_LOG
    node = cluster.node()
    publisher = node.connect()
    for number in range(6):
        publisher.publish(f"t/{number}", bytes(200_000), 1, retain=True, message_expiry_interval=1000)
    wait_until(lambda: stream_state(cluster, "MQ_STATE")["bytes"] > 500_000, "a snapshot")

    async def expire():
        core = node.broker._core
        before = len(core.retained)
        list(core.retained.expire_in_steps(core.clock() + 1001))
        assert len(core.retained) == before - 6

    node.run(expire())
    publisher.publish("kept", "x", 1, retain=True)
    wait_until(lambda: stream_state(cluster, "MQ_STATE")["bytes"] < 100_000, "a smaller snapshot")
    assert retained(node) == {"kept": b"x"}


def test_message_that_was_delivered_last_is_retained(cluster):
    nodes = [cluster.node(), cluster.node()]
    client = subscriber(nodes[0], "t/#")

    async def race():
        writes = [
            (node, [(f"t/{each % 10}", f"{node.port()} {each}") for each in range(50)]) for node in nodes
        ]
        await asyncio.gather(*(publish_all(*each, qos=1, retain=True) for each in writes))

    nodes[0].run(race())
    delivered = {
        packet.topic_name: packet.payload for packet in (client.expect("PUBLISH") for _ in range(100))
    }
    wait_until(lambda: [retained(node) for node in nodes] == [delivered] * 2)


def test_messages_on_their_way_to_the_log_are_visible_and_counted_but_in_no_snapshot(cluster):
    node = cluster.node({"capacity.maximum_retained_messages": 3})
    publisher = node.connect()
    publisher.publish("a", "logged", 1, retain=True)
    publisher.publish("b", "logged", 1, retain=True)

    async def publish_and_look():
        for topic_name, payload in (("a", "early"), ("b", ""), ("c", "early")):
            await node.broker.publish(topic_name, payload, retain=True)
        entries = b"".join(parts(node).log.retained.entries())
        return await node.broker.list_retained(), parts(node).codec.decode_all(entries)

    visible, stored = node.run(publish_and_look())
    assert {each.topic_name: each.payload for each in visible} == {"a": b"early", "c": b"early"}
    assert {each.topic_name: each.payload for each in stored} == {"a": b"logged", "b": b"logged"}
    publisher.send(*(wire.publish(f"t/{each}", b"x", qos=1, retain=True, packet_id=each) for each in (1, 2)))
    answers = [publisher.expect("PUBACK") for _ in range(2)]
    assert {each.packet_id: each.reason_code for each in answers} == {1: 0, 2: 0x97}


def test_qos_0_message_that_was_routed_before_a_subscription_is_found_retained(cluster):
    first, second = cluster.node(), cluster.node(servers=cluster.proxy(loss=1).url)
    watcher = subscriber(second, "t/#")
    publisher = first.connect()
    late = second.connect("late")
    for number in range(3):
        publisher.publish(f"t/{number}", "x", retain=True)
        watcher.expect("PUBLISH", topic_name=f"t/{number}")
        late.subscribe(f"t/{number}")
        late.expect("PUBLISH", topic_name=f"t/{number}", retain=True)
    watcher.expect_nothing()


def test_node_that_missed_purged_records_fences_itself_and_loads_again(cluster, caplog):
    cluster.settings |= SMALL_LOG
    writer, slow = cluster.node(), cluster.node()
    routing = parts(slow).log._routing
    slow.run(routing.acquire())
    parts(slow).log.follower.offer = lambda stored: None  # as if its buffer were full
    expected = churn([writer], {}, 8)
    del parts(slow).log.follower.offer
    cluster.thread.loop.call_soon_threadsafe(routing.release)
    wait_rejoined(slow)
    assert "batches left the log before this node had routed them" in caplog.text
    assert retained(slow) == expected


@pytest.mark.parametrize(
    ("servers", "version"),
    [
        (1, (2, 9)),
        *(pytest.param(count, (2, minor), marks=pytest.mark.full) for count in (1, 3) for minor in (10, 11)),
    ],
)
def test_batch_that_the_full_log_refuses_is_stored_once(make_cluster, servers, version, monkeypatch):
    monkeypatch.setattr(Trimmer, "wait_for_room", do_nothing)
    monkeypatch.setattr(Trimmer, "_trim_forever", do_nothing)
    cluster = make_cluster(servers, program=find_server(version))
    cluster.settings |= SMALL_LOG
    node = cluster.node()
    client = subscriber(node, "t/#")
    publisher = node.connect()
    sent = {
        f"t/{number}": bytes([number]) * size for number, size in enumerate([200_000] * 8 + [1_000_000] * 2)
    }
    for topic_name, payload in sent.items():
        publisher.publish(topic_name, payload, 1, retain=True)
    assert payloads(client, len(sent)) == list(sent.values())
    assert retained(cluster.node()) == sent
    assert not gauge(node, "fences")


@pytest.mark.full
@pytest.mark.parametrize("version", ["2.10", "newest"])
def test_refused_write_with_a_fixed_id_is_stored_later(make_cluster, monkeypatch, caplog, version):
    """A leader of version 2.10 answers its repetition with "duplicate" for two minutes."""
    monkeypatch.setattr(Trimmer, "wait_for_room", do_nothing)
    monkeypatch.setattr(Trimmer, "_trim_forever", do_nothing)
    node = make_cluster(3, program=find_server(*VERSIONS[version])).node(SMALL_LOG)
    client = subscriber(node, "t")
    publisher = node.connect("publisher", **KEPT)
    publisher.publish("filler", bytes(900_000), 1)
    publisher.send(wire.publish("t", bytes(200_000), qos=2, packet_id=1))
    publisher.expect("PUBREC", timeout=WAIT_SECONDS)
    publisher.send(wire.pubrel(1))
    publisher.expect("PUBCOMP", timeout=WAIT_SECONDS)
    client.expect("PUBLISH", payload=bytes(200_000))
    assert stream_state(node.cluster, "MQ_LOG")["last_seq"] == 2
    assert parts(node).problem() is None
    if version == "2.10":
        assert "stream MQ_LOG ignores a write; asking for another leader" in caplog.text


def test_message_as_large_as_the_log_allows_is_stored(make_cluster):
    cluster = make_cluster(nats_config="max_payload: 8MB")
    publisher = cluster.node(SMALL_LOG).connect()
    assert publisher.connack.properties["maximum_packet_size"] < 1 << 20
    publisher.publish("t", bytes(publisher.connack.properties["maximum_packet_size"] - 10), 1, reason=0)


def test_writers_and_readers_of_snapshots_do_not_disturb_each_other(cluster, monkeypatch):
    monkeypatch.setattr(snapshot, "MAX_PAGE_BYTES", 100)
    node = cluster.node()
    streams, codec = parts(node).streams, parts(node).codec

    def entries(payload):
        return {f"t/{each}": codec.encode(Message(f"t/{each}", payload, retain=True)) for each in range(9)}

    def dying():
        yield from entries(b"abandoned").values()
        raise ClusterError("crash")

    async def read_while_replacing():
        found = {}
        last = streams.state.last

        async def replace_first(subject, **options):
            if subject.endswith(".2"):
                del streams.state.last
                await snapshot.replace_retained(streams, entries(b"new").values())
            return await last(subject, **options)

        streams.state.last = replace_first
        await snapshot.Snapshots(streams).load(found.clear, lambda changes, *_: found.update(changes))
        return found

    async def write_at_once():
        writes = (snapshot.Snapshots(streams).write(0, entries(each).values()) for each in (b"a", b"b"))
        return await asyncio.gather(*writes)

    a_won, b_won = node.run(write_at_once())
    assert a_won != b_won
    with pytest.raises(ClusterError, match="crash"):
        node.run(snapshot.replace_retained(streams, dying()))
    assert len(series(node)) == 2
    assert node.run(snapshot.read_retained(streams)) == entries(b"a" if a_won else b"b")
    monkeypatch.setattr(snapshot, "ABANDONED_AFTER_SECONDS", 0.05)
    assert node.run(read_while_replacing()) == entries(b"new")
    (current,) = series(node)

    node.run(streams.state.purge(f"mq.s.retained.{current}.1"))
    with pytest.raises(ClusterError, match=r"missing from NATS stream MQ_STATE.*purge mq\.s\.snapshot\.\*"):
        cluster.node()
    node.run(streams.state.purge("mq.s.snapshot.*"))
    assert retained(cluster.node()) == {}


def test_snapshot_outlasts_a_lost_log(cluster):
    cluster.settings |= SMALL_LOG
    node = cluster.node()
    node.connect().publish("old", "x", 1, retain=True)
    for _ in range(8):
        node.run(node.broker.publish("filler", bytes(200_000), qos=1))
    node.stop()
    assert cluster.server.api("STREAM.DELETE.MQ_LOG")["success"]
    cluster.node().connect().publish("new", "y", 1, retain=True)
    assert retained(cluster.node()) == {"old": b"x", "new": b"y"}


@pytest.mark.full
def test_no_acknowledged_message_is_lost_when_all_nodes_are_killed_while_they_trim(each_cluster):
    cluster = each_cluster
    cluster.settings["cluster.log_bytes"] = 4 << 20
    chance = random.Random(1)
    acknowledged = {}

    def publish(client, name, numbers):
        with suppress(AssertionError, OSError):  # the node was killed
            for start in numbers:
                batch = {f"{name}/{each % 500}": each for each in range(start, start + 50)}
                for topic_name, number in batch.items():
                    payload = number.to_bytes(4) * 500
                    client.send(
                        wire.publish(topic_name, payload, qos=1, retain=True, packet_id=number % 50 + 1)
                    )
                for _ in batch:
                    client.expect("PUBACK", reason_code=0, timeout=WAIT_SECONDS)
                acknowledged.update(batch)

    numbers = {name: iter(range(0, 1 << 30, 50)) for name in "ab"}
    for _ in range(5):
        nodes = cluster.start_daemons(2)
        clients = {name: node.connect(name) for name, node in zip(numbers, nodes, strict=True)}
        threads = [
            threading.Thread(target=publish, args=(clients[each], each, numbers[each])) for each in numbers
        ]
        goal = acknowledged.get("a/0", 0) + chance.randrange(2000, 5000)
        for thread in threads:
            thread.start()
        wait_until(lambda goal=goal: acknowledged.get("a/0", 0) > goal, "traffic")
        for node in nodes:
            node.kill()
        for thread in threads:
            thread.join()
        reader = cluster.node()
        found = retained(reader)
        reader.stop()
        assert not [name for name, number in acknowledged.items() if int.from_bytes(found[name][:4]) < number]


def subscribe_and_leave(node, client_id, filters):
    command = [
        require_tool("mosquitto_sub"),
        "-h",
        "127.0.0.1",
        "-p",
        str(node.port()),
        "-c",
        "-q",
        "1",
        "-E",
    ]
    flags = [flag for each in filters for flag in ("-t", each)]
    subprocess.run([*command, "-i", client_id, *flags], check=True, timeout=WAIT_SECONDS)
    wait_until(lambda: client_id not in node.broker.clients)


@pytest.mark.parametrize("moves", ["never", "before", "during"])
def test_resumed_session_gets_no_retained_value_after_a_newer_message(cluster, moves):
    a, b = cluster.node(), cluster.node()
    topics = [f"t/{number}" for number in range(600)]
    b.run(publish_all(b, [(each, b"online") for each in topics], qos=1, retain=True))
    panel = a.connect("panel", receive_maximum=5, **KEPT)
    panel.subscribe("t/#", qos=1)
    panel.drop()
    wait_until(lambda: "panel" not in a.broker.clients)
    b.run(publish_all(b, [(each, b"offline") for each in topics], qos=1))
    if moves == "during":
        panel = a.connect("panel", **KEPT)
        for _ in range(20):
            panel.expect("PUBLISH")
    panel = (a if moves == "never" else b).connect("panel", **KEPT)
    found = {each: [] for each in topics}
    while not all(b"offline" in each for each in found.values()):
        panel.ack(packet := panel.expect("PUBLISH"))
        found[packet.topic_name].append(packet.payload)
    panel.expect_nothing()
    allowed = [[b"online", b"offline"]] + [[b"offline"]] * (moves != "never")
    assert all(each in allowed for each in found.values())


def test_offline_session_keeps_no_replaced_payloads(cluster):
    def count_pictures():
        gc.collect()
        return sum(type(each) is Message and each.payload == picture for each in gc.get_objects())

    settings = {"limits.maximum_queued_messages": 4, "limits.outbound_receive_maximum": 1}
    a, b = cluster.node(settings), cluster.node(settings)
    picture = b"picture" * 1000
    topics = [f"cam/{number}" for number in range(100)]
    b.run(publish_all(b, [(each, picture) for each in topics], qos=1, retain=True))
    subscribe_and_leave(a, "viewer", ["cam/#"])
    b.run(publish_all(b, [(each, b"new") for each in topics], qos=1, retain=True))
    wait_until(lambda: count_pictures() < 10, timeout=10, interval=1)  # three are in the session's queue
