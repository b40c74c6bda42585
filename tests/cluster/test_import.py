"""`pybroker cluster import`."""

import asyncio
import shutil
import sqlite3
import time
import tracemalloc
from contextlib import closing

import pytest

from broker import Broker
from broker.config import load
from broker.errors import BrokerError
from broker.store.base import Row, Table
from broker.store.schema import FORMAT
from tests.cluster import commands
from tests.cluster.commands import check, leave_subscribed, populate, receive, run, single_broker, start_node
from tests.cluster.sessions import expect_only, resume
from tests.conformance import wire
from tests.queues.test_dead_letter_order import delete, fail_jobs, listed
from tests.store.contents import CENTURY, FORMATS, NOTED, write_store
from tests.support.nats import find_server
from tests.support.waiting import wait_until


@pytest.fixture
def store(tmp_path):
    return tmp_path / "broker.db"


def has_streams(cluster):
    return any(
        name.startswith("MQ_")
        for name in wait_until(lambda: cluster.server.api("STREAM.NAMES"))["streams"] or ()
    )


def write_backlogs(path, sessions, messages, size):
    """Write a store in which each session has its own messages on disk."""
    rows = {Table.SESSION: {}, Table.SUBSCRIPTION: {}, Table.MESSAGE: {}, Table.BACKLOG: {}}
    ids = iter(range(1, 1 << 30))
    for number in range(sessions):
        session = next(ids)
        rows[Table.SESSION][session] = Row(
            (f"device{number}", None, 5, 0xFFFFFFFF, 1, 0, None, None, 0, None)
        )
        rows[Table.SUBSCRIPTION][next(ids)] = Row((session, "t", 1, 0, 0, 0, 0, ""))
        for index in range(messages):
            message = next(ids)
            rows[Table.MESSAGE][message] = Row(("t", 1, 0, "", None), ((b"%d" % index).ljust(size), b""))
            rows[Table.BACKLOG][next(ids)] = Row(
                (session, message, 0, size + 300, 1, 0, 0, "", "", "", "", None)
            )
    write_store(path, rows)
    return [(b"%d" % index).ljust(size) for index in range(messages)]


@pytest.mark.parametrize(
    ("servers", "version"),
    [(1, (2, 9)), *(pytest.param(3, each, marks=pytest.mark.full) for each in [(2, 10), (2, 11)])],
)
def test_cluster_continues_where_a_single_broker_stopped(make_cluster, store, servers, version):
    cluster = make_cluster(servers, program=find_server(version))
    broker = single_broker(cluster, store)
    facts = populate(broker)
    with pytest.raises(BrokerError, match="in use by a broker"):
        run(cluster, "import", store)
    broker.stop()
    with closing(sqlite3.connect(f"file:{store}?immutable=1", uri=True)) as db:
        assert db.execute("SELECT count(*) FROM backlog").fetchone()[0], "a backlog must continue on disk"
    before = {path: path.read_bytes() for path in store.parent.iterdir()}

    assert "retained messages: 2" in run(cluster, "import", store, "--dry-run")
    assert not has_streams(cluster)
    assert "retained messages: 2" in run(cluster, "import", store)
    assert {path: path.read_bytes() for path in store.parent.iterdir()} == before
    with pytest.raises(BrokerError, match="already has a cluster with data"):
        run(cluster, "import", store)
    info = wait_until(lambda: cluster.server.api("STREAM.INFO.MQ_STATE", subjects_filter="mq.s.payload.>"))
    assert len(info["state"]["subjects"]) == 1
    check(start_node(cluster), facts)


@pytest.mark.parametrize("version", range(1, FORMAT + 1))
def test_store_of_each_format_is_imported_unchanged(cluster, store, version):
    shutil.copy(FORMATS / f"{version}.db", store)
    run(cluster, "import", store, "--allow-loss")
    assert store.read_bytes() == (FORMATS / f"{version}.db").read_bytes()

    node = cluster.node()
    assert wait_until(lambda: node.run(node.broker.get_retained("wills/vier"))).payload == b"gone"
    assert node.run(node.broker.get_retained("house/attic/temperature")).payload == b"19.5"
    reader = resume(node, "reader", user_name="ada")
    resent = {packet.packet_id: packet for packet in (reader.recv(**commands.SLOW) for _ in range(3))}
    assert (resent[1].payload, resent[2].payload, resent[3].type) == (
        b"19.5",
        bytes(range(256)) * 40,
        wire.PUBREL,
    )
    remaining = NOTED.wall + CENTURY - time.time()  # store time is 100 s behind
    assert resent[1].properties["message_expiry_interval"] == pytest.approx(remaining, abs=70)
    for _ in range(2 if version >= 4 else 1):
        receive(reader, topic_name="house/empty")
    if version >= 2:
        vier = node.connect("vier", 4, clean_start=False, session_present=True)
        receive(vier, payload="b", packet_id=9, dup=True)
        for payload in "cxy":
            receive(vier, payload=payload)


