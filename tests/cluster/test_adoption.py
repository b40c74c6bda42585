"""A node adopts offline sessions only while it has room, and reports the others."""

import pytest

from tests.cluster.admin import Admin
from tests.cluster.harness import KEPT
from tests.support.waiting import wait_until

SMALL = {"capacity.maximum_bytes": "16MiB"}


@pytest.mark.full
def test_sessions_with_many_subscriptions_leave_room_for_clients(cluster, monkeypatch, capsys):
    monkeypatch.setattr("broker.cluster.sessions.adoption.MAX_WAIT_SECONDS", 1)
    admin = Admin(cluster, SMALL)
    doomed = cluster.node(SMALL, name="b")
    for number in range(160):
        client = (admin.node, doomed)[number % 2].connect(f"c{number}", **KEPT)
        client.subscribe(*(f"site/{number}/+/{each}/#" for each in range(50)))
        client.disconnect()

    def count_waiting():
        return admin.metrics()["cluster_waiting_sessions"]

    def count_sessions():
        return len(admin.node.run(admin.node.broker.list_sessions()))

    doomed.stop()
    wait_until(lambda: 0 < count_waiting() == 160 - count_sessions() < 70, "the late adoption")
    assert "wait for a node with room" in admin.node.get("/ready")[1]
    assert "wait for a node with room" in admin.ctl(capsys, "status").out
    admin.node.connect("new", **KEPT)
    cluster.node(name="c")
    wait_until(lambda: count_waiting() == 0, "the new node to take the rest")
