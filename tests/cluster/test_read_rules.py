"""Read rules judge the routed topic on whichever node a session continues."""

import pytest

from tests.cluster.backlogs import SMALL, spilled_pages
from tests.cluster.commands import run, single_broker
from tests.cluster.sessions import expect_only, resume, subscriber
from tests.hook.prefixes import ByHook, ByLogin
from tests.support.waiting import wait_until

BEFORE = ("acme/t", "acme/revoked", "acme/kept")
AFTER = ("acme/t", "revoked")


def fill(node, rounds=1, size=1):
    """Leave a backlog on three topics, and return the payloads of `t`."""
    subscriber(node, "#").disconnect()
    publisher = node.connect("publisher")
    for topic_name in ("t", "revoked", "kept") * rounds:
        publisher.publish(topic_name, topic_name.encode().ljust(size), 1)
    return [b"t".ljust(size)] * rounds


@pytest.mark.parametrize("rules", [ByLogin, ByHook])
@pytest.mark.parametrize("spills", [False, True])
def test_moved_session_loses_only_revoked_topics(cluster, rules, spills):
    first = cluster.node(SMALL, hooks=[rules(*BEFORE)])
    payloads = fill(first, 12, 130_000 if spills else 1)
    if spills:
        wait_until(lambda: spilled_pages(cluster), "pages")
    second = cluster.node(SMALL, hooks=[rules(*AFTER)])
    expect_only(resume(second), second.connect("other"), *payloads)


def test_imported_session_loses_only_revoked_topics(cluster, tmp_path):
    broker = single_broker(cluster, tmp_path / "broker.db", hooks=[ByHook(*BEFORE)])
    payloads = fill(broker, 12, 130_000)
    broker.stop()
    run(cluster, "import", tmp_path / "broker.db")
    node = cluster.node(hooks=[ByHook(*AFTER)])
    expect_only(resume(node), node.connect("other"), *payloads)


def test_backlog_without_routed_topics_is_kept(cluster):
    first = cluster.node()  # writes the records of release 0.6.0
    fill(first)
    first.stop()
    second = cluster.node(hooks=[ByHook(*BEFORE)])
    expect_only(resume(second), second.connect("other"), b"t", b"revoked", b"kept")


def test_other_nodes_forget_the_answers_about_a_member_that_logs_in(cluster):
    rules = [ByHook(), ByHook("acme/t")]
    first, second = (cluster.node(hooks=[each]) for each in rules)
    subscriber(second, "$share/crew/t")
    publisher = first.connect("publisher")
    publisher.publish("t", b"refused", 1)
    rules[0].readable = ["acme/t"]
    device = resume(second)
    device.subscribe("$share/crew/other")  # its SUBACK waits for the other node
    expect_only(device, publisher)
