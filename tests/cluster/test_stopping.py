"""A node that stops leaves its work to the others, and is listed once when it returns."""

import json

import pytest

from tests.cluster.admin import Admin
from tests.support.waiting import wait_until


def member(node, client_id, topic_filter):
    client = node.connect(client_id)
    client.auto_ack = False
    client.subscribe(topic_filter, qos=1)
    return client


@pytest.mark.parametrize(
    ("topic_filter", "topic_name"),
    [("$share/g/$queue/q", "$queue/q"), ("$share/handlers/$queue/@on/save/t", "t"), ("$share/g/t", "t")],
    ids=["jobs", "lanes", "shared"],
)
def test_work_of_a_stopping_node_goes_only_to_other_nodes(cluster, topic_filter, topic_name):
    stopping, staying = cluster.node(), cluster.node()
    holder = member(stopping, "holder", topic_filter)
    staying.connect("sender").publish(topic_name, "work", 1)
    holder.expect("PUBLISH", payload=b"work")
    neighbours = [member(stopping, f"near{number}", topic_filter) for number in range(40)]
    heir = member(staying, "far", topic_filter)
    stopping.stop()
    for each in neighbours:
        each.expect("DISCONNECT", reason_code=0x8B)
    heir.expect("PUBLISH", payload=b"work")
    heir.expect_nothing()


def test_node_that_returns_within_its_lease_is_listed_once(cluster, capsys):
    cluster.settings["cluster.lease"] = 60
    admin = Admin(cluster)

    def listed():
        nodes = json.loads(admin.ctl(capsys, "--json", "nodes").out)
        assert {node["state"] for node in nodes} == {"live"}
        return [(node["name"], node["id"]) for node in nodes]

    killed = cluster.daemon(name="b")
    wait_until(lambda: len(listed()) == 2, "the second node")
    before = listed()
    killed.kill()
    cluster.node(name="b")
    wait_until(lambda: listed() != before, "the new node")
    assert [name for name, _ in listed()] == ["a", "b"]
    assert admin.metrics()["cluster_nodes"] == 2

    cluster.node(name="b")  # by mistake; both are running
    wait_until(lambda: [name for name, _ in listed()] == ["a", "b", "b"], "both running nodes")
