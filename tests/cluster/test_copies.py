"""The number of copies follows from what NATS is, not from the number of its addresses."""

import pytest

from broker import BrokerError
from broker.cli.main import main
from tests.cluster import commands
from tests.cluster.harness import KEPT
from tests.cluster.support import problems, receive
from tests.conformance import wire
from tests.support.nats import VERSIONS, WAIT_SECONDS, find_server

STREAMS = ("MQ_LOG", "MQ_SHARED", "MQ_STATE", "MQ_STREAMS")
HTTP = {"http.listen": "127.0.0.1:0"}
REPAIR = "set cluster.replicas = 3, and run `pybroker cluster resize`"


def copies(server):
    return {server.api(f"STREAM.INFO.{name}")["config"]["num_replicas"] for name in STREAMS}


def behind_one_address(cluster):
    cluster.settings |= {"cluster.servers": cluster.server.url, "cluster.replicas": "auto"}


def test_servers_alone_start_no_separate_broker(cluster):
    daemon = cluster.serve("--listen=tcp://127.0.0.1:0", f"--set=cluster.servers={cluster.server.url}")
    daemon.wait_for_log("listening on|cluster.engine")
    assert '"nats" to join the cluster' in daemon.log
    assert "listening on" not in daemon.log


def test_one_server_with_three_addresses_has_one_copy(cluster):
    addresses = ",".join(each.url for each in (cluster.server, cluster.proxy(), cluster.proxy()))
    node = cluster.node(HTTP, servers=addresses, replicas="auto")
    assert copies(cluster.server) == {1}
    assert "NATS" not in problems(node)


def test_servers_that_do_not_know_each_other_form_no_cluster(make_cluster, capsys):
    cluster, other = make_cluster(), make_cluster()
    addresses = f"{cluster.server.url},{other.server.url}"
    with pytest.raises(BrokerError, match="separate NATS servers"):
        cluster.node(servers=addresses, replicas="auto")
    main(["check", "--set=cluster.engine=nats", f"--set=cluster.servers={addresses}"])
    assert "separate NATS servers" in capsys.readouterr().out
    for each in (cluster, other):
        each.node().stop()
    assert "separate NATS servers" in problems(cluster.node(HTTP, servers=addresses))


def test_nats_cluster_that_is_too_old_for_copies_is_refused(make_cluster):
    cluster = make_cluster(3, program=find_server((2, 9), (2, 10)))
    behind_one_address(cluster)
    with pytest.raises(BrokerError, match=r"too old: cluster\.replicas = 3"):
        cluster.node()
    assert REPAIR in problems(cluster.node(HTTP, replicas=1))


@pytest.mark.full
def test_three_servers_behind_one_address_survive_the_loss_of_one(replicated):
    behind_one_address(replicated)
    node = replicated.node(HTTP)
    assert copies(replicated.server) == {3}
    assert REPAIR not in problems(node)
    reader = node.connect("reader", **KEPT)
    reader.subscribe("t", qos=1)
    writer = node.connect("writer")
    replicated.servers[2].kill()
    writer.send(wire.publish("t", b"after", qos=1, packet_id=1))
    writer.expect("PUBACK", reason_code=0, timeout=WAIT_SECONDS)
    assert receive(reader) == b"after"


@pytest.mark.full
def test_existing_cluster_with_one_copy_is_listed_until_it_is_repaired(make_cluster, caplog):
    cluster = make_cluster(3, program=find_server(*VERSIONS["newest"]))
    behind_one_address(cluster)
    node = cluster.node(replicas=1)
    node.connect().publish("t", b"kept", 1, retain=True)
    node.stop()
    caplog.clear()
    node = cluster.node(HTTP)
    assert copies(cluster.server) == {1}
    assert REPAIR in problems(node)
    assert REPAIR in caplog.text
    assert REPAIR in node.get("/api/v1/nodes")[1]
    node.stop()

    commands.run(cluster, "resize", replicas=3)
    node = cluster.node(HTTP)
    assert copies(cluster.server) == {3}
    assert "NATS" not in problems(node)
    reader = node.connect()
    reader.subscribe("t", qos=1)
    assert receive(reader) == b"kept"


@pytest.mark.full
def test_restore_behind_one_address_gets_three_copies(make_cluster, tmp_path):
    program = find_server(*VERSIONS["newest"])
    source, target = make_cluster(program=program), make_cluster(3, program=program)
    source.node().stop()
    commands.run(source, "backup", tmp_path / "backup")
    behind_one_address(target)
    commands.run(target, "restore", tmp_path / "backup")
    assert copies(target.server) == {3}


@pytest.mark.full
def test_two_servers_are_told_which_setting_to_change(make_cluster):
    cluster = make_cluster(2, program=find_server(*VERSIONS["newest"]))
    behind_one_address(cluster)
    with pytest.raises(BrokerError, match=r"cluster\.replicas"):
        cluster.node(join_timeout=5)
    cluster.node(replicas=1)
