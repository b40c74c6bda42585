"""A conditional write that is slow, or that meets a leader which lags, has not lost a race."""

import asyncio

import pytest

from broker.cluster.errors import WriteConflict
from broker.cluster.sessions.format import RECORD_KIND
from broker.cluster.streams import name_hash
from tests.cluster.sessions import TAKEN_OVER, WAIT_SECONDS, expect_only, resume, subscriber
from tests.conformance import wire
from tests.queues.helpers import pairs
from tests.support.waiting import wait_until

IN_PROGRESS = {"error": {"err_code": 10164}, "was_repeated": True}
WRONG_SEQUENCE = {"error": {"err_code": 10071}, "was_repeated": False}
NO_MESSAGE = {"error": {"err_code": 10037}, "was_repeated": False}
KEPT_WARNING = "still names this node"

each_kind_of_stream = pytest.mark.parametrize("name", ["state", "logs"], ids=["replacing", "appending"])


def open_stream(cluster, name):
    """Return a node, one of its streams, a subject with one record, and the sequence of that."""
    node = cluster.node()
    stream = getattr(node.broker._core.cluster.streams, name)
    subject = stream.subject("test.name")
    return node, stream, subject, node.run(stream.append(subject, b"first", 0))


def is_read_of(subject, request):
    return f'_by_subj": "{subject}"'.encode() in request


def lag_behind(monkeypatch, stream, subject):
    """Act as a new leader that lacks the subject's records, until their reader has twice seen its bounds."""
    call = stream.nats.call
    readers = set()
    questions = 0

    async def lagging_call(target, data, *args, **options):
        nonlocal questions
        if questions < 2:
            if target == subject:
                return WRONG_SEQUENCE
            if is_read_of(subject, data):
                readers.add(asyncio.current_task())
                return NO_MESSAGE
            if target == f"$JS.API.STREAM.INFO.{stream.name}" and asyncio.current_task() in readers:
                questions += 1
                return {"state": {"first_seq": 0, "last_seq": 0, "bytes": 0}}
        return await call(target, data, *args, **options)

    monkeypatch.setattr(stream.nats, "call", lagging_call)


@each_kind_of_stream
@pytest.mark.parametrize("reads", [0, 1, 2, 3])
def test_slow_write_succeeds_whenever_it_commits(cluster, monkeypatch, name, reads):
    node, stream, subject, first = open_stream(cluster, name)
    call = stream.nats.call
    replicating = []
    reads_left = reads

    async def slow_call(target, data, *args, **options):
        nonlocal reads_left
        if target == subject and reads_left >= 0:
            replicating.append((target, data, *args))
            return IN_PROGRESS
        if is_read_of(subject, data):
            if reads_left == 0:
                await call(*replicating[0])
            reads_left -= 1
        return await call(target, data, *args, **options)

    monkeypatch.setattr(stream.nats, "call", slow_call)
    sequence = node.run(stream.append(subject, b"second", first))

    assert node.run(stream.next(subject, first + 1)) == (subject, sequence, b"second")
    assert node.run(stream.last(subject)).sequence == sequence


@each_kind_of_stream
def test_write_succeeds_once_a_new_leader_has_caught_up(cluster, monkeypatch, name):
    node, stream, subject, first = open_stream(cluster, name)
    lag_behind(monkeypatch, stream, subject)
    sequence = node.run(stream.append(subject, b"second", first))
    assert node.run(stream.last(subject)) == (subject, sequence, b"second")


@each_kind_of_stream
def test_write_conflicts_with_another_record_and_with_a_purge(cluster, name):
    node, stream, subject, first = open_stream(cluster, name)
    second = node.run(stream.append(subject, b"second", first))
    for expect in (0, first):
        with pytest.raises(WriteConflict):
            node.run(stream.append(subject, b"late", expect))
    node.run(stream.purge(subject))
    with pytest.raises(WriteConflict):
        node.run(stream.append(subject, b"late", second))


def report_false_conflict(monkeypatch, node, is_stored):
    """Let the next write of the session "device" raise WriteConflict. Return a list that then fills."""
    records = node.broker._core.cluster.records
    put = records.put
    reported = []

    async def put_with_conflict(kind, name, *args):
        if reported or (kind, name) != (RECORD_KIND, "device"):
            return await put(kind, name, *args)
        if is_stored:
            await put(kind, name, *args)
        reported.append(name)
        raise WriteConflict(name)

    monkeypatch.setattr(records, "put", put_with_conflict)
    return reported


def wait_for_checkpoint(node):
    """Wait until the node has published a checkpoint that covers all it has routed."""
    member = node.broker._core.cluster
    position = member.log.applied
    wait_until(lambda: node.run(member.members.read_checkpoint(member.id)) >= position, "a checkpoint")


