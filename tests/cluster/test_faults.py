"""Nodes and servers fail under load. `Traffic.verify` checks the promises in cluster-rules.md."""

import random
import select
import time

import pytest

from tests.cluster.harness import KEPT
from tests.cluster.support import receive, watch, watch_for_death
from tests.cluster.traffic import Subscriber, Traffic
from tests.conformance import wire
from tests.support.nats import WAIT_SECONDS
from tests.support.waiting import wait_until

LEASE_SECONDS = 15  # the default, and the least that replicated streams allow
ANY_TAKEOVERS = {"limits.maximum_takeovers": 0}
HTTP = {"http.listen": "127.0.0.1:0"}


def assert_no_more(watcher, topic_name):
    watcher.publish(topic_name, b"end", 1)
    assert receive(watcher) == b"end"


def test_sessions_survive_the_kill_of_their_node(cluster):
    doomed, survivor = cluster.start_daemons(2)
    traffic = Traffic(doomed, doomed)
    doomed.kill()
    traffic.move(traffic.publishers, survivor)
    traffic.flow(0.3)  # only a replay of the log can bring these messages to the subscribers
    traffic.move(traffic.subscribers, survivor)
    traffic.verify()


@pytest.mark.full
@pytest.mark.parametrize(
    ("role", "end"), [("subscribers", "kill"), ("publishers", "kill"), ("clients", "stop")]
)
def test_nodes_end_one_after_another(replicated, role, end):
    stable, *nodes = replicated.start_daemons(4)
    traffic = Traffic(stable, stable)
    clients = getattr(traffic, role)
    for node, seconds in zip(nodes, (1.4, 0.05, 0.6), strict=True):
        traffic.move(clients, node)
        traffic.flow(seconds)
        getattr(node, end)()
    traffic.move(clients, stable)
    traffic.verify()


@pytest.mark.full
def test_node_of_offline_sessions_is_killed(replicated):
    source, first, second = replicated.start_daemons(3)
    traffic = Traffic(source, first)
    watcher = watch_for_death(second, source)
    for node, successor in ((first, second), (second, source)):
        traffic.move(traffic.subscribers, None)
        traffic.flow()
        node.kill()
        if node is second:  # this time, the sessions are adopted before their clients return
            assert receive(watcher) == b"dead"
        traffic.flow()
        traffic.move(traffic.subscribers, successor)
    traffic.verify()


@pytest.mark.full
@pytest.mark.parametrize("owner_answers", [True, False])
def test_node_is_killed_in_a_claim(replicated, owner_answers):
    proxy = replicated.proxy()
    claimant = replicated.daemon(servers=proxy.url, wait=False)
    source, owner = replicated.start_daemons(2)
    traffic = Traffic(source, owner)
    if not owner_answers:
        owner.pause()
        traffic.flow(2)
    proxy.stall_after = rb"HPUB mq\.s\.session\."  # the write that makes the claimant the owner
    traffic.move(traffic.subscribers, claimant, wait=False)
    wait_until(lambda: not proxy.stall_after, "the claim")
    claimant.kill()
    owner.resume()
    traffic.flow()
    traffic.move(traffic.subscribers, source)
    traffic.verify()


@pytest.mark.full
def test_sessions_move_120_times_while_republished_records_are_lost(replicated):
    proxy = replicated.proxy(loss=0.02)
    nodes = replicated.start_daemons(3, ANY_TAKEOVERS, servers=proxy.url)
    traffic = Traffic(nodes[0], nodes[0])
    choices = random.Random(1)
    index = 0
    for move in range(120):
        index = (index + choices.choice((1, 2))) % 3
        traffic.move(traffic.subscribers if move % 4 else traffic.clients, nodes[index])
        time.sleep(choices.choice((0, 0.02, 0.15)))
        # On a busy machine, each move would add to the backlogs and so slow down the next one.
        traffic.wait(lambda: traffic.count_backlog() < 3000, "shorter backlogs")
    traffic.verify()
    assert proxy.discarded > 10


