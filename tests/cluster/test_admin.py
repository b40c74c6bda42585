"""The admin API, the metrics and `ctl` in a cluster."""

import json
import re
import subprocess
import time

import pytest

from broker import Reject
from broker.operations.admin.metrics import CLUSTER_METRICS
from broker.operations.admin.other_problems import CHECK_SECONDS
from broker.operations.admin.routing import route
from tests.app.support import problems
from tests.cluster.admin import Admin
from tests.cluster.harness import KEPT, ROOT
from tests.conformance import wire
from tests.operations.admin.prometheus import unpacked_prometheus  # noqa: F401
from tests.operations.admin.support import Site
from tests.support.tools import require_tool
from tests.support.waiting import wait_until


@pytest.fixture
def other(cluster):
    """The node `b`, which has no HTTP listener."""
    return cluster.node(name="b")


@pytest.fixture
def admin(cluster, other):
    return Admin(cluster)


def test_nodes_in_readiness_ctl_and_metrics(admin, other, capsys):
    other.connect()
    admin.node.connect("publisher").publish("t", b"x", 1)
    assert admin.get("/ready") == {"status": "ready", "nodes": 2}
    wait_until(lambda: [node["clients"] for node in admin.get("nodes")["items"]] == [1, 1], "the counts")
    rows = [line.split()[:3] for line in admin.ctl(capsys, "nodes").out.splitlines()]
    assert rows == [["NAME", "STATE", "CLIENTS"], ["a", "live", "1"], ["b", "live", "1"]]
    assert "a (the values cover only this node)" in admin.ctl(capsys, "status").out
    metrics = admin.metrics()
    assert metrics.keys() >= {name for name, _ in CLUSTER_METRICS.values()}
    assert metrics["cluster_nodes"] == 2
    assert metrics['cluster_state{state="ready"}'] == metrics['cluster_node_live{node="b"}'] == 1
    assert metrics["cluster_appends_total"] == metrics["cluster_claims_total"] == 1
    assert 0 < metrics["cluster_append_seconds"] < 30
    command = [require_tool("promtool", install="prometheus"), "check", "metrics"]
    done = subprocess.run(command, input=admin.get("/metrics").encode(), capture_output=True)
    assert (done.returncode, done.stdout + done.stderr) == (0, b"")
    other.stop()
    wait_until(lambda: admin.get("/ready")["nodes"] == 1, "the node to leave")


def test_route_must_state_its_scope_and_the_guide_names_those_of_one_node(cluster):
    with pytest.raises(TypeError, match="scope"):
        route("GET", "/new")
    guide = (ROOT / "docs/reference/cluster-rules.md").read_text()
    paths = Admin(cluster).get("openapi.json")["paths"]
    per_node = {
        path.removeprefix("/api/v1").split("/")[1]
        for path, operations in paths.items()
        if any("the node that answers" in each.get("description", "") for each in operations.values())
    }
    assert "capacity" in per_node
    assert [name for name in per_node if f"`/{name}`" not in guide and not name.startswith("bridge")] == []


def test_lists_cover_all_nodes(admin, other, capsys):
    names = ["a0", "a1", "a2", "b0", "b1", "b2"]
    for name in names:
        (other if name[0] == "b" else admin.node).connect(name).subscribe("t")
    for path in ("clients", "sessions", "subscriptions"):
        for limit in (1, 2, 3, 100):
            assert sorted(admin.column(path, "client_id", limit=limit)) == names
        assert admin.column(path, "node", search="b1") == ["b"]
        rows = [line.split() for line in admin.ctl(capsys, path).out.splitlines()[1:]]
        assert [(row[0], row[-1]) for row in rows] == [(name, name[0]) for name in names]
    assert admin.request("GET", "clients?cursor=nonsense")[0] == 400


def test_ctl_deletes_retained_messages_on_every_node(admin, other, capsys):
    publisher = other.connect("publisher")
    for topic in ("old/1", "old/2", "new"):
        publisher.publish(topic, b"x", 1, retain=True)
    assert "retained messages: 2" in admin.ctl(capsys, "retained", "old/#", "--delete").out
    output = admin.ctl(capsys, "retained", "old/#", "--delete", "--yes").out
    assert output == "deleted old/1, old/2\nretained messages: 2\n"
    assert admin.column("retained", "topic") == ["new"]
    publisher.publish("old/3", b"x", 1, retain=True)
    publisher.subscribe("old/#")
    publisher.expect("PUBLISH", topic_name="old/3")