def test_bans_are_imported(cluster, store):
    async def ban():
        async with Broker(listen=(), store=store) as broker:
            await broker.ban(client_id="plug", seconds=3600)

    asyncio.run(ban())
    assert "bans: 1" in run(cluster, "import", store)
    cluster.node().connect("plug", reason=0x8A)


def test_removed_users_and_replayed_cursors_are_imported_without_loss(cluster, store, tmp_path):
    passwords = tmp_path / "passwords"
    passwords.touch()
    (rules := passwords.with_name("rules")).write_text("pattern readwrite #\n")
    config = load(
        None, {}, [f"auth.password_file={passwords}", f"auth.jwt.secret={'s' * 32}", f"acl.file={rules}"]
    )

    async def prepare():
        async with Broker(config, listen=(), store=store) as broker:
            await broker.add_user("bob", "secret")
            await broker.delete_user("bob")
            await broker.queues.publish("p", "q", "job")
            async with broker.queues.subscribe("w", "q", seek="oldest"):
                pass

    asyncio.run(prepare())
    assert "bans: 1" in run(cluster, "import", store)


def test_removals_are_imported_and_the_identity_for_bridges_is_no_loss(cluster, store):
    broker = single_broker(cluster, store)
    broker.connect("edge", user_name="bob", properties={"user_property": [("pybroker-store", "?")]})
    broker.run(broker.broker.delete_user("bob"))
    broker.stop()
    assert "bans: 1" in run(cluster, "import", store)
    node = cluster.node()
    node.connect("edge", user_name="bob", reason=0x8A)
    node.run(node.broker.unban(user_name="bob"))
    node.connect("edge", user_name="bob")


def test_deleted_dead_letter_stays_deleted(cluster, store):
    async def prepare():
        async with Broker(listen=[], store=store) as broker:
            await delete(broker, (await fail_jobs(broker, 5))[2])

    asyncio.run(prepare())
    run(cluster, "import", store)
    node = cluster.node()
    assert node.run(listed(node.broker)) == [1, 2, 4, 5]


def test_trimmed_stream_keeps_its_offsets(cluster, store):
    settings = ("streams.topics=t", "streams.maximum_messages=600")
    broker = single_broker(cluster, store, *settings)
    publisher = broker.connect("publisher")
    publisher.send(*(wire.publish("t", b"%d" % offset) for offset in range(1, 701)))
    publisher.publish("t", "701", 1)
    broker.stop()
    single_broker(cluster, store, *settings).stop()  # appends may exceed the limit, but a start trims exactly
    run(cluster, "import", store)

    node = cluster.node({"streams.topics": "t", "streams.maximum_messages": 1000})
    node.connect("publisher").publish("t", "702", 1)
    reader = node.connect("reader")
    reader.auto_ack = True
    reader.subscribe("$stream/@earliest/t", qos=1)
    for offset in map(str, range(102, 703)):
        assert receive(reader, payload=offset)[1]["offset"] == offset


def test_losses_are_reported_before_anything_is_written(cluster, store):
    broker = single_broker(cluster, store)
    leave_subscribed(broker, "device", "large")
    leave_subscribed(broker, "member", "$share/g/large")
    leave_subscribed(broker, "worker", "$queue/q")
    large = b"x" * (3 << 19)
    publisher = broker.connect("publisher")
    publisher.publish("large", large, 1, retain=True)
    for payload in (b"first", large, b"third", large):
        publisher.publish("$queue/q", payload, 1)

    async def add_note():
        broker.broker.notes("billing").put("total", b"1")

    broker.run(add_note())
    broker.stop()

    lines = []
    with pytest.raises(BrokerError, match=r"nothing was imported.*--allow-loss"):
        run(cluster, "import", store, say=lines.append)
    assert [line.partition(":")[0] for line in lines[-4:]] == [
        "cannot import the notes of 'billing' (1)",
        "cannot import a message for '$share/g/large' on 'large'",
        "cannot import message 2 of '$queue/q'",
        "cannot import message 4 of '$queue/q'",
    ]
    with pytest.raises(BrokerError, match=r"backlog of session 'device'.*capacity\.maximum_bytes"):
        run(
            cluster,
            "import",
            store,
            "--allow-loss",
            settings={"capacity.maximum_bytes": "2MiB", "limits.maximum_packet_size": "64KiB"},
        )
    assert not has_streams(cluster)

    run(cluster, "import", store, "--allow-loss")
    node = cluster.node()
    receive(resume(node), payload=large)
    assert node.run(node.broker.get_retained("large")).payload == large
    node.connect("publisher").publish("$queue/q", "fifth", 1)
    worker = resume(node, "worker")
    for offset, payload in (("1", "first"), ("3", "third"), ("5", "fifth")):
        packet, properties = receive(worker, payload=payload)
        assert properties["offset"] == offset
        worker.ack(packet)


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ("DELETE FROM message", "damaged .*salvage"),
        ("UPDATE chunk SET records = x'00'", "damaged .*checksum"),
        ("UPDATE session SET version = 'five'", "damaged .*version"),
        ("PRAGMA user_version = 99", "newer pybroker"),
        ("PRAGMA application_id = 1", "not a pybroker store"),
    ],
)
def test_unusable_store_is_refused(cluster, store, change, error):
    shutil.copy(FORMATS / f"{FORMAT}.db", store)
    with closing(sqlite3.connect(store, isolation_level=None)) as db:
        db.execute(change)
    with pytest.raises(BrokerError, match=error):
        run(cluster, "import", store, "--allow-loss")
    assert not has_streams(cluster)


