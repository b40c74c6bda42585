"""Restores and checks the cluster state of earlier releases."""

import asyncio
import json
import shutil
import tarfile
import time
from functools import partial
from pathlib import Path

from broker import Broker
from tests.cable.support import after, pubsub
from tests.cluster import harness
from tests.cluster.cable_nodes import LISTEN, serving
from tests.cluster.sessions import expect_only, resume
from tests.cluster.support import replay
from tests.queues.helpers import progress, take
from tests.support.waiting import wait_until


def restore_release(cluster, monkeypatch, version="0.2.0"):
    """Give the server the release's data, and embedded nodes a wall clock that is ten seconds later."""
    cluster.server.kill()
    shutil.rmtree(cluster.folder / cluster.server.name)
    with tarfile.open(Path(__file__).with_name("data") / f"release-{version}.tar.xz") as archive:
        archive.extractall(cluster.folder)
    cluster.server.start()
    cluster.settings |= {"cable.enabled": True, "http.listen": "127.0.0.1:0", "cluster.log_bytes": 1 << 20}
    facts = json.loads((cluster.folder / "facts.json").read_text())
    offset = facts["time"] + 10 - time.time()
    monkeypatch.setattr(harness, "Broker", partial(Broker, wall=lambda: time.time() + offset))
    return facts


async def check_cable(node, facts, *, is_restored=False):
    async with serving(node) as (server,):
        client = await server.connect(f"sid={facts['sid']}")
        assert client.first["restored_ids"] == [pubsub()]
        client.send("history", history=after(facts["last"]))
        expected = ["reject_history"] if is_restored else [2, 3, "confirm_history"]
        assert await client.take(len(expected)) == expected


async def check_queues(node):
    assert await progress(node.broker, "billing") == (2, [])
    for client_id, group in (("billing", ""), ("worker", "g")):
        async with node.broker.queues.subscribe(client_id, "jobs", group=group) as session:
            assert [each.offset for each in await take(session, 3)] == [3, 4, 5]
    assert [each.message.payload for each in await replay(node, "readings", 5)] == [
        b"%d" % n for n in range(5)
    ]


def check_retained(node):
    found = {each.topic_name: (each.payload, each.qos) for each in node.run(node.broker.list_retained("r/#"))}
    assert found == {f"r/{n}": (b"%03d" % n * 300, n % 3) for n in range(300) if n % 10}
    (rich,) = node.run(node.broker.list_retained("ü/#"))
    assert (rich.topic_name, rich.payload, rich.client_id) == ("ü/rich", b"\0\xff", "publisher")
    assert rich.properties["content_type"] == "x"
    assert 500 < rich.expires_at - node.broker._core.clock() < 1000


def check_state(cluster, facts, *, is_restored=False):
    node = cluster.node(listen=LISTEN)
    asyncio.run(check_cable(node, facts, is_restored=is_restored))
    check_retained(node)
    node.run(check_queues(node))
    publisher = node.connect("publisher")
    expect_only(resume(node, "replayed"), publisher, *map(str, range(20)), topic_name="late")
    assert wait_until(lambda: node.run(node.broker.get_retained("will"))).payload == b"gone"
    backlog = [b"%02d" % number * 10_000 for number in range(60)]
    expect_only(resume(node, "offline"), publisher, *backlog, topic_name="backlog")
    expect_only(resume(node, "member"), publisher, b"for the group", topic_name="work")
    receiver = resume(node, "receiver")
    receiver.expect("PUBREL", packet_id=facts["released"])
    receiver.expect("PUBLISH", payload=b"sent", dup=True, packet_id=facts["sent"])
    sender = resume(node, "sender")
    sender.release(2, reason=0x92)
    sender.release(3)
    expect_only(receiver, sender, b"held", topic_name="q2")

    check_retained(cluster.node(listen=LISTEN))
    assert cluster.server.api("STREAM.INFO.MQ_LOG")["config"]["discard"] == "new"  # 0.2.0 refuses to join
    streams = node.broker._core.cluster.streams
    assert not node.run(streams.shared.list_subjects("mq.k.retained.*"))

    def list_series():
        return {each.split(".")[3] for each in node.run(streams.state.list_subjects("mq.s.retained.>"))}

    # There are two while a node writes a snapshot.
    wait_until(lambda: len(list_series()) == 1, lambda: f"one series of pages instead of {list_series()}")
