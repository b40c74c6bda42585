"""`pybroker cluster backup`, `restore` and `resize`."""

import math
import os
import shutil

import pytest

from broker.cli.main import main
from broker.errors import BrokerError
from tests.cluster import commands
from tests.cluster.commands import check, leave_subscribed, populate, run, start_node
from tests.cluster.released_state import check_state, restore_release
from tests.cluster.sessions import expect_only, resume
from tests.cluster.support import ACCOUNT, kill_leaders
from tests.support.nats import WAIT_SECONDS, NatsProxy, find_server
from tests.support.waiting import wait_until

REPLICATED_VERSIONS = [(2, 10), (2, 11)]


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "back up ü"


def stream_states(cluster):
    streams = wait_until(lambda: cluster.server.api("STREAM.LIST"))["streams"] or ()
    ordered = sorted((each["config"]["name"], each["config"], each["state"]["last_seq"]) for each in streams)
    return [(config, sequence) for name, config, sequence in ordered if name.startswith("MQ_")]


def leave_backlog(cluster, count=1, size=10, **settings):
    """Leave a stopped cluster in which `device` has messages queued."""
    node = cluster.node(**settings)
    leave_subscribed(node, "device", "t")
    publisher = node.connect("publisher")
    payloads = [os.urandom(size) for _ in range(count)]
    for payload in payloads:
        publisher.publish("t", payload, 1)
    node.stop()
    return payloads


def expect_backlog(node, payloads):
    expect_only(resume(node), node.connect("publisher"), *payloads)


def test_backup_is_restored_into_another_account(cluster, make_cluster, folder):
    node = start_node(cluster)
    facts = populate(node)
    with pytest.raises(BrokerError, match="is running; stop all nodes"):
        run(cluster, "resize")
    node.stop()
    before = stream_states(cluster)
    assert "saving MQ_STATE" in run(cluster, "backup", folder)
    assert {path.stat().st_mode & 0o077 for path in (folder, *folder.iterdir())} == {0}
    with pytest.raises(BrokerError, match="already contains a backup"):
        run(cluster, "backup", folder)
    with pytest.raises(BrokerError, match="already has a cluster with data"):
        run(cluster, "restore", folder)
    assert stream_states(cluster) == before

    target = make_cluster(nats_config=ACCOUNT)
    assert "restored the backup of" in run(target, "restore", folder, log_bytes="64MiB")
    run(target, "backup", folder.with_name("second"))
    check(start_node(target, log_bytes="64MiB"), facts, is_restored=True)


@pytest.mark.full
@pytest.mark.parametrize(
    ("source", "target"),
    [
        ((1, (2, 9)), (3, (2, 10))),
        ((1, (2, 9)), (3, (2, 11))),
        ((3, (2, 10)), (3, (2, 11))),
        ((3, (2, 11)), (3, (2, 11))),
        ((3, (2, 10)), (1, (2, 10))),
    ],
)
def test_backup_is_restored_on_other_servers(make_cluster, folder, source, target):
    cluster = make_cluster(source[0], program=find_server(source[1]))
    node = start_node(cluster)
    facts = populate(node)
    node.stop()
    run(cluster, "backup", folder)
    for server in cluster.servers:
        server.kill()

    cluster = make_cluster(target[0], program=find_server(target[1]))
    run(cluster, "restore", folder)
    if target[0] > 1:
        kill_leaders(cluster)
    check(start_node(cluster, join_timeout=WAIT_SECONDS), facts, is_restored=True)


@pytest.mark.full
@pytest.mark.parametrize(("servers", "version"), [(1, (2, 9)), (3, (2, 11))])
def test_upgrade_from_the_release_has_a_way_back(make_cluster, folder, monkeypatch, servers, version):
    cluster = make_cluster()  # the oldest server, because an older one cannot read a newer one's snapshots
    facts = restore_release(cluster, monkeypatch)
    before = stream_states(cluster)
    run(cluster, "backup", folder)
    assert stream_states(cluster) == before
    check_state(cluster, facts)

    target = make_cluster(servers, program=find_server(version))
    target.settings = cluster.settings | target.settings
    run(target, "restore", folder)
    after = stream_states(target)
    for (config, sequence), (old_config, old_sequence) in zip(after, before, strict=True):
        rewind_records = 1 if config["name"] == "MQ_SHARED" else 0
        assert sequence == old_sequence + rewind_records
        for key in ("subjects", "discard", "max_bytes", "max_msgs_per_subject", "republish"):  # 0.2.0 checks
            assert config.get(key) == old_config.get(key)
    check_state(target, facts, is_restored=True)


