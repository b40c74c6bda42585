"""A session of which NATS has lost a part keeps the rest, and is listed as a problem."""

import pytest

from tests.cluster.backlogs import payload_of, publish
from tests.cluster.harness import KEPT
from tests.cluster.sessions import resume, subscriber
from tests.cluster.support import problems
from tests.support.waiting import wait_until

HTTP = {"http.listen": "127.0.0.1:0"}


def purge(cluster, pattern, *indexes):
    """Delete some of the subjects that match `mq.s.<pattern>`."""
    info = cluster.server.api("STREAM.INFO.MQ_STATE", subjects_filter=f"mq.s.{pattern}")
    subjects = sorted(info["state"]["subjects"], key=lambda subject: int(subject.rpartition(".")[2]))
    for index in indexes:
        assert cluster.server.api("STREAM.PURGE.MQ_STATE", filter=subjects[index])["purged"] == 1


def receive_all(node, size):
    """Resume the session, and return the numbers that come before a new message."""
    client = resume(node)
    client.auto_ack = True
    node.connect("marker").publish("t", b"end", 1)
    numbers = []
    while (payload := client.expect("PUBLISH").payload) != b"end":
        numbers.append(int(payload.split(b" ")[0]))
        assert payload == payload_of(numbers[-1], [size])
    return numbers


@pytest.mark.parametrize(
    ("qos", "size", "missing", "kept"),
    [
        (1, 100_000, [0], [2, 3, 4, 5]),  # two messages in each page
        (2, 100_000, [1], [0, 1, 4, 5]),
        (2, 100_000, [2], [0, 1, 2, 3]),
        (1, 100_000, [0, 1, 2], []),
        (2, 300_000, [1], [1, 2, 3, 4, 5]),  # two pages for each message, after one with the subscription
        (1, 300_000, [8], [0, 1, 2, 4, 5]),
    ],
)
def test_missing_page_costs_only_its_own_messages(cluster, qos, size, missing, kept):
    node = cluster.node(checkpoint_interval=60)
    subscriber(node, qos=qos).disconnect()
    publish(node, range(6), [size], qos)
    node.stop()
    purge(cluster, "page.>", *missing)

    node = cluster.node(HTTP)
    assert receive_all(node, size) == kept
    assert f"(subscriptions kept: 1, messages kept: {len(kept)})" in problems(node)


def test_message_whose_completion_is_missing_does_not_come_again(cluster):
    node = cluster.node(checkpoint_interval=60)
    client = subscriber(node, qos=2, receive_maximum=1)
    publish(node, range(4), [9000], qos=2)
    client.subscribe("saves the session")
    client.ack(client.expect("PUBLISH"))
    client.expect("PUBLISH")
    client.disconnect()
    publish(node, [4], [9000], qos=2)
    node.stop()
    purge(cluster, "page.>", -1)
    assert receive_all(cluster.node(), 9000) == [2, 3]  # the page might also have completed message 1


def test_missing_payload_costs_one_message(cluster):
    node = cluster.node()
    for client_id in ("device", "other"):
        subscriber(node, client_id=client_id).disconnect()
    publish(node, range(3), [20_000])
    node.stop()
    purge(cluster, "payload.>", 0)
    node = cluster.node(HTTP)
    assert len(receive_all(node, 20_000)) == 2
    wait_until(lambda: "damaged sessions were found in the last day (2)" in problems(node))


def test_record_is_repaired_and_the_problem_outlasts_a_restart(cluster, monkeypatch, caplog):
    node = cluster.node(checkpoint_interval=60)
    subscriber(node).disconnect()
    publish(node, range(4), [100_000])
    node.stop()
    purge(cluster, "page.>", 0)
    node = cluster.node()
    resume(node).drop()
    node.stop()

    monkeypatch.setattr("broker.cluster.sessions.damage.EXPIRY_INTERVAL_SECONDS", 0.05)
    node = cluster.node(HTTP)
    assert receive_all(node, 100_000) == [2, 3]
    assert caplog.text.count("has lost part of its record") == 1
    assert "session 'device' has lost part" in problems(node)
    monkeypatch.setattr("broker.cluster.sessions.damage.LISTED_SECONDS", 0)
    wait_until(lambda: "device" not in problems(node), "the problem to expire")


def test_client_is_told_if_nothing_is_left_of_its_session(cluster):
    node = cluster.node()
    subscriber(node, "t" * 9000).disconnect()
    node.stop()
    purge(cluster, "page.>", 0)
    node = cluster.node(HTTP)
    node.connect("device", session_present=False, **KEPT)
    assert "session 'device' was discarded" in problems(node)
