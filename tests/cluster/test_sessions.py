"""Sessions that move between nodes, and that outlive the node that held them."""

import asyncio
import random
import time
from collections import deque

import pytest

from broker import HookBase
from broker.cluster.tick import Tick
from tests.cluster.harness import KEPT
from tests.cluster.sessions import (
    TAKEN_OVER,
    WAIT_SECONDS,
    doomed_node,
    expect_only,
    resume,
    stream_state,
    subscriber,
)
from tests.conformance import wire
from tests.support.waiting import wait_until


class Users(HookBase):
    """Trusts User Names. Only alice may publish, and the topics in *hidden* are not readable."""

    def __init__(self, hidden=()):
        self.hidden = hidden

    async def on_connect(self, client, packet):
        return True

    def may_publish(self, client, topic_name):
        return client.user_name == "alice" and not client.restored

    def user_may_receive(self, user_name, client_id, topic_name):
        return topic_name not in self.hidden


def test_takeover_moves_subscriptions_and_unfinished_deliveries(cluster):
    a, b = cluster.node(), cluster.node()
    first = a.connect("device", receive_maximum=1, **KEPT)
    first.subscribe("t", "gone", qos=1, no_local=True, subscription_identifier=7)
    first.unsubscribe("gone")
    publisher = b.connect("publisher")
    for payload in (b"acknowledged", b"in flight", b"queued"):
        publisher.publish("t", payload, 1, content_type="text", message_expiry_interval=600)
    first.ack(first.expect("PUBLISH"))
    sent = first.expect("PUBLISH")

    second = resume(b)

    first.expect_close(TAKEN_OVER)
    again = second.expect("PUBLISH", payload=b"in flight", dup=True, packet_id=sent.packet_id)
    assert again.properties["subscription_identifier"] == sent.properties["subscription_identifier"]
    second.expect("PUBLISH", payload=b"queued", content_type="text", message_expiry_interval=range(500, 601))
    second.publish("t", b"own", 1)
    publisher.publish("gone", b"unsubscribed", 1)
    expect_only(second, publisher)


@pytest.mark.parametrize("earlier", [KEPT, {}], ids=["kept", "not kept"])
def test_clean_start_ends_the_session_of_another_node(cluster, earlier):
    a, b = cluster.node(), cluster.node()
    first = a.connect("device", **earlier)
    first.subscribe("t", qos=1)
    b.connect("device", session_present=False, session_expiry_interval=60).subscribe("u", qos=1)
    first.expect_close(TAKEN_OVER)
    publisher = a.connect("publisher")
    publisher.publish("t", b"old filter", 1)
    expect_only(resume(a), publisher, topic_name="u")


def test_messages_since_the_last_checkpoint_are_replayed_beyond_the_queue_limit(cluster):
    a, cut = doomed_node(cluster)
    b = cluster.node({"limits.maximum_queued_messages": 2})
    publisher = b.connect("publisher")
    publisher.publish("t", b"before the subscription", 1)
    subscriber(a)
    cut()
    for payload in "12345":
        publisher.publish("t", payload, 1)
    expect_only(resume(b), publisher, *"12345")


def test_qos_2_flows_continue_after_the_node_is_lost(cluster):
    a, cut = doomed_node(cluster)
    b = cluster.node()
    receiver = subscriber(a, qos=2)
    sender = a.connect("sender", **KEPT)
    sender.publish("t", b"released", 2, packet_id=1)
    sender.publish("t", b"sent", 2, packet_id=2)
    released, sent = receiver.expect("PUBLISH"), receiver.expect("PUBLISH")
    receiver.send(wire.ack(0x50, released.packet_id))
    receiver.expect("PUBREL")
    sender.send(wire.publish("t", b"held", qos=2, packet_id=3))
    sender.expect("PUBREC")
    cut()

    receiver = resume(b)
    receiver.expect("PUBREL", packet_id=released.packet_id)
    receiver.expect("PUBLISH", payload=b"sent", dup=True, packet_id=sent.packet_id)
    sender = resume(b, "sender")
    sender.release(2, reason=0x92)
    sender.release(3)
    expect_only(receiver, sender, b"held")


