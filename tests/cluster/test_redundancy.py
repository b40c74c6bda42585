"""A NATS server that lacks its copy of the streams is reported, although service goes on."""

import json
import re
import shutil
import subprocess
import time

import pytest

from broker.cli.main import main
from broker.cluster import copies
from tests.cluster.backlogs import metric
from tests.cluster.harness import ROOT
from tests.cluster.support import receive, watch
from tests.cluster.traffic import Traffic
from tests.operations.admin.prometheus import unpacked_prometheus  # noqa: F401
from tests.support.tools import require_tool
from tests.support.waiting import wait_until

HTTP = {"http.listen": "127.0.0.1:0"}
HEALTHY = {"name": "a", "current": True, "active": 1e8}


@pytest.mark.parametrize(
    ("follower", "warning"),
    [
        ({"current": True, "active": 9e8}, ""),
        ({"current": False, "active": 1e6, "lag": 3}, ""),
        ({"current": False, "active": 1e6, "lag": 50_000}, "NATS server 'b' has no current copy of S"),
        ({"current": False, "active": 2e10}, "NATS server 'b' has no current copy of S"),
        ({"current": False, "active": 0}, "NATS server 'b' has no current copy of S"),
        ({"current": True, "active": 1e8, "offline": True}, "NATS server 'b' has no current copy of S"),
        (None, "too few NATS servers have a copy of S"),
    ],
)
def test_copy_is_missing_once_it_has_been_behind_for_a_while(monkeypatch, follower, warning):
    stream = copies.Copies("S", 3)
    group = {"leader": "c", "replicas": [HEALTHY, {"name": "b"} | follower] if follower else [HEALTHY]}
    for now, expected in [(0, ""), (9, ""), (11, warning)]:
        monkeypatch.setattr(copies, "monotonic", lambda now=now: now)
        stream.observe(group)
        assert "".join(copies.describe_missing([stream]).values()).partition(",")[0] == expected


def test_alert_rules_of_the_guide_are_valid(cluster, tmp_path):
    rules = re.search(r"(?s)```yaml\n(groups:.*?)```", (ROOT / "docs/operations/cluster.md").read_text())[1]
    metrics = cluster.node(HTTP).get("/metrics")[1]
    assert all(f"\n{name}" in metrics for name in re.findall(r"pybroker_\w+", rules))
    (tmp_path / "rules.yml").write_text(rules)
    command = [require_tool("promtool", install="prometheus"), "check", "rules", "rules.yml"]
    subprocess.run(command, cwd=tmp_path, check=True)


@pytest.mark.full
def test_lost_server_is_reported_until_its_replacement_has_caught_up(replicated, capsys):
    node = replicated.daemon(HTTP)
    traffic = Traffic(node, node)
    lost = replicated.servers[2]
    lost.kill()
    shutil.rmtree(replicated.folder / lost.name)

    warning = f"NATS server '{lost.name}' has no current copy"
    wait_until(lambda: warning in node.get("/ready")[1], "the warning")
    assert node.get("/ready")[0] == 200
    assert metric(node, "cluster_missing_copies") == 1
    assert any(warning in each["text"] for each in json.loads(node.get("/api/v1/status")[1])["problems"])
    node.wait_for_log(warning)
    assert main(["ctl", "nodes", "--url", node.http_address]) == 0
    assert f"warning: {warning}" in capsys.readouterr().out

    lost.start()  # with its old name and an empty disk, as in the guide
    wait_until(lambda: not metric(node, "cluster_missing_copies"), "the new copies")
    assert "warnings" not in node.get("/ready")[1]
    replicated.servers[0].kill()
    traffic.flow()
    traffic.verify()
    assert not any(client.disconnect_codes for client in traffic.clients)


@pytest.mark.full
@pytest.mark.parametrize(("damaged", "error"), [(7, "messages 8 to 8 of"), (29, "from 30 on are missing")])
def test_flipped_bit_in_a_queue_is_reported_and_costs_one_message(replicated, damaged, error):
    node = replicated.daemon()
    payloads = [b"payload-%02d" % number for number in range(30)]
    publisher = node.connect()
    for payload in payloads:
        publisher.publish("$queue/q", payload, 1)
    node.stop()
    server = replicated.leader("MQ_STREAMS")
    server.stop()
    [path] = (replicated.folder / server.name).glob("**/MQ_STREAMS/msgs/*.blk")
    data = bytearray(path.read_bytes())
    data[data.index(payloads.pop(damaged))] ^= 1
    path.write_bytes(data)
    server.start()
    while replicated.leader("MQ_STREAMS") is not server:
        server.api("STREAM.LEADER.STEPDOWN.MQ_STREAMS")
        time.sleep(1)

    node = replicated.daemon(HTTP)
    worker = watch(node, "$queue/q")
    assert [receive(worker) for _ in payloads] == payloads
    assert error in node.log
    assert metric(node, "cluster_lost_queue_messages_total") == 1
