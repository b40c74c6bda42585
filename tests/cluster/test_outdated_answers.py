"""An answer from a server that is behind must not pass for the present state of a stream."""

import json

import pytest

from tests.cluster import server_faults
from tests.cluster.sessions import expect_only, resume, subscriber
from tests.support.nats import VERSIONS, find_server

LOG_INFO = "$JS.API.STREAM.INFO.MQ_LOG"
EMPTY = {"state": {"first_seq": 0, "last_seq": 0, "bytes": 0}}


def followers(names, silent_seconds):
    return [{"name": name, "current": True, "active": silent_seconds * 1e9} for name in names]


def answer_instead(monkeypatch, node, subject, answer):
    """Answer the node's requests on *subject* with the result of a function, unless that is None."""
    nats = node.broker._core.cluster.nats
    request = nats.request

    async def outdated_request(target, *args, **options):
        if target == subject and (result := answer()) is not None:
            return json.dumps(result).encode()
        return await request(target, *args, **options)

    monkeypatch.setattr(nats, "request", outdated_request)


def hide_the_log(monkeypatch, node):
    """Tell the node that the log ends where it is, until its own write shows otherwise."""
    sequencer = node.broker._core.cluster.log
    monkeypatch.setattr(sequencer, "offer", lambda stored: None)
    answer_instead(monkeypatch, node, LOG_INFO, lambda: None if sequencer.follower.newest else EMPTY)


@pytest.mark.parametrize("topic_filter", ["t", "$share/g/t", None])
def test_session_on_a_node_behind_the_log_gets_no_message_again(cluster, monkeypatch, topic_filter):
    former, behind = cluster.node(), cluster.node()
    hide_the_log(monkeypatch, behind)
    client = subscriber(former, topic_filter or "t", qos=2)
    publisher = former.connect("publisher")
    for payload in "abc":
        publisher.publish("t", payload, 2)
        client.ack(client.expect("PUBLISH"))
    if topic_filter is None:
        client.unsubscribe("t")
    client.disconnect()

    client = resume(behind)
    client.subscribe(topic_filter or "t", qos=2)
    monkeypatch.undo()
    expect_only(client, publisher)


@pytest.mark.parametrize(
    "group",
    [
        pytest.param({"replicas": followers("abc", 0.1)}, id="server without a leader"),
        pytest.param({"leader": "a", "replicas": followers("ab", 0.1)}, id="follower"),
        pytest.param({"leader": "a", "replicas": followers("bc", 5)}, id="leader that is cut off"),
        pytest.param({"leader": "a", "replicas": followers("b", 0.1) + followers("cde", 5)}, id="minority"),
    ],
)
def test_subscription_waits_for_an_answer_from_the_leader(cluster, monkeypatch, group):
    source, behind = cluster.node(), cluster.node()
    member = behind.broker._core.cluster
    client = behind.connect()
    monkeypatch.setattr(member.log, "offer", lambda stored: None)
    outdated = EMPTY | {"cluster": group}
    answer_instead(monkeypatch, behind, LOG_INFO, lambda: outdated if member.nats.retries < 2 else None)
    source.connect("publisher").publish("t", b"acknowledged", 1, retain=True)
    client.subscribe("t")
    client.expect_messages(b"acknowledged", retain=True)


def test_replay_from_a_leader_that_lags_loses_no_message(cluster, monkeypatch):
    monkeypatch.setattr("broker.cluster.sessions.claims.ANSWER_SECONDS", 0.1)
    proxy = cluster.proxy()
    former = cluster.node(servers=proxy.url, checkpoint_interval=60)
    subscriber(former)
    former.connect("first").publish("t", b"only in the log", 1)
    heir = cluster.node()
    proxy.stall()
    cluster.cleanup.callback(proxy.heal)
    answers = iter([{"error": {"err_code": 10037}}])
    answer_instead(monkeypatch, heir, "$JS.API.STREAM.MSG.GET.MQ_LOG", lambda: next(answers, None))
    expect_only(resume(heir), heir.connect("second"), b"only in the log")


def test_session_continues_with_an_error_if_the_log_has_lost_its_end(cluster, caplog):
    node = cluster.node()
    subscriber(node).disconnect()
    publisher = node.connect("publisher")
    for payload in "abc":
        publisher.publish("t", payload, 1)
    node.stop()
    assert cluster.server.api("STREAM.DELETE.MQ_LOG")["success"]
    node = cluster.node()
    expect_only(resume(node), node.connect("publisher"), b"a", b"b", b"c")
    assert "NATS has lost the end of stream MQ_LOG" in caplog.text


@pytest.mark.full
@pytest.mark.long
@pytest.mark.timeout(1200)
def test_stalled_links_lose_and_repeat_nothing(tmp_path):
    server_faults.run(tmp_path, find_server(*VERSIONS["newest"]), "links", range(20))
