"""A node keeps its clients while NATS is only slow, or is electing a leader."""

import asyncio
import threading
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from broker.cluster.errors import NoAnswer
from tests.cluster.devices import Devices
from tests.cluster.support import gauge, receive, watch, watch_for_death
from tests.cluster.traffic import Traffic
from tests.conformance import wire
from tests.support.nats import WAIT_SECONDS
from tests.support.waiting import wait_for_count, wait_until

HTTP = {"http.listen": "127.0.0.1:0"}


def lose_renewals(monkeypatch, *nodes):
    """Leave the writes of these nodes' own records unanswered, until the result is set."""
    is_over = threading.Event()
    for node in nodes:
        nats = node.broker._core.cluster.nats

        async def request(subject, *args, request=nats.request, **options):
            if subject.startswith("mq.k.node.") and not is_over.is_set():
                raise NoAnswer(subject)
            return await request(subject, *args, **options)

        monkeypatch.setattr(nats, "request", request)
    return is_over


def has_lapsed(node):
    return node.broker._core.cluster.nats.lease.has_lapsed


def test_nodes_that_hear_each_other_outlast_their_leases_and_write_nothing_meanwhile(cluster, monkeypatch):
    nodes = [cluster.node(HTTP, lease=3) for _ in range(3)]
    watcher = watch_for_death(nodes[0], nodes[1])
    publisher = nodes[0].connect("publisher")
    is_over = lose_renewals(monkeypatch, *nodes)
    wait_until(lambda: all(gauge(node, "state") == "unavailable" and has_lapsed(node) for node in nodes))
    assert [nodes[0].get(path)[0] for path in ("/health", "/ready", "/accepting")] == [200, 503, 404]
    publisher.send(wire.publish("death", b"nobody", qos=1))
    time.sleep(1)
    assert not cluster.server.api("STREAM.INFO.MQ_LOG")["state"]["messages"]

    is_over.set()
    publisher.expect("PUBACK", reason_code=0, timeout=WAIT_SECONDS)
    assert receive(watcher) == b"nobody"
    wait_until(lambda: nodes[0].get("/accepting")[0] == 200)
    assert not any(gauge(node, "fences") for node in nodes)


@pytest.mark.full
def test_wait_for_a_lease_is_bounded(cluster, monkeypatch):
    stuck, healthy = cluster.node(lease=2), cluster.node()
    watcher = watch_for_death(stuck, healthy)
    lose_renewals(monkeypatch, stuck)
    assert receive(watcher) == b"dead"
    assert gauge(stuck, "fences") == 1


def test_node_that_was_declared_dead_cannot_renew(cluster):
    node, other = cluster.node(), cluster.node()
    client = node.connect()
    members = other.broker._core.cluster.members
    node_id = node.broker._core.cluster.id
    wait_until(lambda: members.is_live(node_id))
    while members.is_live(node_id):
        other.run(members._declare_dead(node_id, members._peers[node_id]))
    client.expect_close(0x89, timeout=WAIT_SECONDS)


@pytest.mark.parametrize("is_restarted", [False, True])
def test_only_a_node_without_a_later_run_is_called_dead(cluster, caplog, is_restarted):
    caplog.set_level("INFO", "broker.cluster")
    cluster.settings["cluster.lease"] = 60
    survivor = cluster.node(name="a")
    members = survivor.broker._core.cluster.members
    doomed = cluster.daemon(name="b")
    wait_until(lambda: len(members.live()) == 2)
    [node_id] = [each for each in members.live() if members.name_of(each) == "b"]
    doomed.kill()
    if is_restarted:
        cluster.node(name="b")
        wait_until(lambda: len(members.live()) == 3)
    while members.is_live(node_id):
        survivor.run(members._declare_dead(node_id, members._peers[node_id]))
    expected = "an earlier run of node b has ended" if is_restarted else "node b is dead"
    wait_until(lambda: expected in caplog.text)
    assert ("is dead" in caplog.text) != is_restarted


def test_answers_that_all_come_late_still_count(cluster, monkeypatch):
    node = cluster.node()
    nats = node.broker._core.cluster.nats
    send = nats.send

    async def send_late(subject, *args):
        if subject != "mq.log":
            return await send(subject, *args)
        asyncio.get_running_loop().call_later(2.05, lambda: nats.lease.spawn(send(subject, *args)))
        return True

    publisher = node.connect()
    monkeypatch.setattr(nats, "send", send_late)
    publisher.send(wire.publish("t", b"late", qos=1))
    publisher.expect("PUBACK", reason_code=0, timeout=WAIT_SECONDS)