@pytest.mark.parametrize(
    ("packet", "reply"),
    [
        (wire.subscribe(9, "u"), "SUBACK"),
        (wire.unsubscribe(9, "t"), "UNSUBACK"),
        (wire.publish("u", qos=2, packet_id=9), "PUBREC"),
        (wire.pubrel(5), "PUBCOMP"),
        (wire.ack(0x50, 1), "PUBREL"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_replies_wait_until_the_session_is_stored(cluster, packet, reply):
    proxy = cluster.proxy()
    client = subscriber(cluster.node(servers=proxy.url), qos=2)
    client.publish("t", b"x", 2)
    client.expect("PUBLISH", packet_id=1)
    client.send(wire.publish("u", qos=2, packet_id=5))
    client.expect("PUBREC")
    proxy.stall()
    client.send(packet)
    with pytest.raises(AssertionError, match="nothing came"):
        client.recv(timeout=0.3)
    proxy.heal()
    client.expect(reply)


def test_backlog_larger_than_the_log_and_max_payload_survives_and_is_deleted(cluster):
    cluster.settings["cluster.log_bytes"] = 4 << 20
    a = cluster.node(checkpoint_interval=0.1)
    subscriber(a).disconnect()
    payloads = [bytes([number]) * 200_000 for number in range(40)]
    publisher = a.connect("publisher")
    for payload in payloads[:30]:
        publisher.publish("t", payload, 1)
    a.stop()
    b, c = cluster.node(), cluster.node()
    publisher = b.connect("publisher")
    for payload in payloads[30:]:
        publisher.publish("t", payload, 1)
    assert stream_state(cluster, "MQ_LOG")["first_seq"] > 1

    expect_only(resume(c), publisher, *payloads)

    wait_until(lambda: stream_state(cluster, "MQ_STATE")["bytes"] < 20_000, "the pages to be deleted")


def test_subscriptions_larger_than_max_payload_move(cluster):
    a, b = cluster.node(), cluster.node()
    topic_names = [f"{number}" + "x" * 60_000 for number in range(20)]
    client = a.connect("device", **KEPT)
    for topic_name in topic_names:
        client.subscribe(topic_name, qos=1)
    client = resume(b)
    publisher = a.connect("publisher")
    for topic_name in topic_names:
        expect_only(client, publisher, topic_name=topic_name)


def test_idle_sessions_cost_no_writes(cluster):
    subscriber(node := cluster.node(checkpoint_interval=0.1))
    publisher = node.connect("publisher")
    before = stream_state(cluster, "MQ_STATE")["last_seq"]
    for _ in range(5):
        publisher.publish("other", b"x", 1)
        time.sleep(0.1)
    assert stream_state(cluster, "MQ_STATE")["last_seq"] == before


def test_permissions_apply_to_a_moved_session(cluster):
    a, b = cluster.node(hooks=[Users()]), cluster.node(hooks=[Users(hidden=["secret"])])
    first = subscriber(a, "#", user_name="bob")
    for clean_start in (False, True):
        b.connect("device", user_name="mallory", clean_start=clean_start, reason=0x87)
    first.ping()
    publisher = a.connect("publisher", user_name="alice")
    publisher.publish("secret", b"hidden", 1)
    publisher.publish("t", b"visible", 1)
    expect_only(resume(b, user_name="bob"), publisher, b"visible")


@pytest.mark.parametrize("is_lost", [False, True], ids=["live node", "lost node"])
@pytest.mark.parametrize(("delay", "wills"), [(0, [b"will"]), (600, [])], ids=["at once", "delayed"])
def test_will_when_the_client_returns_on_another_node(cluster, is_lost, delay, wills):
    a, cut = doomed_node(cluster, hooks=[Users()])
    b = cluster.node(hooks=[Users()])
    watcher = subscriber(b, client_id="watcher")
    will = wire.Will("t", b"will", 1, properties={"will_delay_interval": delay})
    a.connect("device", will=will, user_name="alice", **KEPT)
    if is_lost:
        cut()
    expect_only(watcher, resume(b, user_name="alice"), *wills)


def test_disconnect_is_saved_while_the_last_message_still_waits(cluster, monkeypatch):
    """A later save would hold up other clients, and let the next node publish the will."""
    a, b = cluster.node(), cluster.node()
    watcher = subscriber(b, client_id="watcher")
    device = a.connect("device", will=wire.Will("t", b"will", 1), **KEPT)
    with monkeypatch.context() as patch:
        is_held = True

        async def hold(tick):
            while is_held:
                await asyncio.sleep(0.01)

        patch.setattr(Tick, "wait", hold)
        try:
            device.send(wire.publish("t", b"last", qos=1, packet_id=1), wire.disconnect())
            wait_until(lambda: "device" not in a.broker.clients)
            bystander = a.connect("bystander")
            resume(b)
        finally:
            is_held = False
    expect_only(watcher, bystander, b"last")


def test_deadlines_continue_after_all_nodes_have_stopped(cluster):
    a = cluster.node()
    subscriber(a, client_id="watcher")
    will = wire.Will("t", b"will", 1, properties={"will_delay_interval": 600})
    subscriber(a, "u", will=will, session_expiry_interval=1)
    a.stop()
    b = cluster.node()
    expect_only(resume(b, "watcher"), b.connect("publisher"), b"will")
    b.connect("device", session_present=False, **KEPT)


def test_deleted_session_is_gone_on_every_node(cluster):
    a, cut = doomed_node(cluster)
    subscriber(a)
    assert a.run(a.broker.delete_session("device"))
    cut()
    cluster.node().connect("device", session_present=False, **KEPT)


def test_fenced_node_closes_its_clients_and_adopts_its_own_sessions(cluster):
    proxy = cluster.proxy()
    node = cluster.node({"http.listen": "127.0.0.1:0"}, servers=proxy.url, lease=3)
    client = subscriber(node)
    node.connect("other", will=wire.Will("t", b"will", 1))
    proxy.cut()
    node.connect("waiting", reason=0x88)
    client.expect_close(0x89, timeout=WAIT_SECONDS)
    node.connect("late", version=4, reason=3)
    proxy.heal()
    wait_until(lambda: node.get("/ready")[0] == 200, "the node to join again")
    expect_only(resume(node), node.connect("publisher"), b"will")


@pytest.mark.parametrize("qos", [1, 2])
def test_partly_read_backlog_moves_without_loss_or_repeats(cluster, qos):
    rng = random.Random(qos)
    nodes = [cluster.node(checkpoint_interval=0.1) for _ in range(2)]
    subscriber(nodes[0], qos=qos)
    publisher = nodes[0].connect("publisher")
    pending = deque()
    for move in range(40):
        for _ in range(rng.randrange(8)):
            pending.append(rng.randbytes(rng.choice([8, 3000, 20_000])))
            publisher.publish("t", pending[-1], qos)
        client = resume(nodes[move % 2], receive_maximum=1)
        for _ in range(min(len(pending), rng.randrange(7))):
            client.ack(client.expect("PUBLISH", payload=pending.popleft()))
        client.fence()
    expect_only(resume(nodes[0]), publisher, *pending)