def test_actions_find_the_node_of_a_client(admin, other):
    client = other.connect("far/1", **KEPT)
    client.subscribe("t", qos=1)
    assert admin.get("clients/far%2F1")["node"] == "b"
    assert admin.get("explain", client="far/1", topic="t")["verdict"] == "yes"
    assert admin.request("DELETE", "clients/far%2F1")[0] == 204
    client.expect("DISCONNECT", reason_code=0x98)
    assert admin.request("DELETE", "clients/far%2F1")[0] == 404
    assert admin.get("sessions/far%2F1")["connected"] is False
    assert admin.request("DELETE", "sessions/far%2F1")[0] == 204
    assert admin.request("GET", "sessions/far%2F1")[0] == 404
    assert admin.get("explain", client="far/1", topic="t")["findings"][0]["code"] == "no_session"
    other.stop()
    admin.node.connect("far/1", **KEPT)
    assert admin.column("subscriptions", "filter") == []


def test_retained_messages_and_queues_are_shared(admin, other):
    client = other.connect("worker")
    client.publish("t", b"kept", 1, retain=True)
    assert admin.get("retained/t")["payload"] == "kept"
    assert admin.request("DELETE", "retained/t")[0] == 204
    client.subscribe("t")
    client.subscribe("$queue/jobs", qos=1)
    assert admin.request("POST", "publish", {"topic": "$queue/jobs", "payload": "job", "qos": 1})[0] == 200
    client.expect("PUBLISH", payload=b"job")  # and no retained message
    assert admin.request("POST", "publish", {"topic": "t", "payload": "live"}) == (200, {"matched": True})
    client.expect("PUBLISH", payload=b"live")
    queue = admin.get("queues/jobs")
    assert (queue["messages"], queue["consumers"], queue["lag"]) == (1, 1, 1)
    assert [each["node"] for each in admin.column("active-clients-subs", "session")] == ["b"]
    assert admin.request("DELETE", "queue-clients/worker")[0] == 409
    other.run(other.broker.queues.register("idle"))
    other.run(other.broker.publish("$queue/old", b"x", qos=1))
    for path in ("queue-clients/idle", "queues/old"):
        assert [admin.request("DELETE", path)[0] for _ in range(2)] == [204, 404]
    assert not other.run(other.broker.queues.delete("old"))
    assert not other.run(other.broker.queues.unregister("idle"))


def test_reload_runs_on_every_node(cluster, tmp_path, capsys):
    rules = tmp_path / "acl"
    rules.write_text("topic readwrite t\n")
    cluster.node({"acl.file": rules}, name="b").connect("far").subscribe("t")
    admin = Admin(cluster)
    rules.write_text("topic readwrite other\n")
    assert admin.get("explain", client="far", topic="t")["verdict"] == "yes"
    assert admin.ctl(capsys, "reload").out.startswith("reloaded a\nreloaded b\n")
    assert admin.get("explain", client="far", topic="t")["verdict"] == "no"
    rules.write_text("nonsense\n")
    status, body = admin.request("POST", "reload")
    assert status == 422 and re.fullmatch(r"node 'b': .*acl.* \(done on 'a'\)", body["error"])


@pytest.mark.full
def test_answers_name_a_node_that_is_missing(cluster, capsys):
    killed = cluster.daemon(name="b")
    admin = Admin(cluster)
    killed.connect("far", **KEPT)
    admin.node.connect("near")
    killed.kill()
    printed = admin.ctl(capsys, "clients", "--json", status=1)
    assert [each["client_id"] for each in json.loads(printed.out)] == ["near"]
    assert "node 'b' does not answer" in printed.err
    for method, path in (("DELETE", "sessions/far"), ("POST", "reload")):
        status, body = admin.request(method, path)
        assert status == 503 and "node 'b' does not answer" in body["error"]


@pytest.mark.full
def test_deleted_session_stays_deleted_when_its_node_dies(cluster):
    owner = cluster.daemon(name="b", checkpoint_interval=5)
    admin = Admin(cluster)
    owner.connect("far", **KEPT).subscribe("t", qos=1)
    assert admin.request("DELETE", "sessions/far")[0] == 204
    owner.kill()
    admin.node.connect("far", session_present=False, **KEPT)


@pytest.mark.full
def test_node_without_nats_is_not_ready_and_refuses_changes(cluster):
    link = cluster.proxy()
    admin = Admin(cluster, servers=link.url, lease=4)
    link.cut()
    assert admin.request("POST", "publish", {"topic": "t", "qos": 1})[0] == 503
    for method, path in (
        ("GET", "/ready"),
        ("GET", "retained"),
        ("GET", "clients"),
        ("DELETE", "sessions/x"),
    ):
        status, body = admin.request(method, path)
        assert status == 503 and "NATS" in body["error"]
    assert admin.get("/health")
    assert {node["state"] for node in admin.get("nodes")["items"]} == {"unknown"}
    assert admin.metrics()['cluster_state{state="ready"}'] == 0
    link.heal()
    wait_until(lambda: admin.request("GET", "/ready")[0] == 200, "the node to join again")
    assert admin.metrics()["cluster_fences_total"] == 1