@pytest.mark.full
def test_exactly_one_of_two_simultaneous_connections_stays(replicated):
    nodes = replicated.start_daemons(2, ANY_TAKEOVERS)
    traffic = Traffic(*nodes)
    for attempt in range(400):
        properties = {"session_expiry_interval": 3600 if attempt % 8 < 6 else 0}
        connect = wire.connect("twin", clean_start=attempt % 3 == 0, properties=properties)
        twins = {client.transport.sock: client for client in (node.client() for node in nodes)}
        for client in twins.values():
            client.send(connect)
        while len(twins) == 2:
            readable = select.select(list(twins), [], [], WAIT_SECONDS)[0]
            assert readable, f"both connections stayed in attempt {attempt}"
            if not readable[0].recv(4096):
                twins.pop(readable[0]).close()
        (winner,) = twins.values()
        winner.send(wire.pingreq())
        answer = b""
        while not answer.endswith(b"\xd0\x00"):
            data = winner.transport.recv(WAIT_SECONDS)
            assert data, f"both connections were closed in attempt {attempt}"
            answer += data
        winner.close()
    traffic.verify()


@pytest.mark.full
def test_killed_node_has_wills_published_once_and_shared_messages_passed_on(replicated):
    doomed, first, second = replicated.start_daemons(3)
    traffic = Traffic(first, second)
    watcher = watch(first, "wills")
    for number in range(20):
        options = KEPT if number % 2 else {}
        doomed.connect(f"device-{number}", will=wire.will("wills", b"%d" % number, qos=1), **options)
    doomed.connect("polite", will=wire.will("wills", b"-1", qos=1)).send(wire.disconnect())
    stuck = doomed.connect("stuck")
    stuck.subscribe("$share/workers/jobs", qos=1)
    worker = watch(second, "$share/workers/jobs", "worker")
    publisher = first.connect("jobs")
    for number in range(90):
        publisher.publish("jobs", b"%d" % number, 1)
        if number == 30:
            traffic.flow()  # some jobs precede the last checkpoint, some follow it, and some follow the kill
        if number == 60:
            stuck.expect("PUBLISH")
            doomed.kill()

    assert sorted(int(receive(watcher)) for _ in range(20)) == list(range(20))
    missing = set(range(90))
    while missing:
        missing.discard(int(receive(worker)))
    traffic.flow(2)
    traffic.verify()
    assert_no_more(watcher, "wills")


@pytest.mark.full
def test_leader_of_the_log_is_killed(replicated):
    traffic = Traffic(*replicated.start_daemons(2))
    replicated.leader().kill()
    traffic.flow()
    traffic.verify()


@pytest.mark.full
def test_all_servers_are_killed(each_cluster):
    cluster = each_cluster
    nodes_too = len(cluster.servers) == 1
    nodes = cluster.start_daemons(2, HTTP)
    nodes[0].connect().publish("state", b"kept", 1, retain=True)
    traffic = Traffic(*nodes)
    processes = cluster.servers + (nodes if nodes_too else [])
    for process in processes:
        process.kill()
    for process in processes:
        process.start()
    traffic.move(traffic.publishers, nodes[0])
    traffic.move(traffic.subscribers, nodes[1])
    traffic.flow()
    traffic.verify()
    # Each stream elects its own leader, so messages can flow before the node has renewed its lease.
    wait_until(lambda: nodes[1].get("/ready")[0] == 200, "the node to accept clients")
    assert receive(watch(nodes[1], "state")) == b"kept"


@pytest.mark.full
@pytest.mark.parametrize("fault", ["stall", "pause"])
def test_isolated_node_fences_itself_and_joins_again(replicated, fault):
    proxy = replicated.proxy()
    healthy = replicated.daemon()
    isolated = replicated.daemon(HTTP, servers=proxy.url)
    watcher = watch_for_death(isolated, healthy)
    bystander = watch(isolated, "news", "bystander")
    traffic = Traffic(isolated, isolated)

    started = time.monotonic()
    if fault == "pause":
        isolated.pause()
    else:
        proxy.stall()
        wait_until(lambda: isolated.get("/ready")[0] == 503, "/ready to fail")
        isolated.connect("refused", reason=0x88)
        isolated.connect("refused", version=4, reason=3)
    watcher.publish("news", b"too late for the bystander", 1)
    traffic.move(traffic.clients, healthy)
    assert receive(watcher) == b"dead"
    if fault == "pause":
        time.sleep(max(0, started + 2 * LEASE_SECONDS - time.monotonic()))
        isolated.resume()
    bystander.expect_close(0x89, timeout=WAIT_SECONDS)

    proxy.heal()
    wait_until(lambda: isolated.get("/ready")[0] == 200, "the node to join again")
    traffic.move(traffic.clients, isolated)
    traffic.flow()
    traffic.verify()
    assert_no_more(watcher, "death")


@pytest.mark.full
def test_short_cuts_disconnect_no_client(replicated):
    proxy = replicated.proxy()
    traffic = Traffic(*replicated.start_daemons(2, servers=proxy.url))
    for _ in range(3):
        proxy.cut()
        proxy.heal()
        traffic.flow()
    traffic.verify()
    assert not any(client.disconnect_codes for client in traffic.clients)


