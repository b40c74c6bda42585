"""A full NATS account refuses new data, and still serves connected clients, readers and deletions."""

import os

import pytest

from tests.cluster.harness import KEPT
from tests.cluster.test_operations import gauge
from tests.cluster.test_sessions import WAIT_SECONDS, resume, subscriber
from tests.support.nats import find_server, wait_for

QUOTA_EXCEEDED = 0x97
ANY = (0, QUOTA_EXCEEDED)
ACCOUNT = "accounts {{MQ {{jetstream {{max_file: {}MB}}, users: [{{user: node}}]}}}}\nno_auth_user: node"


def read_backlog(node, sent):
    device = resume(node)
    for payload in sent.values():
        device.ack(device.expect("PUBLISH", payload=payload, timeout=WAIT_SECONDS))
    device.disconnect()


def delete_retained(node, sent):
    client = node.connect("cleaner")
    for topic_name in sent:
        client.publish(topic_name[0], b"", 1, retain=True, reason=0)


# The topic of each message, whether it is retained, and how to free the room again.
FILLINGS = {
    "backlog that is read": ("t", False, read_backlog),
    "backlog that is deleted": ("t", False, lambda node, sent: node.connect("device").disconnect()),
    "retained messages": ("r/{}", True, delete_retained),
    "queue": ("$queue/jobs", False, lambda node, sent: node.run(node.broker.queues.delete("jobs"))),
}


@pytest.mark.full
@pytest.mark.parametrize(("name", "servers"), [*((each, 1) for each in FILLINGS), (next(iter(FILLINGS)), 3)])
def test_full_store_refuses_new_data_and_recovers(make_cluster, name, servers, caplog):
    topic_name, retain, free = FILLINGS[name]
    program = find_server((2, 10))  # 2.9 keeps counting purged records against the account
    cluster = make_cluster(servers, program=program, nats_config=ACCOUNT.format(16 * servers))
    cluster.settings["cluster.log_bytes"] = "4MiB"
    first, second = cluster.node(), cluster.node()
    subscriber(first).disconnect()
    bystander = second.connect("bystander")
    bystander.subscribe("live")
    publisher = first.connect("publisher")
    sent = {}

    def is_refused():
        key = (topic_name.format(len(sent)), len(sent))
        payload = os.urandom(100_000)
        if publisher.publish(key[0], payload, 1, retain=retain, reason=ANY).reason_code:
            return True
        sent[key] = payload
        return False

    wait_for(lambda: is_refused() and len(sent) > 95 and gauge(first, "store_full"), "a full store")
    assert "nearly full, so new data is refused" in caplog.text
    first.connect("newcomer").publish("live", b"QoS 0")
    bystander.expect("PUBLISH", payload=b"QoS 0")

    free(second, sent)
    wait_for(lambda: not (gauge(first, "store_full") or gauge(second, "store_full")), "room")
    second.connect("another", **KEPT).publish("after", bytes(100_000), 1, reason=0)
    assert not gauge(first, "fences") and not gauge(second, "fences")
    assert "JetStream" not in caplog.text


def test_account_without_room_refuses_only_new_persistent_sessions(make_cluster):
    cluster = make_cluster(nats_config=ACCOUNT.format(2))
    node = cluster.node(log_bytes="1MiB")
    subscriber(node).disconnect()
    state = node.broker._core.cluster.streams.state
    node.run(state.append("mq.s.other.data.0", bytes(950_000)))
    wait_for(lambda: gauge(node, "store_full"))
    node.client().connect("new", reason=QUOTA_EXCEEDED, **KEPT)
    node.connect("new", session_present=False, clean_start=False)
    resume(node)
