"""Read rules judge the routed topic on whichever node a session continues."""

import pytest

from tests.cluster.backlogs import SMALL, spilled_pages
from tests.cluster.commands import run, single_broker
from tests.cluster.sessions import expect_only, resume, subscriber
from tests.hook.prefixes import ByHook, ByLogin
from tests.support.releases import unpack_release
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


RELEASED_HOOK = """
from broker import HookBase

class HidePrefix(HookBase):
    def on_publish_deliver(self, client_id, message):
        return message.with_(topic_name=message.topic_name.removeprefix("acme/"))
"""


@pytest.fixture
def serve_0_6_0(cluster, tmp_path):
    root = unpack_release("046ac704", tmp_path / "release", ("broker", "_pybroker"))
    (root / "hiding.py").write_text(RELEASED_HOOK)
    flags = ("--listen=tcp://127.0.0.1:0", "--hook=hiding:HidePrefix")
    return lambda sets: cluster.serve(*flags, *(f"--set={each}" for each in sets), root=root).wait_ready()


def test_backlog_passes_through_a_node_of_release_0_6_0(cluster, serve_0_6_0):
    first = cluster.node(hooks=[ByHook(*BEFORE)])
    fill(first)
    first.stop()
    old = serve_0_6_0(cluster._sets({}, {}))
    device = resume(old)
    old.connect("other").publish("acme/t", b"stored without its routed topic", 1)
    assert [device.expect("PUBLISH").topic_name for _ in range(4)] == ["t", "revoked", "acme/kept", "t"]
    old.stop()
    last = cluster.node(hooks=[ByHook(*AFTER)])
    expect_only(resume(last), last.connect("other"), b"t", b"stored without its routed topic")


@pytest.mark.parametrize("is_imported", [False, True])
def test_store_of_release_0_6_0_keeps_its_backlog(cluster, serve_0_6_0, tmp_path, is_imported):
    store = tmp_path / "broker.db"
    old = serve_0_6_0([f"store.path={store}"])
    subscriber(old, "acme/#").disconnect()
    old.connect("publisher").publish("acme/t", b"command", 1)
    old.stop()
    if is_imported:
        run(cluster, "import", store)
        new = cluster.node(hooks=[ByLogin(*AFTER)])
    else:
        new = single_broker(cluster, store, hooks=[ByLogin(*AFTER)])
    expect_only(resume(new), new.connect("other"), b"command")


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