def test_incomplete_or_damaged_backup_is_refused(cluster, make_cluster, folder):
    leave_backlog(cluster)
    run(cluster, "backup", folder)
    target = make_cluster()
    cases = [
        ("backup.json", None, "incomplete, because backup.json is missing"),
        ("backup.json", lambda data: data[:100], "backup.json: the backup is damaged"),
        ("backup.json", lambda data: b"[]", "backup.json: the backup is damaged"),
        ("backup.json", lambda data: data.replace(b'"old"', b'"new"'), "checksum does not match"),
        ("backup.json", lambda data: data.replace(b'"format": 1', b'"format": 99'), "newer pybroker"),
        ("MQ_LOG.snapshot", None, "MQ_LOG.snapshot: the backup is incomplete"),
        ("MQ_STATE.snapshot", lambda data: data[:-1], "damaged: expected"),
        ("MQ_STATE.snapshot", lambda data: data[::-1], "checksum does not match"),
    ]
    for number, (name, change, error) in enumerate(cases):
        path = shutil.copytree(folder, folder.with_name(str(number))) / name
        path.write_bytes(change(path.read_bytes())) if change else path.unlink()
        with pytest.raises(BrokerError, match=error):
            run(target, "restore", path.parent)
    with pytest.raises(BrokerError, match=r'needs cluster\.prefix = "mq"'):
        run(target, "restore", folder, prefix="other")
    with pytest.raises(BrokerError, match="No such file"):
        run(target, "restore", folder / "missing")
    with pytest.raises(BrokerError, match="has no stream MQ_LOG"):
        run(target, "backup", folder.with_name("empty"))
    with pytest.raises(BrokerError, match="contains other files"):
        run(cluster, "backup", folder.parent)
    assert stream_states(target) == []


def test_cluster_with_only_a_retained_message_is_not_replaced(cluster, folder):
    node = cluster.node()
    node.connect().publish("state", "on", 1, retain=True)
    node.stop()
    run(cluster, "backup", folder)
    with pytest.raises(BrokerError, match="already has a cluster with data"):
        run(cluster, "restore", folder)


def test_backup_fails_if_a_node_starts_meanwhile(cluster, folder):
    leave_backlog(cluster)
    with pytest.raises(BrokerError, match="changed during the backup"):
        run(cluster, "backup", folder, say=lambda line: line == "saving MQ_STATE" and cluster.node().stop())
    with pytest.raises(BrokerError, match="incomplete"):
        run(cluster, "restore", folder)


class LateRoute(NatsProxy):
    """Finds no responders for the first chunks, like a server that has yet to learn another's subject."""

    def __init__(self, server, misses):
        self.misses = misses
        super().__init__(server)

    async def _pump(self, read, writer):
        async def misdirect():
            data = await read()
            if self.misses and b"PUB $JS.SNAPSHOT.RESTORE." in data:
                self.misses -= 1
                return data.replace(b"PUB $JS.SNAPSHOT.RESTORE.", b"PUB $JS.SNAPSHOT.NOWHERE.")
            return data

        await super()._pump(misdirect, writer)


@pytest.mark.parametrize("misses", [3, pytest.param(math.inf, marks=pytest.mark.full)])
def test_restore_waits_for_the_route_to_the_receiving_server(cluster, make_cluster, folder, misses):
    payloads = leave_backlog(cluster)
    run(cluster, "backup", folder)
    target = make_cluster()
    proxy = LateRoute(target.server, misses)
    target.cleanup.callback(proxy.close)
    if misses == math.inf:
        with pytest.raises(BrokerError, match="cannot restore NATS stream MQ_SHARED: no responders"):
            run(target, "restore", folder, servers=proxy.url, join_timeout=3)
    else:
        run(target, "restore", folder, servers=proxy.url)
        assert proxy.misses == 0
        expect_backlog(target.node(), payloads)


def kill_at(cluster, pattern, *words, **settings):
    """Kill a command once it has sent these bytes."""
    proxy = cluster.proxy()
    proxy.stall_after = pattern
    process = commands.start(cluster, *words, servers=proxy.url, join_timeout=120, **settings)
    wait_until(lambda: not proxy.stall_after or not process.is_running)
    assert process.is_running, process.log
    process.kill()
    proxy.cut()