@pytest.mark.full
def test_long_election_disconnects_no_client(replicated):
    nodes = replicated.start_daemons(3, servers=replicated.server.url)
    watcher = watch_for_death(nodes[2], nodes[1])
    traffic = Traffic(*nodes[:2])
    for server in replicated.servers[1:]:
        server.pause()
    time.sleep(20)
    for server in replicated.servers[1:]:
        server.resume()
    traffic.flow()
    traffic.verify()
    watcher.publish("death", b"nobody", 1)
    assert receive(watcher) == b"nobody"
    assert not any("fenced" in node.log for node in nodes)


def cpu_seconds(process):
    return int(Path(f"/proc/{process.process.pid}/schedstat").read_text().split()[0]) / 1e9


@contextmanager
def starved(processes, share):
    """Let the processes take turns, in which they get this share of a core, however busy the machine is."""
    is_done = threading.Event()

    def throttle(process, delay):
        time.sleep(delay)
        while not is_done.is_set():
            target = cpu_seconds(process) + 0.3 * share
            end_of_turn = time.monotonic() + 0.3
            while cpu_seconds(process) < target and time.monotonic() < end_of_turn:
                time.sleep(0.002)
            if (rest := end_of_turn - time.monotonic()) > 0:  # a wait for a core counts as part of the pause
                process.pause()
                time.sleep(rest)
                process.resume()

    delays = [0.3 * index / len(processes) for index in range(len(processes))]
    threads = [threading.Thread(target=throttle, args=pair) for pair in zip(processes, delays, strict=True)]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        is_done.set()
        for thread in threads:
            thread.join()


@pytest.mark.full
@pytest.mark.long
def test_reconnect_storm_makes_progress_on_a_node_that_is_short_of_cpu(cluster):
    resource = pytest.importorskip("resource")
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], 8192), limits[1]))
    cluster.cleanup.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
    doomed, survivor = cluster.start_daemons(2)
    total = 3000
    devices = Devices(doomed, total, retry_seconds=3)
    wait_for_count(devices.count_connected, total, "the devices", interval=0.5)
    share = cpu_seconds(doomed) / 60  # of a core; connecting the devices would take a minute with that
    watcher = watch(survivor, "news")
    devices.port = survivor.port()
    doomed.kill()
    wait_until(lambda: not devices.count_connected(), "the devices to notice")
    highest = 0
    deadline = time.monotonic() + 600
    with starved([survivor], share):
        while highest < total and time.monotonic() < deadline:
            count = devices.count_connected()
            assert count >= highest
            highest = count
            time.sleep(2)
    assert highest == total
    watcher.publish("news", b"still here", 1)
    assert "fenced" not in survivor.log


def test_overloaded_node_skips_a_client_that_has_given_up(cluster, monkeypatch, caplog):
    caplog.set_level("INFO", "broker.client")
    monkeypatch.setattr("broker.cluster.sessions.pace.MAX_CLAIMS", 1)
    monkeypatch.setattr("broker.cluster.sessions.pace.STALE_SECONDS", 0)
    node = cluster.node()
    watcher = watch(node, "status/#")
    records = node.broker._core.cluster.records
    get = records.get
    is_reading, may_read = threading.Event(), threading.Event()

    async def slow_get(*args, **kwargs):
        is_reading.set()
        await asyncio.to_thread(may_read.wait, WAIT_SECONDS)
        return await get(*args, **kwargs)

    monkeypatch.setattr(records, "get", slow_get)
    clients = {name: node.client() for name in ("first", "patient", "gone")}
    for name, client in clients.items():
        client.send(wire.connect(name, will=wire.Will(f"status/{name}", b"offline")))
        assert is_reading.wait(WAIT_SECONDS)
        watcher.fence()
    clients.pop("gone").drop()
    for _ in range(3):
        watcher.fence()
    may_read.set()
    for client in clients.values():
        client.expect("CONNACK", reason_code=0)
    wait_until(lambda: "'gone': the client has not waited for its CONNACK" in caplog.text)
    watcher.expect_nothing()