def test_dead_letter_is_a_problem_until_it_is_deleted(admin):
    def is_listed():
        return any("it is kept in" in each["text"] for each in admin.get("status")["problems"])

    node = admin.node
    node.run(node.broker.queues.publish("test", "mail", b"x"))
    Site.reject_all(node, "mail", "mailers", 1)
    wait_until(lambda: admin.get("dead-letters/mail")["total"] == 1, "the dead letter")
    wait_until(is_listed, "the problem")
    assert admin.request("DELETE", "dead-letters/mail") == (200, {"deleted": 1})
    wait_until(lambda: not is_listed(), "the end of the problem")


def test_one_dead_letter_is_deleted_for_all_nodes(admin, other):
    for _ in range(4):
        other.run(other.broker.queues.publish("test", "mail", b"x"))
    Site.reject_all(other, "mail", "mailers", 4)

    def indexes():
        return sorted(letter.index for letter in other.run(other.broker.queues.dead_letters("mail")))

    wait_until(lambda: admin.get("dead-letters/mail")["total"] == 4, "the dead letters")
    position = other.run(other.broker.queues.dead_letters("mail"))[2].position
    envelope = {"method": "DELETE", "target": f"dead-letters/mail?position={position}"}
    assert admin.request("POST", "requests", envelope) == (200, {"deleted": 1})
    wait_until(lambda: indexes() == [1, 2, 4], "the other node")
    end = admin.get("dead-letters/mail")["end"]
    assert admin.request("DELETE", f"dead-letters/mail?before={end}") == (200, {"deleted": 3})
    wait_until(lambda: not indexes(), "the other node")
    assert not [each for each in admin.get("status")["problems"] if "deleted" in each["text"]]
    assert "deleted" not in problems(other.broker)


def test_problem_of_another_node_is_listed_with_its_name(cluster):
    admin = Admin(cluster)
    other = cluster.node(name="b")
    other.run(other.broker.ban(client_id="intruder"))
    refused = other.client()
    refused.send(wire.connect("intruder"))
    refused.expect("CONNACK", reason_code=0x8A)
    [problem] = wait_until(lambda: admin.get("status")["problems"], "the problem")
    assert problem["text"].startswith("on node 'b', clients were refused in the last minute")
    assert problem["names"] == [
        {"kind": "node", "name": "b", "label": "node 'b'"},
        {"kind": "client", "name": "intruder", "label": "'intruder'"},
    ]
    assert admin.get("/ready") == {"status": "ready", "nodes": 2}
    other.stop()
    wait_until(lambda: admin.get("status")["problems"] == [], "the end of the problem")


def test_handler_shows_its_workers_on_all_nodes(admin, other):
    @admin.node.broker.on("plant/+", name="save")
    async def works(message):
        pass

    @other.broker.on("plant/+", name="save")
    async def fails(message):
        raise ConnectionError("no route to the database")

    def workers():
        return [
            (each["node"], each["state"])
            for item in admin.get("handlers")["items"]
            for each in item["workers"]
        ]

    wait_until(lambda: workers() == [("a", "active"), ("b", "active")], workers)
    publisher = other.connect()
    for number in range(30):
        publisher.publish(f"plant/{number}", b"x", 1)
    wait_until(lambda: workers() == [("a", "active"), ("b", "failing")], workers)
    [handler] = admin.get("handlers")["items"]
    assert (handler["state"], handler["last_error"]["node"]) == ("failing", "b")
    assert handler["failures"] > 0


def test_request_for_one_node_reaches_a_node_without_http(admin, other):
    other.connect("far", **KEPT)

    def ask(target, node, method="GET"):
        return admin.request("POST", "requests", {"method": method, "target": target, "node": node})

    status, answer = ask("status", "b")
    assert (status, answer["node"], answer["values"]["clients/connected"]) == (200, "b", 1)
    assert ask("installation", "b")[1]["settings"] is None
    assert [ask("status", "c")[0], ask("clients", "b")[0], ask("flush", "b", "POST")[0]] == [404, 400, 400]


def test_problem_of_the_whole_cluster_ends_on_all_nodes_at_once(admin, other):
    @other.broker.on("t", name="save")
    async def save(message):
        raise Reject("no")

    wait_until(lambda: admin.get("handlers")["items"])
    other.connect().publish("t", b"x", 1)
    wait_until(lambda: "1 dead letter" in problems(admin.node.broker))
    time.sleep(CHECK_SECONDS + 1)
    assert admin.request("DELETE", "dead-letters/save") == (200, {"deleted": 1})
    assert [each for each in admin.get("status")["problems"] if each["text"].startswith("on node")] == []
