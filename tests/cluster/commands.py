"""Runs `pybroker cluster`, and gives a broker or a cluster data of every kind to move."""

import asyncio
import contextlib
import os
import subprocess
import sys

import paho.mqtt.client as mqtt

from broker.cli.main import parse_arguments
from broker.cluster.tools.progress import Progress
from broker.config.loading import load
from tests.cable.support import after, pubsub
from tests.cluster.cable_nodes import LISTEN, serving
from tests.cluster.harness import KEPT, ROOT, EmbeddedNode
from tests.cluster.sessions import resume
from tests.conformance import wire
from tests.support.nats import WAIT_SECONDS, Process
from tests.support.waiting import wait_until

FRONT_ENDS = {"cable.enabled": True, "http.listen": "127.0.0.1:0", "capacity.sweep_interval": 0.1}
BACKLOG = [b"%04d" % number * (1 + number % 700) for number in range(1500)]  # 2 MB
FIRMWARE = bytes(range(256)) * 400
SLOW = {"timeout": WAIT_SECONDS}


def run(cluster, *words, settings=None, say=None, **cluster_settings) -> str:
    """Run a command in this process. Return its progress lines and its summary, or raise its error."""
    args = parse_arguments(["cluster", *map(str, words)])
    lines = []
    config = cluster.config(settings, **cluster_settings)
    lines.append(asyncio.run(args.commands[args.command](args, config, Progress(say or lines.append))))
    return "\n".join(lines)


def start(cluster, *words, **cluster_settings) -> Process:
    """Start a command as a process."""
    sets = [f"--set={item}" for item in cluster._sets(None, cluster_settings)]
    command = [sys.executable, "-m", "broker", "cluster", *map(str, words), *sets]
    options = {"cwd": ROOT, "env": os.environ | {"PYTHONPATH": str(ROOT)}, "stdin": subprocess.DEVNULL}
    process = Process(command, cluster.folder / "command.log", **options)
    cluster.cleanup.callback(process.kill)
    return process


def single_broker(cluster, path, *sets, hooks=()) -> EmbeddedNode:
    sets = [f"store.path={path}", "store.fsync=never", *sets, *(f"{k}={v}" for k, v in FRONT_ENDS.items())]
    broker = EmbeddedNode(cluster, load(environ={}, sets=sets, listen=LISTEN), hooks)
    cluster.cleanup.callback(broker.stop)
    return broker


def start_node(cluster, **cluster_settings) -> EmbeddedNode:
    return cluster.node(FRONT_ENDS, listen=LISTEN, **cluster_settings)


@contextlib.contextmanager
def paho(node, client_id):
    """Yield a persistent MQTT 3.1.1 client and the list of the payloads that it receives."""
    payloads = []
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, client_id, clean_session=False)
    client.on_message = lambda client, _, message: payloads.append(message.payload)
    client.connect("127.0.0.1", node.port())
    client.loop_start()
    try:
        wait_until(client.is_connected)
        yield client, payloads
    finally:
        client.disconnect()
        client.loop_stop()


def leave_subscribed(node, client_id, topic_filter, version=5, **options):
    client = node.connect(client_id, version, **(KEPT if version == 5 else {"clean_start": False}))
    client.subscribe(topic_filter, **{"qos": 1} | options)
    client.disconnect()


def receive(client, **fields):
    packet = client.expect("PUBLISH", **SLOW, **fields)
    return packet, dict(packet.properties.get("user_property", ()))


def populate(node) -> dict:
    """Leave data of every kind, and return what `check` has to know."""
    facts = asyncio.run(_populate_cable(node))
    publisher = node.connect("publisher")
    leave_subscribed(node, "paho", "backlog/#", version=4)
    with paho(node, "backend") as (backend, _):
        for sent in [backend.publish(f"backlog/{len(payload)}", payload, 1) for payload in BACKLOG]:
            sent.wait_for_publish(WAIT_SECONDS)
    for name in ("lamp1", "lamp2"):
        leave_subscribed(node, name, "firmware", subscription_identifier=7)
    publisher.publish("firmware", FIRMWARE, 1, content_type="bin", message_expiry_interval=3000)
    leave_subscribed(node, "member", "$share/g/work")
    publisher.publish("work", "shared", 1)
    publisher.publish("state/ü", "on", 1, retain=True, content_type="text", message_expiry_interval=3000)
    publisher.publish("state/plain", "off", 0, retain=True)

    receiver = node.connect("receiver", **KEPT)
    receiver.subscribe("q2", qos=2)
    for payload, qos in (("released", 2), ("sent", 2), ("once", 1)):
        publisher.publish("q2", payload, qos)
    facts["packet_ids"] = [receive(receiver)[0].packet_id for _ in range(3)]
    receiver.send(wire.pubrec(facts["packet_ids"][0]))
    receiver.expect("PUBREL", **SLOW)
    receiver.disconnect()
    sender = node.connect("sender", **KEPT)
    sender.send(wire.publish("q2", b"held", qos=2, packet_id=9))
    sender.expect("PUBREC", **SLOW)
    sender.disconnect()
    will = wire.will("wills/sensor", b"gone", qos=1, will_delay_interval=3000)
    node.connect("sensor", will=will, **KEPT).disconnect(0x04)
    return facts | _populate_queues(node, publisher)


