"""Write release-VERSION.tar.xz: the store of a NATS server after a cluster of that release has used it.

Run in an empty folder, with a checkout of the release as PYTHONPATH and nats-server 2.9 installed. One node
stops, and the other is cut off before it can save the messages for its client. The log is full.
`facts.json` has the time and the random values that test_migration.py needs.
"""

import asyncio
import json
import tarfile
import time
from pathlib import Path

from broker.config import VERSION
from tests.cluster.cable_nodes import LISTEN, serving
from tests.cluster.harness import KEPT, Cluster
from tests.cluster.sessions import doomed_node, subscriber
from tests.conformance import wire
from tests.queues.helpers import fill, take

SETTINGS = {"cable.enabled": True, "http.listen": "127.0.0.1:0", "cluster.log_bytes": 1 << 20}


def write_retained(publisher):
    for number in range(300):
        publisher.publish(f"r/{number}", b"replaced", 1, retain=True)
        publisher.publish(f"r/{number}", b"%03d" % number * 300 * (number % 10 > 0), number % 3, retain=True)
    publisher.publish("ü/rich", b"\0\xff", 1, retain=True, content_type="x", message_expiry_interval=1000)
    publisher.publish("ü/expired", b"x", 1, retain=True, message_expiry_interval=5)


def write_sessions(node, publisher):
    subscriber(node, "backlog", client_id="offline").disconnect()
    subscriber(node, "$share/g/work", client_id="member").disconnect()
    for number in range(60):
        publisher.publish("backlog", b"%02d" % number * 10_000, 1)
    publisher.publish("work", b"for the group", 1)

    receiver = subscriber(node, "q2", qos=2, client_id="receiver")
    sender = node.connect("sender", **KEPT)
    sender.publish("q2", b"released", 2, packet_id=1)
    sender.publish("q2", b"sent", 2, packet_id=2)
    released, sent = receiver.expect("PUBLISH"), receiver.expect("PUBLISH")
    receiver.send(wire.ack(0x50, released.packet_id))
    receiver.expect("PUBREL")
    sender.send(wire.publish("q2", b"held", qos=2, packet_id=3))
    sender.expect("PUBREC")
    return {"released": released.packet_id, "sent": sent.packet_id}


def write_queues(node, publisher):
    node.connect("reader").subscribe("$stream/readings", qos=1)
    for number in range(5):
        publisher.publish("readings", str(number), 1)

    async def work():
        await fill(node.broker, "jobs", 5)
        for client_id, group in (("billing", ""), ("worker", "g")):
            async with node.broker.queues.subscribe(client_id, "jobs", group=group) as session:
                for delivery in await take(session, 2):
                    await delivery.ack(durable=True)

    node.run(work())


async def write_cable(node):
    async with serving(node) as (server,):
        client = await server.subscriber()
        await server.send(1)
        last = await client.receive()
        await client.close()
        await server.send(2, 3)
        return {"sid": client.sid, "last": last}


with Cluster(Path.cwd()) as cluster:
    cluster.settings |= SETTINGS
    node = cluster.node(listen=LISTEN)
    publisher = node.connect("publisher")
    write_retained(publisher)
    facts = write_sessions(node, publisher)
    write_queues(node, publisher)
    facts |= asyncio.run(write_cable(node))
    doomed, cut = doomed_node(cluster, listen=LISTEN, lease=1.5)
    subscriber(doomed, "late", client_id="replayed", will=wire.Will("will", b"gone", qos=1, retain=True))
    cut()
    publisher.send(*(wire.publish("late", b"%d" % each, qos=1, packet_id=each + 1) for each in range(20)))
    for _ in range(20):
        publisher.expect("PUBACK")
    assert len(node.broker._core.cluster.members.live()) == 2, "the session must not be adopted"
    node.stop()
    assert cluster.server.api("STREAM.INFO.MQ_LOG")["state"]["first_seq"] > 1
    cluster.server.stop()
    Path("facts.json").write_text(json.dumps(facts | {"time": time.time()}))
    with tarfile.open(f"release-{VERSION}.tar.xz", "w:xz") as archive:
        for name in ("facts.json", cluster.server.name):
            archive.add(name)