@pytest.mark.full
def test_long_topic_and_largest_messages(replicated):
    source, owner = replicated.start_daemons(2)
    traffic = Traffic(source, source)
    topic_name = "é *.>/" + "x" * 59_993
    subscriber = owner.connect("large", **KEPT)
    subscriber.subscribe(topic_name, qos=2)
    subscriber.close()
    publisher = source.connect(**KEPT)
    limit = publisher.connack.properties["maximum_packet_size"]
    payload = bytes(limit - len(wire.publish(topic_name, b"", qos=1, packet_id=1)))
    for qos in (1, 2):
        publisher.publish(topic_name, payload, qos, retain=True)
    publisher.send(wire.publish("large", bytes(1 << 20), qos=1, packet_id=9))  # the servers' max_payload
    assert publisher.recv().reason_code in (0x95, 0x97)
    owner.kill()

    subscriber = source.connect("large", session_present=True, **KEPT)
    for qos in (1, 2):
        subscriber.expect("PUBLISH", topic_name=topic_name, payload=payload, qos=qos)
    assert receive(watch(replicated.daemon(), topic_name)) == payload
    traffic.verify()


@pytest.mark.full
def test_log_wraps_under_offline_sessions(replicated):
    source, owner = replicated.start_daemons(2, log_bytes="16MiB")
    traffic = Traffic(source, owner)
    traffic.move(traffic.subscribers, None)
    traffic.flow()
    leader = replicated.leader()
    backlog_end = leader.api("STREAM.INFO.MQ_LOG")["state"]["last_seq"]
    filler = source.connect("filler")
    for _ in range(72):
        filler.publish("filler", bytes(256 << 10), 1)
        traffic.flow(0.1)
    assert leader.api("STREAM.INFO.MQ_LOG")["state"]["first_seq"] > backlog_end
    owner.kill()
    traffic.move(traffic.subscribers, source)
    traffic.verify()


@pytest.mark.full
def test_backlog_larger_than_one_record_survives_a_kill(make_cluster):
    source, owner = make_cluster(nats_config="max_payload: 256KB").start_daemons(2)
    subscriber = owner.connect("away", **KEPT)
    subscriber.subscribe("backlog", qos=1)
    subscriber.close()
    publisher = source.connect()
    count = 40_000
    for first in range(1, count, 1000):
        numbers = range(first, first + 1000)
        publisher.send(*(wire.publish("backlog", b"%d" % n, qos=1, packet_id=n) for n in numbers))
        for _ in numbers:
            publisher.expect("PUBACK", reason_code=0)
    time.sleep(2.5)  # lets a checkpoint pass; the test must succeed without one, too
    owner.kill()
    subscriber = source.connect("away", session_present=True, **KEPT)
    subscriber.auto_ack = True
    for number in range(1, count + 1):
        assert int(receive(subscriber)) == number


@pytest.mark.full
def test_many_clients_of_a_killed_node_return_at_once(replicated):
    doomed, survivor = replicated.start_daemons(2)
    names = [f"device-{number}" for number in range(400)]
    for name in names:
        doomed.connect(name, **KEPT).subscribe("commands", qos=1)
    traffic = Traffic(survivor, survivor)
    doomed.kill()
    survivor.connect().publish("commands", b"missed", 1)
    traffic.flow(5)
    devices = {name: survivor.client() for name in names}
    for name, device in devices.items():
        device.send(wire.connect(name, clean_start=False, properties={"session_expiry_interval": 3600}))
    for device in devices.values():
        device.expect("CONNACK", reason_code=0, session_present=True, timeout=WAIT_SECONDS)
        assert receive(device) == b"missed"
    traffic.verify()


@pytest.mark.full
def test_shared_subscription_gets_qos_2_once_while_a_member_moves(cluster):
    nodes = cluster.start_daemons(2, ANY_TAKEOVERS)
    members = [Subscriber(name, nodes[0], [1, 2], "$share/group/") for name in ("moving", "staying")]
    traffic = Traffic(*nodes)
    traffic.clients += members
    for node in nodes * 20:
        traffic.move(members[:1], node)
        traffic.flow(0.05)
    traffic.verify()

    def received(qos):
        return members[0].numbers[qos] + members[1].numbers[qos]

    traffic.wait(lambda: all(len(set(received(p.qos))) == p.sent for p in traffic.publishers), "the group")
    assert len(received(2)) == len(set(received(2)))
