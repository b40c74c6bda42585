"""`pybroker cluster backup` beside running nodes."""

import asyncio
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from broker.runtime.futures import cancel_and_wait
from tests.cluster.commands import check, leave_subscribed, populate, run, start_node
from tests.cluster.sessions import resume
from tests.cluster.support import ACCOUNT, kill_leaders, receive, watch
from tests.cluster.traffic import Traffic
from tests.conformance import wire
from tests.support.effort import case
from tests.support.nats import VERSIONS, WAIT_SECONDS, find_server
from tests.support.waiting import wait_for_count

SESSIONS = 12


def make(make_cluster, servers, version, **options):
    return make_cluster(servers, program=find_server(*VERSIONS[version]), **options)


@pytest.mark.parametrize(
    ("servers", "version"),
    [case(1, "2.9", quick=True), case(1, "newest", quick=False), case(3, "2.10", quick=False)],
)
def test_data_of_every_kind_is_saved_while_its_node_runs(make_cluster, tmp_path, servers, version):
    source = make_cluster(nats_config=ACCOUNT)
    source.settings["cluster.log_bytes"] = "64MiB"
    facts = populate(start_node(source, lease=3))
    assert "running cluster" in run(source, "backup", tmp_path / "live")

    target = make(make_cluster, servers, version)
    run(target, "restore", tmp_path / "live")
    start_node(target).stop()
    run(target, "backup", tmp_path / "stopped")  # the restored streams can be saved in turn
    target = make(make_cluster, 1, version)
    run(target, "restore", tmp_path / "stopped")
    check(start_node(target), facts, is_restored=True)


@pytest.mark.parametrize("pattern", ["test.*", ">"])
def test_purges_of_one_subject_hide_no_other_records_from_a_reader(make_cluster, pattern):
    """A backup reads a whole stream, while retention purges some of its subjects."""
    node = make(make_cluster, 1, "2.9").node()
    stream = node.broker._core.cluster.streams.logs
    kept, purged = stream.subject("test.kept"), stream.subject("test.purged")

    async def fill():
        for _ in range(20):
            await asyncio.gather(*(stream.append(kept, b"1") for _ in range(100)))
        return await stream.append(purged, b"1")

    async def purge_again_and_again(before):
        while True:
            await stream.purge(purged, before)
            await asyncio.sleep(0.003)

    async def read_during_purges(last):
        purging = asyncio.create_task(purge_again_and_again(last))
        try:
            return [stored.sequence async for stored in stream.read(stream.subject(pattern), 1, last)]
        finally:
            await cancel_and_wait([purging])

    last = node.run(fill())
    for _ in range(10):  # a purge has to arrive while the server sends a batch
        assert node.run(read_during_purges(last)) == list(range(1, last + 1))


def read_until_end(client, topic_name, publisher):
    """Return the numbers that are waiting, in the order of their first deliveries."""
    client.auto_ack = True
    publisher.publish(topic_name, b"end", 1)
    payloads = iter(lambda: receive(client), b"end")
    return list(dict.fromkeys(int(payload.split()[0]) for payload in payloads))


@pytest.mark.full
@pytest.mark.parametrize(("servers", "version"), [(1, "2.9"), (3, "2.10"), (3, "newest")])
def test_backup_under_load_is_one_moment_and_disturbs_no_client(make_cluster, tmp_path, servers, version):
    source = make(make_cluster, servers, version)
    source.settings |= {"cluster.log_bytes": "4MiB", "cluster.checkpoint_interval": 0.2}
    nodes = source.start_daemons(2, {"streams.topics": "history", "streams.maximum_messages": 20})
    for number in range(SESSIONS):
        leave_subscribed(nodes[number % 2], f"device{number}", "t")
    traffic = Traffic(*nodes)
    is_done = threading.Event()
    finished = []

    def publish():
        """Each number goes to the sessions, then to a queue, and then into a retained message."""
        clients = [node.connect(f"chain{number}") for number, node in enumerate(nodes)]
        for number in itertools.count():
            steps = [("t", 300), ("$queue/q", 0), ("state", 0), ("history", 30_000)]
            for client, (topic_name, size) in zip(itertools.cycle(clients), steps):
                payload = b"%d " % number + bytes(size)
                client.send(wire.publish(topic_name, payload, qos=1, retain=topic_name == "state"))
                client.expect("PUBACK", reason_code=0, timeout=WAIT_SECONDS)
            finished.append(number)
            if is_done.is_set():
                return

    with ThreadPoolExecutor() as pool:
        publishing = pool.submit(publish)
        try:
            wait_for_count(lambda: len(finished), 151, "the log to wrap")
            before = len(finished)
            run(source, "backup", tmp_path / "backup")
        finally:
            is_done.set()
            publishing.result()
    traffic.verify()
    assert not any(client.disconnect_codes for client in traffic.clients)
    for process in (*nodes, *source.servers):
        process.kill()

    target = make(make_cluster, servers, version)
    run(target, "restore", tmp_path / "backup")
    if servers > 1:
        kill_leaders(target)
    node, other = target.start_daemons(2, join_timeout=WAIT_SECONDS)
    publisher = other.connect("publisher")
    retained = int(receive(watch(node, "state")).split()[0])
    queued = read_until_end(watch(node, "$queue/q", "worker"), "$queue/q", publisher)
    backlogs = [read_until_end(resume(node, f"device{n}"), "t", publisher) for n in range(SESSIONS)]
    assert backlogs == [list(range(len(backlogs[0])))] * SESSIONS
    assert queued == list(range(len(queued)))
    assert before - 1 <= retained <= queued[-1] <= backlogs[0][-1] <= retained + 1
    for name in ("plain", "mixed", "publisher-1", "publisher-2"):
        node.connect(name).disconnect()  # their clients are ahead of the backup
    Traffic(node, other).verify()
    assert not any("ERROR" in each.log.upper() for each in (node, other))
