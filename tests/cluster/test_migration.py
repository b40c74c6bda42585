"""State that releases 0.2.0 and 0.3.0 wrote; see data/make_release_state.py."""

import asyncio
import json
import shutil
import tarfile
import time
from functools import partial
from pathlib import Path

import pytest

from broker import Broker
from broker.cluster import snapshot
from broker.cluster.connection import NatsConnection
from broker.cluster.errors import ClusterError
from tests.cable.support import after, pubsub
from tests.cluster import harness
from tests.cluster.test_cable import LISTEN, serving
from tests.cluster.test_queues import replay
from tests.cluster.test_sessions import WAIT_SECONDS, expect_only, resume
from tests.queues.helpers import progress, take
from tests.support.nats import find_server, wait_for

# The subject of each kind of write, in their order. A head is written before and after the pages.
STEPS = {
    "update": "$JS.API.STREAM.UPDATE",
    "head": "mq.s.snapshot.",
    "page": "mq.s.retained.",
    "purge": "$JS.API.STREAM.PURGE.MQ_SHARED",
}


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


async def check_cable(node, facts):
    async with serving(node) as (server,):
        client = await server.connect(f"sid={facts['sid']}")
        assert client.first["restored_ids"] == [pubsub()]
        client.send("history", history=after(facts["last"]))
        assert await client.take(3) == [2, 3, "confirm_history"]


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


def check_state(cluster, facts):
    node = cluster.node(listen=LISTEN)
    asyncio.run(check_cable(node, facts))
    check_retained(node)
    node.run(check_queues(node))
    publisher = node.connect("publisher")
    expect_only(resume(node, "replayed"), publisher, *map(str, range(20)), topic_name="late")
    assert wait_for(lambda: node.run(node.broker.get_retained("will"))).payload == b"gone"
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
    assert len({each.split(".")[3] for each in node.run(streams.state.list_subjects("mq.s.retained.>"))}) == 1


def test_state_opens_whole_although_the_migration_ends_after_each_write(cluster, monkeypatch):
    facts = restore_release(cluster, monkeypatch)
    call = NatsConnection.call
    steps = [STEPS["update"], STEPS["head"], STEPS["page"], *[STEPS["head"]] * 2, STEPS["purge"]]
    survived = {3}  # of these writes, counted from 0; it lets the second write of the head follow the first
    written = []

    async def call_and_crash(self, subject, *arguments, **options):
        answer = await call(self, subject, *arguments, **options)
        if len(written) < len(steps) and subject.startswith(steps[len(written)]):
            written.append(subject)
            if len(written) - 1 not in survived:
                raise ClusterError("crash")
        return answer

    monkeypatch.setattr(NatsConnection, "call", call_and_crash)
    monkeypatch.setattr(snapshot, "ABANDONED_AFTER_SECONDS", 0.05)
    while len(written) < len(steps):
        with pytest.raises(ClusterError, match="crash"):
            cluster.node(listen=LISTEN)
    check_state(cluster, facts)


@pytest.mark.full
@pytest.mark.parametrize("step", STEPS)
def test_state_opens_whole_after_the_first_node_was_killed(cluster, step, monkeypatch):
    facts = restore_release(cluster, monkeypatch)
    proxy = cluster.proxy()
    proxy.stall_after = b"PUB " + STEPS[step].replace("$", r"\$").encode()
    daemon = cluster.daemon(listen=LISTEN, servers=proxy.url, wait=False)
    wait_for(lambda: not proxy.stall_after, step)
    daemon.kill()
    check_state(cluster, facts)


@pytest.mark.full
@pytest.mark.parametrize("version", [(2, 9), (2, 10), (2, 11)])
def test_state_opens_whole_when_all_nodes_start_at_once(make_cluster, version, monkeypatch):
    cluster = make_cluster(program=find_server(version))
    facts = restore_release(cluster, monkeypatch)
    brokers = [harness.Broker(cluster.config(listen=LISTEN)) for _ in range(3)]

    async def call_all(method):
        await asyncio.gather(*map(method, brokers))

    cluster.cleanup.callback(lambda: cluster.thread.run(call_all(Broker.stop), WAIT_SECONDS))
    cluster.thread.run(call_all(Broker.start), 3 * WAIT_SECONDS)
    check_state(cluster, facts)


def test_running_node_of_the_release_is_named_and_nothing_changes(cluster, monkeypatch):
    restore_release(cluster, monkeypatch)
    fields = {"name": "host7", "stopped": False, "lease": 60}
    record = b"\x01%b%bold%b" % (bytes(8), (3).to_bytes(4), json.dumps(fields).encode())
    nats = cluster.node(prefix="other", listen=LISTEN).broker._core.cluster.nats

    async def start_beside_it():
        await nats.call("mq.k.node.old", record)
        starting = asyncio.create_task(Broker(cluster.config(listen=LISTEN)).start())
        while not (await asyncio.wait([starting], timeout=0.1))[0]:
            await nats.call("mq.k.node.old", record)
        await starting

    with pytest.raises(ClusterError, match=r"host7 runs pybroker 0\.2\.0.*stop all nodes"):
        cluster.thread.run(start_beside_it(), WAIT_SECONDS)
    assert cluster.server.api("STREAM.INFO.MQ_LOG")["config"]["discard"] == "old"


def test_state_of_the_second_release_opens_whole(cluster, monkeypatch):
    check_state(cluster, restore_release(cluster, monkeypatch, "0.3.0"))