@pytest.mark.parametrize("is_stored", [True, False])
def test_false_conflict_in_a_save_skips_no_message(cluster, monkeypatch, caplog, is_stored):
    owner, other = cluster.node(checkpoint_interval=0.05), cluster.node()
    subscriber(owner).disconnect()
    publisher = owner.connect("publisher")
    publisher.publish("t", b"before", 1)
    wait_for_checkpoint(owner)

    reported = report_false_conflict(monkeypatch, owner, is_stored)
    publisher.publish("t", b"during", 1)
    wait_until(lambda: reported, "the save")
    publisher.publish("t", b"after", 1)
    wait_for_checkpoint(owner)

    expect_only(resume(other), publisher, b"before", b"during", b"after")
    assert KEPT_WARNING in caplog.text


def test_false_conflict_in_a_save_closes_no_client(cluster, monkeypatch):
    node = cluster.node()
    client = subscriber(node)
    report_false_conflict(monkeypatch, node, is_stored=True)
    client.subscribe("other", qos=1)
    expect_only(client, node.connect("publisher"), topic_name="other")


def test_false_conflict_in_an_adoption_leaves_no_session_without_an_owner(cluster, monkeypatch, caplog):
    former, heir = cluster.node(), cluster.node()
    subscriber(former).disconnect()
    report_false_conflict(monkeypatch, heir, is_stored=True)
    former.stop()
    wait_until(lambda: heir.broker._core.sessions.get("device"), "the adoption", WAIT_SECONDS)
    assert KEPT_WARNING in caplog.text


def test_leader_that_lags_does_not_cost_a_returning_client_its_session(cluster, monkeypatch):
    node = cluster.node()
    client = subscriber(node)
    state = node.broker._core.cluster.streams.state
    lag_behind(monkeypatch, state, state.subject(f"{RECORD_KIND}.{name_hash('device')}"))
    session = node.broker._core.sessions.get("device")
    resume(node)
    client.expect_close(TAKEN_OVER)
    assert node.broker._core.sessions.get("device") is session


@pytest.mark.parametrize("hears_copies", [True, False])
def test_unanswered_block_is_not_appended_again_after_a_trim(cluster, monkeypatch, hears_copies):
    proxy = cluster.proxy()
    slow, other = cluster.node(servers=proxy.url), cluster.node()
    publisher = slow.connect("publisher")
    publisher.publish("$queue/q", "first", 1)
    nats = slow.broker._core.cluster.nats
    call = nats.call
    is_trimmed = asyncio.Event()

    async def call_twice(subject, *args, **options):
        if subject.startswith("mq.l.") and not is_trimmed.is_set():
            await call(subject, *args, **options)
            await is_trimmed.wait()
        return await call(subject, *args, **options)

    async def trim():
        await other.broker.queues.publish("program", "q", b"third")
        await other.broker.queues.trim("q", 3)
        is_trimmed.set()

    proxy.loss = 0 if hears_copies else 1
    monkeypatch.setattr(nats, "call", call_twice)
    publisher.send(wire.publish("$queue/q", b"second", qos=1))
    wait_until(lambda: cluster.server.api("STREAM.INFO.MQ_STREAMS")["state"]["last_seq"] == 2)
    other.run(trim())
    assert pairs(publisher.expect("PUBACK", timeout=WAIT_SECONDS))["offset"] == "2"
    assert pairs(publisher.publish("$queue/q", "fourth", 1))["offset"] == "4"


def test_leader_that_lags_does_not_cost_a_moving_session_its_backlog(cluster, monkeypatch):
    former, heir = cluster.node(), cluster.node()
    subscriber(former).disconnect()
    publisher = heir.connect("publisher")
    publisher.publish("t", bytes(20_000), 1)
    wait_for_checkpoint(former)
    state = heir.broker._core.cluster.streams.state
    [page] = wait_until(lambda: heir.run(state.list_subjects(state.subject("page.>"))))
    last = state.last
    missed = []

    async def last_lagging(subject, *args, **options):
        if subject == page and not missed:
            return missed.append(subject)
        return await last(subject, *args, **options)

    monkeypatch.setattr(state, "last", last_lagging)
    expect_only(resume(heir), publisher, bytes(20_000))
    assert missed


def test_leader_that_lags_does_not_cost_a_queue_its_messages(cluster, monkeypatch):
    node = cluster.node()
    for payload in "ab":
        node.connect().publish("$queue/q", payload, 1)
    node.stop()
    node = cluster.node()
    logs = node.broker._core.cluster.streams.logs
    wait_for_bounds = logs.wait_for_bounds
    find_next = logs.next
    caught_up = set()

    async def wait_noting(known):
        caught_up.add(asyncio.current_task())
        return await wait_for_bounds(known)

    async def next_lagging(*args):
        return await find_next(*args) if asyncio.current_task() in caught_up else None

    monkeypatch.setattr(logs, "wait_for_bounds", wait_noting)
    monkeypatch.setattr(logs, "next", next_lagging)
    reader = node.connect("reader")
    reader.subscribe("$queue/q", qos=1)
    reader.expect("PUBLISH", payload=b"a")