def test_import_that_exceeds_a_storage_limit_is_refused(make_cluster, store):
    accounts = (
        "accounts {MQ {users: [{user: ann, password: x}], jetstream {max_file: 2MB}}}\nno_auth_user: ann"
    )
    cluster = make_cluster(nats_config=accounts)
    write_backlogs(store, 1, 100, 10_000)
    with pytest.raises(BrokerError, match="raise its max_file"):
        run(cluster, "import", store, log_bytes="1MiB")
    assert not has_streams(cluster)
    with pytest.raises(BrokerError, match="raise the server's max_file_store"):
        run(make_cluster(max_store="2MB"), "import", store, log_bytes="1MiB")


@pytest.mark.parametrize("is_run_twice", [False, pytest.param(True, marks=pytest.mark.full)])
def test_killed_import_is_not_served_and_can_be_repeated(cluster, store, is_run_twice):
    backlog = write_backlogs(store, 20, 30, 10_000)
    node = cluster.node()
    node.connect().publish("trial", "leaves streams without data", 1)
    node.stop()
    proxy = cluster.proxy()
    proxy.stall_after = rb"PUB mq\.s\.session\."
    process = commands.start(cluster, "import", store, servers=proxy.url, join_timeout=120)
    wait_until(lambda: not proxy.stall_after or not process.is_running)
    if is_run_twice:
        process.pause()
        with pytest.raises(BrokerError, match="still connected"):
            run(cluster, "import", store)
    process.kill()
    proxy.cut()
    with pytest.raises(BrokerError, match="`pybroker cluster import` has not finished"):
        cluster.node()

    assert "queued messages: 600" in run(cluster, "import", store)
    node = cluster.node()
    expect_only(resume(node, "device7"), node.connect("publisher"), *backlog)


@pytest.mark.full
def test_memory_does_not_grow_with_a_backlog(cluster, store):
    backlog = write_backlogs(store, 1, 10_000, 10_000)
    tracemalloc.start()
    try:
        assert "raise limits.maximum_queued_bytes" in run(cluster, "import", store)
        assert tracemalloc.get_traced_memory()[1] < 20 << 20
    finally:
        tracemalloc.stop()
    node = cluster.node()
    client = node.client()
    client.send(wire.connect("device0", clean_start=False))
    client.expect("CONNACK", session_present=True, **commands.SLOW)
    expect_only(client, node.connect("publisher"), *backlog)


@pytest.mark.parametrize("step", [30 * 86400, -30 * 86400])
def test_jobs_keep_their_age_and_delay_after_a_step_of_the_system_time(cluster, store, step):
    async def write():
        ahead = -step
        async with Broker(listen="memory:", store=store, wall=lambda: time.time() + ahead) as broker:
            await broker.queues.publish("p", "j", "now")
            await broker.queues.publish("p", "j", "soon", delay=2)
            await broker.queues.publish("p", "j", "tomorrow", delay=86400)
            ahead = 0

    asyncio.run(write())
    run(cluster, "import", store)
    reader = cluster.node().connect("reader")
    reader.auto_ack = True
    reader.subscribe("$queue/j", qos=1)
    for payload in ("now", "soon"):
        timestamp = int(receive(reader, payload=payload)[1]["timestamp"])
        assert timestamp / 1000 == pytest.approx(time.time(), abs=3600)