@pytest.mark.parametrize(
    ("servers", "version", "stream"),
    [
        (1, (2, 9), "STATE"),
        (1, (2, 11), "LOG"),
        (3, (2, 10), "SHARED"),
        (3, (2, 10), "LOG"),
        (3, (2, 11), "SHARED"),
        (3, (2, 11), "LOG"),
    ],
)
@pytest.mark.full
def test_killed_backup_and_restore_can_be_repeated(make_cluster, folder, servers, version, stream):
    cluster = make_cluster(program=find_server(version))
    payloads = leave_backlog(cluster, 20, 50_000)
    kill_at(cluster, rb"SNAPSHOT\.ACK\.MQ_STATE", "backup", folder)
    process = commands.start(cluster, "backup", folder)
    assert process.process.wait(WAIT_SECONDS) == 0, process.log
    assert "saving MQ_LOG" in process.log and f"written to {folder}" in process.log

    target = make_cluster(servers, program=find_server(version))
    kill_at(target, rb"SNAPSHOT\.RESTORE\.MQ_" + stream.encode(), "restore", folder)
    for refused in (target.node, lambda: run(target, "backup", folder.with_name("partial"))):
        with pytest.raises(BrokerError, match="`pybroker cluster restore` has not finished"):
            refused()
    run(target, "restore", folder)
    expect_backlog(target.node(), payloads)


@pytest.mark.full
def test_log_shrinks_without_losing_what_a_dead_node_had_not_saved(cluster):
    cluster.settings |= {"cluster.log_bytes": "16MiB", "cluster.checkpoint_interval": 3600}
    node = cluster.node()
    publisher = node.connect("publisher")
    publisher.publish("state", "on", 1, retain=True)
    for _ in range(30):
        publisher.publish("unread", bytes(100_000), 1)
    node.stop()
    node = cluster.daemon(lease=4)
    leave_subscribed(node, "device", "t")
    publisher = node.connect("publisher")
    payloads = [os.urandom(100_000) for _ in range(8)]
    for payload in payloads:
        publisher.publish("t", payload, 1)
    node.kill()

    with pytest.raises(BrokerError, match=r"cluster\.log_bytes.*`pybroker cluster resize`"):
        cluster.node(log_bytes="2MiB")
    with pytest.raises(BrokerError, match=r"still need 78\d\.\d KiB of the log"):
        run(cluster, "resize", log_bytes="1MiB")
    assert "a log of 2.0 MiB" in run(cluster, "resize", log_bytes="2MiB")
    node = cluster.node(log_bytes="2MiB")
    expect_backlog(node, payloads)
    assert node.run(node.broker.get_retained("state")).payload == b"on"


def test_log_grows_as_far_as_the_server_allows_and_shrinks(cluster):
    payloads = leave_backlog(cluster, 20, 100_000)
    node = cluster.node()
    node.connect("publisher").publish("state", "on", 1, retain=True)
    node.stop()
    with pytest.raises(BrokerError, match="max_file_store"):
        run(cluster, "resize", log_bytes="100GiB")
    for size in ("2GiB", "1MiB"):
        with pytest.raises(BrokerError, match=r"cluster\.log_bytes.*`pybroker cluster resize`"):
            cluster.node(log_bytes=size)
        run(cluster, "resize", log_bytes=size)
    node = cluster.node(log_bytes="1MiB")
    expect_backlog(node, payloads)
    assert node.run(node.broker.get_retained("state")).payload == b"on"


@pytest.mark.full
@pytest.mark.parametrize("version", REPLICATED_VERSIONS)
def test_single_server_refuses_more_replicas_and_stays_usable(make_cluster, version):
    cluster = make_cluster(program=find_server(version))
    cluster.node().stop()
    with pytest.raises(BrokerError, match="is a single server"):
        run(cluster, "resize", replicas=3)
    cluster.node().connect("device")


@pytest.mark.full
@pytest.mark.parametrize("version", REPLICATED_VERSIONS)
def test_replicas_are_added_and_removed(make_cluster, version):
    cluster = make_cluster(3, program=find_server(version))
    node = start_node(cluster, replicas=1)
    facts = populate(node)
    node.stop()
    with pytest.raises(BrokerError, match="cannot update NATS stream MQ_LOG"):
        run(cluster, "resize", replicas=5)
    kill_at(cluster, rb"STREAM\.UPDATE\.MQ_SHARED", "resize")
    for replicas in (1, 3):
        with pytest.raises(BrokerError, match=r"cluster\.replicas.*`pybroker cluster resize`"):
            cluster.node(replicas=replicas)
    for replicas in (3, 1, 3):
        run(cluster, "resize", replicas=replicas)
    kill_leaders(cluster)
    check(start_node(cluster, join_timeout=WAIT_SECONDS), facts)


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (["backup"], "needs a PATH"),
        (["resize", "3"], "takes no PATH"),
        (["restore", "x", "--dry-run"], "only cluster import"),
        (["resize", "--set", "cluster.replicas=3"], 'cluster.engine = "nats"'),
    ],
)
def test_mistakes_in_the_command_are_explained(words, error, capsys):
    assert main(["cluster", *words]) == 2
    assert error in capsys.readouterr().err