def _populate_queues(node, publisher):
    billing, worker, reader = (node.connect(name, **KEPT) for name in ("billing", "worker", "reader"))
    billing.subscribe("$queue/jobs", qos=1, user_property=[("queue-in-flight", "3")])
    worker.subscribe("$share/g/$queue/jobs", qos=1, user_property=[("queue-in-flight", "1")])
    reader.subscribe("$stream/readings", qos=1)
    for number in range(1, 4):
        publisher.publish("$queue/jobs", str(number), 1, message_expiry_interval=3000)
    deliveries = [receive(billing) for _ in range(3)]
    billing.ack(deliveries[1][0])
    worker.ack(receive(worker, payload="1")[0], 0x80)
    receive(worker, payload="2")
    publisher.publish("readings", "read", 1)
    reader.ack(receive(reader)[0])
    for client in (billing, worker, reader):
        client.disconnect()
    publisher.publish("readings", "unread", 1)
    wait_until(lambda: node.run(node.broker.queues.dead_letters("jobs")))
    leave_subscribed(node, "timer", "$queue/delayed")
    for payload, seconds in (("later", "3000"), ("soon", "2")):
        publisher.publish("$queue/delayed", payload, 1, user_property=[("queue-delay", seconds)])
    return {"epoch": deliveries[0][1]["epoch"], "job_ids": [packet.packet_id for packet, _ in deliveries]}


async def _populate_cable(node):
    async with serving(node) as (server,):
        client = await server.subscriber()
        await server.send(1)
        last = await client.receive()
        await client.close()
        await server.send(2, 3)
        return {"sid": client.sid, "last": last}


def check(node, facts, *, is_restored=False):
    """Consume the data of `populate`. After a restore, the logs have new epochs."""
    asyncio.run(_check_cable(node, facts, is_restored))
    publisher = node.connect("publisher")
    publisher.publish("work", "new", 1)
    publisher.publish("backlog/new", "new", 1)
    with paho(node, "paho") as (_, payloads):
        wait_until(lambda: b"new" in payloads)
        assert payloads == [*BACKLOG, b"new"]
    for name in ("lamp1", "lamp2"):
        packet, _ = receive(resume(node, name), payload=FIRMWARE, content_type="bin")
        assert packet.properties["subscription_identifier"] == [7]
        assert 2000 < packet.properties["message_expiry_interval"] <= 3000
    member = resume(node, "member")  # its adoption offers the first message to the group again
    assert {receive(member)[0].payload for _ in range(2)} == {b"shared", b"new"}

    watcher = node.connect("watcher")
    watcher.subscribe("wills/#", "state/ü", "state/plain", qos=1)
    retained = {packet.topic_name: packet for packet in (receive(watcher, retain=True)[0] for _ in range(2))}
    assert (retained["state/plain"].payload, retained["state/plain"].qos) == (b"off", 0)
    assert (retained["state/ü"].payload, retained["state/ü"].properties["content_type"]) == (b"on", "text")
    assert 2000 < retained["state/ü"].properties["message_expiry_interval"] <= 3000
    watcher.expect_nothing()
    node.connect("sensor")  # ends the session, which publishes its will
    receive(watcher, payload="gone")

    released, sent, once = facts["packet_ids"]
    receiver = resume(node, "receiver")
    resent = {each.packet_id: (each.type, each.payload) for each in (receiver.recv(**SLOW) for _ in range(3))}
    assert resent[released][0] == wire.PUBREL
    assert (resent[sent], resent[once]) == ((wire.PUBLISH, b"sent"), (wire.PUBLISH, b"once"))
    resume(node, "sender").release(9)
    receive(receiver, payload="held")
    _check_queues(node, publisher, facts, is_restored)


def _check_queues(node, publisher, facts, is_restored):
    billing = resume(node, "billing")
    for offset in (1, 3):
        packet, properties = receive(billing, payload=str(offset), packet_id=facts["job_ids"][offset - 1])
        assert properties["offset"] == str(offset)
        assert (properties["epoch"] != facts["epoch"]) == is_restored
        assert 2000 < packet.properties["message_expiry_interval"] <= 3000
    billing.disconnect()
    publisher.publish("$queue/jobs", "4", 1)
    worker = resume(node, "worker")
    for payload in "234":
        packet, properties = receive(worker, payload=payload)
        assert properties["offset"] == payload
        worker.ack(packet)
    receive(resume(node, "reader"), payload="unread")
    assert [each.message.payload for each in node.run(node.broker.queues.dead_letters("jobs"))] == [b"1"]
    receive(resume(node, "timer"), payload="soon")


async def _check_cable(node, facts, is_restored):
    async with serving(node) as (server,):
        client = await server.connect(f"sid={facts['sid']}")
        assert client.first["restored_ids"] == [pubsub()]
        client.send("history", history=after(facts["last"]))
        expected = ["reject_history"] if is_restored else [2, 3, "confirm_history"]
        assert await client.take(len(expected)) == expected
