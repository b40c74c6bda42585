"""Queues, streams and the broadcast queue with clients on different nodes."""

import asyncio
import json
import subprocess
from contextlib import ExitStack
from unittest.mock import patch

import paho.mqtt.client as mqtt
import pytest

from broker import Conflict, LeaseLost, QuotaExceeded, SessionActive, StoreUnavailable
from broker.broadcast import ReceiverActive
from broker.cluster.queue_storage import clients
from tests.cluster.harness import KEPT
from tests.cluster.support import replay
from tests.conformance import wire
from tests.hook.waiting import Record, awaiting
from tests.queues.helpers import fill, offsets, pairs, progress, take
from tests.support.nats import WAIT_SECONDS
from tests.support.peer import SocketPeer
from tests.support.tools import require_tool
from tests.support.waiting import wait_for_count, wait_until

GROUP = "$share/g/$queue/q"


def receive(client, count, **fields):
    return [client.expect("PUBLISH", **fields) for _ in range(count)]


def indexes(deliveries):
    return [delivery.offset for delivery in deliveries]


def stored_bytes(cluster):
    return cluster.server.api("STREAM.INFO.MQ_STREAMS")["state"]["bytes"]


def test_mosquitto_clients_continue_a_queue_on_any_node(cluster):
    def run(program, node, *arguments):
        common = ["-h", "127.0.0.1", "-p", str(node.port()), "-q", "1", "-t", "$queue/q"]
        return subprocess.check_output([require_tool(program), *common, *arguments], text=True, timeout=20)

    a, b = cluster.node(), cluster.node()
    for publisher, subscriber, text in [(a, b, "first"), (b, a, "second")]:
        run("mosquitto_pub", publisher, "-m", text)
        assert run("mosquitto_sub", subscriber, "-i", "billing", "-c", "-C", "1") == f"{text}\n"


def test_acknowledgements_carry_positions_and_refusals(cluster):
    settings = {"queues.overflow": "reject", "queues.maximum_messages": 3}
    one, two = cluster.node(settings).connect("one"), cluster.node(settings).connect("two")
    first = pairs(one.publish("$queue/q", "x", 1))
    assert first["offset"] == "1"
    for qos in (1, 2):
        two.publish("$queue/q", "x", qos, user_property=[("expect", "5")], reason=0x83)
    two.send(wire.publish("$queue/q", b"x", qos=2, packet_id=9, version=5))
    two.expect("PUBREC")
    assert pairs(two.release(9)) == {"offset": "2", "epoch": first["epoch"]}
    both = one.publish("$queue/q,r", "x", 1).properties["user_property"]
    assert [value for name, value in both if name == "offset"] == ["q=3", "r=1"]
    two.publish("$queue/q", "x", 1, reason=0x97)


@pytest.mark.parametrize("qos", [0, 1])
def test_full_queue_is_not_reported_as_a_failed_disk(cluster, qos):
    record = Record()
    node = cluster.node({"queues.overflow": "reject", "queues.maximum_messages": 5}, hooks=[record])
    jobs = [wire.publish("$queue/q", b"x", qos=qos, packet_id=number * qos) for number in range(1, 9)]
    node.connect("producer").send(b"".join(jobs))
    wait_until(lambda: len(record.dropped) == 3)
    assert [reason for _, reason in record.dropped] == ["refused"] * 3


@pytest.mark.full
def test_slow_subscribe_keeps_its_place_in_a_queue(cluster):
    node = cluster.node(hooks=[awaiting("on_subscribe", lambda: asyncio.sleep(3.5))])

    async def subscribe():
        peer = await SocketPeer.open(node.port())
        await peer.connect("worker")
        suback = await peer.subscribe("$queue/q", *"abcd", qos=1)
        peer.drop()
        return list(suback.reason_codes)

    assert asyncio.run(subscribe()) == [1] * 5


@pytest.mark.parametrize("loss", [0, 0.2])
def test_concurrent_publishers_get_one_order_without_holes(cluster, loss):
    nodes = [cluster.node(servers=cluster.proxy(loss=loss).url) for _ in range(2)]

    async def publish(node, name):
        texts = [f"{name}-{number}".encode() for number in range(15)]
        return [((await node.broker.queues.publish("p", "q", text))["q"], text) for text in texts]

    async def scenario():
        results = await asyncio.gather(*(publish(nodes[n % 2], n) for n in range(4)))
        acknowledged = sorted(each for result in results for each in result)
        assert [index for index, _ in acknowledged] == list(range(1, 61))
        for node in nodes:
            records = await replay(node, "$queue/q", 60)
            assert [(each.offset, each.message.payload) for each in records] == acknowledged
        race = (node.broker.queues.publish("p", "q", "x", expect=60) for node in nodes)
        assert set(map(type, await asyncio.gather(*race, return_exceptions=True))) == {dict, Conflict}

    nodes[0].run(scenario())


@pytest.mark.parametrize("topic_filter", ["$queue/q", "$stream/@1/$queue/q"])
@pytest.mark.parametrize("qos", [1, 2])
def test_session_keeps_its_packet_identifiers_when_it_moves(cluster, topic_filter, qos):
    a, b = cluster.node(), cluster.node()
    b.run(fill(b.broker, "q", 3))
    client = a.connect("c", **KEPT)
    client.subscribe(topic_filter, qos=qos)
    sent = receive(client, 3)
    client.ack(sent.pop(0))
    for node in (b, b, a):
        client.expect_nothing()
        client = node.connect("c", **KEPT)
        again = receive(client, 2, dup=True)
        assert offsets(again) == [2, 3]
        assert [each.packet_id for each in again] == [each.packet_id for each in sent]
    b.run(fill(b.broker, "q", 1))
    assert offsets(receive(client, 1)) == [4]


def test_client_has_one_session_in_the_cluster(cluster):
    a, b = cluster.node(name="a"), cluster.node({"http.listen": "127.0.0.1:0"}, name="b")
    a.run(fill(a.broker, "q", 3))
    session = a.run(a.broker.queues.subscribe("c", "q").__aenter__())
    a.run(a.run(take(session, 3))[1].ack(durable=True))
    assert b.run(progress(b.broker, "c")) == (2, [1, 3])
    client = b.connect("c")
    refusal = client.subscribe("$queue/other", granted=[0x97])
    assert refusal.properties["reason_string"] == "session active on a"
    assert b.run(b.broker.queues.describe("other")) is None
    for call in (b.broker.queues.unregister("c"), b.broker.queues.forget("c", "q")):
        with pytest.raises(SessionActive):
            b.run(call)
    (active,) = json.loads(b.get("/api/v1/active-clients-subs")[1])["items"]
    assert (active["name"], active["session"]["node"]) == ("c", "a")
    client.subscribe("$SYS/queue-clients/c")
    assert json.loads(client.expect("PUBLISH").payload)["session"]["node"] == "a"
    client.unsubscribe("$SYS/queue-clients/c")
    client.inbox.clear()  # a newer value may have come before the UNSUBACK
    a.run(session.close())
    client.subscribe("$queue/q", qos=1)
    assert offsets(receive(client, 2)) == [1, 3]
    client.subscribe("$queue/q", qos=1, user_property=[("seek", "offset=2")])
    assert not client.inbox, "a message came before the SUBACK"
    assert offsets(receive(client, 2)) == [2, 3]

    async def race():
        sessions = [node.broker.queues.subscribe("racer", "q") for node in (a, b, a, b)]
        results = await asyncio.gather(*(each.__aenter__() for each in sessions), return_exceptions=True)
        assert sum(isinstance(each, SessionActive) for each in results) == 3
        for each in sessions:
            await each.close()

    for _ in range(10):
        a.run(race())
    assert [b.run(b.broker.queues.unregister("racer")) for _ in range(2)] == [True, False]


def test_subscription_over_the_limit_defines_no_queue(cluster):
    node = cluster.node({"queues.maximum_queues": 1})
    with pytest.raises(QuotaExceeded):
        node.run(node.broker.queues.subscribe("c", ["a", "b"]).__aenter__())
    assert node.run(node.broker.queues.list()) == []


@pytest.mark.parametrize("is_persistent", [True, False])
def test_full_queue_waits_for_a_persistent_reader_of_another_node(cluster, is_persistent):
    cluster.settings["queues.maximum_messages"] = 5
    a, b = cluster.node(), cluster.node()
    reader = a.connect("billing", version=4, clean_start=not is_persistent)
    reader.subscribe("$queue/q", qos=1)
    reader.close()
    wait_until(lambda: b.run(b.broker.queues.describe_client("billing")), "the other node knows the reader")
    publisher = b.connect("shop")
    for number in range(10):
        publisher.publish("$queue/q", "order", 1, reason=0x97 if is_persistent and number >= 5 else 0)


def test_will_is_appended_to_a_queue(cluster):
    a, b = cluster.node(), cluster.node()
    a.connect("c", will=wire.Will("$queue/q", b"gone"), **KEPT).close()
    assert b.run(replay(b, "$queue/q", 1))[0].message.payload == b"gone"


def test_group_divides_the_work_between_nodes(cluster):
    nodes = [cluster.node(), cluster.node()]
    done = [[], []]

    async def work(session, own, finished):
        async for delivery in session:
            own.append(delivery.index)
            await asyncio.sleep(0.001)
            await delivery.ack()
            if sum(map(len, done)) == 300:
                finished.set()

    async def scenario():
        finished = asyncio.Event()
        one, two = (node.broker.queues.subscribe("w", "q", group="g") for node in nodes)
        async with asyncio.TaskGroup() as tasks, one, two:
            tasks.create_task(work(one, done[0], finished))
            tasks.create_task(work(two, done[1], finished))
            await fill(nodes[0].broker, "q", 300)
            await finished.wait()
            while await progress(nodes[1].broker, "$share/g") != (300, []):
                await asyncio.sleep(0.02)

    nodes[0].run(scenario())
    assert sorted(done[0] + done[1]) == list(range(1, 301))
    assert min(map(len, done)) >= 50


def test_group_member_gives_back_rejects_and_seeks(cluster):
    cluster.settings["queues.in_flight"] = 100
    a, b = cluster.node(), cluster.node()
    a.run(fill(a.broker, "q", 4))
    one, two = a.connect("one", receive_maximum=2), b.connect("two")
    one.subscribe(GROUP, qos=1)
    held = receive(one, 2)
    two.subscribe(GROUP, qos=1)
    assert sorted(offsets(receive(two, 2))) == [3, 4]
    one.ack(held[0])
    one.disconnect()
    (again,) = receive(two, 1)
    assert (pairs(again)["offset"], pairs(again)["redelivered"]) == ("2", "1")
    two.ack(again, 0x80)
    assert pairs(a.run(replay(a, "$queue/q.dead", 1))[0].message)["dead-index"] == "2"
    wait_until(lambda: a.run(progress(a.broker, "$share/g")) == (2, [3, 4]), "the acknowledgement")
    a.run(a.broker.queues.subscribe("idle", "q", group="g", seek="oldest").__aenter__())
    assert offsets(receive(two, 4)) == [1, 2, 3, 4]


def test_new_node_replays_a_stream_by_offset_and_time(cluster):
    a, b = cluster.node(), cluster.node()
    reader = a.connect("reader")
    reader.subscribe("$stream/t", qos=1)
    publisher = b.connect("publisher")
    for number in range(1, 21):
        publisher.publish("t", str(number), 1)
        publisher.publish("$queue/other", "x", 1)
    assert offsets(receive(reader, 20)) == list(range(1, 21))
    reader.close()
    publisher.close()
    a.stop()
    b.stop()
    late = cluster.node()
    records = late.run(replay(late, "t", 20))
    for record in records:
        assert late.run(replay(late, "t", 1, record.offset))[0].message.payload == b"%d" % record.offset
        first = next(each.offset for each in records if each.timestamp == record.timestamp)
        assert indexes(late.run(replay(late, "t", 1, record.timestamp))) == [first]


def test_trim_and_delete_reach_every_node(cluster):
    a, b = cluster.node(), cluster.node()

    async def scenario():
        async with b.broker.queues.subscribe("c", "q") as session:
            await fill(a.broker, "q", 5)
            assert await a.broker.queues.trim("q", 4) == 3
            assert await b.broker.queues.describe("q") == await a.broker.queues.describe("q")
            (old,) = await take(session, 1)
            assert (old.index, old.dropped) == (4, (1, 3))
            assert await a.broker.queues.delete("q")
            assert await b.broker.queues.list() == []
            await fill(a.broker, "q", 1)
            (new,) = await take(session, 1)
            assert new.index == 1 and new.epoch != old.epoch

    a.run(scenario())


@pytest.mark.full
def test_log_larger_than_memory_is_read_from_nats_and_purged(cluster):
    settings = {"capacity.maximum_bytes": "16MiB", "queues.maximum_messages": 170}
    a, b = cluster.node(settings), cluster.node(settings)
    for _ in range(240):
        a.run(a.broker.queues.publish("p", "q", bytes(100_000)))
    for number in range(71, 241, 34):
        assert indexes(b.run(replay(b, "$queue/q", 34, number))) == list(range(number, number + 34))
    wait_until(lambda: stored_bytes(cluster) < 210 * 100_000, "the purge")
    with pytest.raises(QuotaExceeded, match="max_payload"):
        a.run(a.broker.queues.publish("p", "q", bytes(1 << 20)))
    b.run(b.broker.queues.trim("q", 241))
    assert stored_bytes(cluster) < 1000
    assert a.run(a.broker.queues.publish("p", "q", "x")) == {"q": 241}


def test_retention_deletes_only_what_no_node_uses(cluster, monkeypatch):
    monkeypatch.setattr("broker.queues.service.RETENTION_INTERVAL_SECONDS", 0.1)
    settings = {"streams.maximum_age": 0.1, "queues.transient_retention": 0.1}
    a, b = cluster.node(settings), cluster.node(settings)
    b.connect("active").subscribe("$stream/read", "$queue/q")
    epoch = a.run(a.broker.streams.describe("read")).epoch
    a.run(a.broker.publish("read", "x", qos=1))
    a.run(a.broker.queues.register("transient", False))
    a.run(a.broker.streams.record("unused"))
    a.run(a.broker.publish("unused", "x", qos=1))
    wait_until(lambda: b.run(b.broker.streams.describe("unused")) is None, "the expiry")
    assert [(each.epoch, each.oldest) for each in b.run(b.broker.streams.list())] == [(epoch, 2)]
    assert [each.name for each in b.run(b.broker.queues.list_clients())] == ["active"]


def test_broadcast_receiver_continues_on_another_node(cluster):
    a, b = cluster.node(), cluster.node()
    seen = []

    async def handler(number, data):
        with pytest.raises(ReceiverActive):
            await b.broker.broadcast.follow("n", handler)
        seen.append((number, data))

    assert b.run(b.broker.broadcast.publish_many([b"x", b"y", b"z"])) == [1, 2, 3]
    a.run(a.broker.broadcast.follow("n", handler, count=2))
    b.run(b.broker.broadcast.follow("n", handler, count=1))
    assert seen == [(1, b"x"), (2, b"y"), (3, b"z")]


def test_appends_that_wait_for_nats_stay_within_the_memory_limit(cluster):
    proxy = cluster.proxy()
    node = cluster.node({"capacity.maximum_bytes": "16MiB"}, servers=proxy.url)

    async def scenario():
        await asyncio.to_thread(proxy.stall)
        calls = [
            asyncio.create_task(node.broker.queues.publish("p", "q", bytes(100_000))) for _ in range(200)
        ]
        refused, waiting = await asyncio.wait(calls, timeout=0.2)
        assert {type(each.exception()) for each in refused} == {QuotaExceeded}
        assert 0 < len(waiting) * 100_000 <= 8 << 20
        await asyncio.to_thread(proxy.heal)
        results = await asyncio.gather(*waiting)
        assert sorted(each["q"] for each in results) == list(range(1, len(waiting) + 1))

    node.run(scenario())


def test_repeated_pubrel_on_another_node_appends_nothing(cluster):
    proxy = cluster.proxy()
    a, b = cluster.node(servers=proxy.url, lease=3), cluster.node(lease=3)
    client = a.connect("c", **KEPT)
    client.send(wire.publish("$queue/q", b"x", qos=2, packet_id=1, version=5))
    client.expect("PUBREC")
    stream = a.broker._core.cluster.streams.logs
    append = stream.append

    async def append_and_lose_the_answer(*arguments):
        await append(*arguments)
        await asyncio.Future()

    stream.append = append_and_lose_the_answer
    client.send(wire.pubrel(1, version=5))
    wait_until(lambda: b.run(b.broker.queues.describe("q")), "the append")
    proxy.cut()
    assert pairs(b.connect("c", **KEPT).release(1))["offset"] == "1"
    assert b.run(b.broker.queues.describe("q")).newest == 1


def test_node_that_was_briefly_cut_off_does_not_repeat_a_qos_2_append(cluster):
    proxy = cluster.proxy()
    a, b = cluster.node(servers=proxy.url), cluster.node()
    client = a.connect("c", **KEPT)
    client.send(wire.publish("$queue/q", b"x", qos=2, packet_id=1, version=5))
    client.expect("PUBREC")
    proxy.stall()
    client.send(wire.pubrel(1, version=5))
    assert pairs(b.connect("c", **KEPT).release(1))["offset"] == "1"
    proxy.heal()
    assert a.run(a.broker.queues.publish("p", "q", "next")) == {"q": 2}


@pytest.mark.parametrize("group", ["", "g"])
def test_dead_letter_is_not_repeated_when_the_session_ends_at_once(cluster, group):
    a, b = cluster.node(), cluster.node()

    async def scenario():
        await fill(a.broker, "q", 2)
        async with a.broker.queues.subscribe("c", "q", group=group) as session:
            (delivery,) = await take(session, 1)
            results = [await delivery.reject(requeue=False) for _ in range(2)]
        async with b.broker.queues.subscribe("c", "q", group=group) as session:
            assert indexes(await take(session, 1)) == [2]
        assert results == [True, False]
        assert await a.broker.queues.publish("p", "q.dead", "next") == {"q.dead": 2}

    a.run(scenario())


@pytest.mark.full
def test_calls_that_time_out_leave_no_lease_or_append_stuck(cluster):
    proxy = cluster.proxy()
    a, b = cluster.node(servers=proxy.url), cluster.node()
    queues = a.broker.queues

    async def scenario():
        await fill(a.broker, "q", 2)
        async with queues.subscribe("c", "q"):
            await asyncio.sleep(1.1)  # the first sweep after subscribing would also free the lease
            await asyncio.to_thread(proxy.stall)
        for call in (queues.describe("q"), queues.publish("p", "q", "x")):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.1):
                    await call
        await asyncio.to_thread(proxy.cut)
        await asyncio.to_thread(proxy.heal)
        assert await queues.publish("p", "q", "x") == {"q": 4}

    a.run(scenario())
    wait_until(lambda: not b.run(b.broker.queues.describe_client("c")).active, "the end of the lease")


def test_burst_of_publishes_stays_within_the_queue_limit(cluster):
    node = cluster.node({"queues.maximum_queues": 2})

    async def scenario():
        calls = (node.broker.queues.publish("p", name, "x") for name in "abcab")
        return await asyncio.gather(*calls, return_exceptions=True)

    assert list(map(type, node.run(scenario()))) == [dict, dict, QuotaExceeded, dict, dict]


@pytest.mark.full
def test_clients_count_against_the_memory_limit(cluster):
    node = cluster.node({"capacity.maximum_bytes": "16MiB"})
    names = [f"{number:060000}" for number in range(300)]
    with pytest.raises(QuotaExceeded, match="maximum_bytes"):
        for name in names:
            node.run(node.broker.queues.register(name))
    node.run(node.broker.queues.unregister(names[0]))
    node.run(node.broker.queues.register(names[-1]))


def test_subscribing_to_many_queues_does_not_decode_the_client_for_each(cluster):
    node = cluster.node()
    names = [f"q{number}" for number in range(40)]
    with patch.object(clients, "decode_client", wraps=clients.decode_client) as decode:
        node.run(node.broker.queues.subscribe("c", names).__aenter__())
    assert 0 < decode.call_count < len(names) / 2


@pytest.mark.full
def test_node_forgets_its_logs_when_nats_comes_back_empty(cluster):
    proxy = cluster.proxy()
    a = cluster.node({"http.listen": "127.0.0.1:0"}, servers=proxy.url, lease=3)
    for _ in range(3):
        a.run(fill(a.broker, "q", 1))
    proxy.cut()
    wait_until(lambda: "fenced" in a.get("/ready")[1], "the fence")
    for stream in ("LOG", "SHARED", "STATE", "STREAMS"):
        cluster.server.api(f"STREAM.DELETE.MQ_{stream}")
    b = cluster.node()
    b.run(fill(b.broker, "q", 1))
    proxy.heal()
    wait_until(lambda: a.get("/ready")[0] == 200, "the node")
    assert a.run(a.broker.queues.publish("p", "q", "x")) == {"q": 2}


def test_fenced_node_acknowledges_nothing_and_loses_its_leases(cluster):
    proxy = cluster.proxy()
    a, b = cluster.node(servers=proxy.url, lease=3), cluster.node(lease=3)
    seen = []

    async def scenario():
        await fill(b.broker, "q", 2)
        receiver = asyncio.create_task(a.broker.broadcast.follow("n", lambda n, _: seen.append(n), count=1))
        stream = await a.broker.streams.subscribe("$queue/q").__aenter__()
        (stale,) = await take(a.broker.queues.subscribe("c", "q"), 1)
        await take(a.broker.queues.subscribe("w", "q", group="g"), 1)
        await asyncio.to_thread(proxy.cut)
        with pytest.raises(StoreUnavailable):
            await a.broker.queues.publish("p", "unstored", "x")
        with pytest.raises(LeaseLost):
            await stale.ack()
        async with b.broker.queues.subscribe("w", "q", group="g") as member:
            assert sorted(indexes(await take(member, 2))) == [1, 2]
        async with b.broker.queues.subscribe("c", "q") as session:
            assert indexes(await take(session, 2)) == [1, 2]
        for _ in range(3):
            await fill(b.broker, "q", 1)
        await b.broker.broadcast.publish(b"x")
        await asyncio.to_thread(proxy.heal)
        await receiver
        assert indexes(await take(stream, 3)) == [3, 4, 5]
        assert await a.broker.queues.publish("p", "q", "x") == {"q": 6}

    a.run(scenario())
    assert seen == [1]


@pytest.mark.full
def test_killing_a_busy_node_loses_nothing_and_repeats_no_qos_2_message(each_cluster):
    cluster = each_cluster
    lease = 3 if len(cluster.servers) == 1 else 15
    victim, survivor = cluster.start_daemons(2, lease=lease)
    total = 600
    with ExitStack() as cleanup:
        reader = Roamer(cleanup, victim, "reader", "$queue/q", 2)
        workers = [Roamer(cleanup, node, f"w{n}", GROUP, 1) for n, node in enumerate([victim, survivor])]
        publisher = Roamer(cleanup, victim, "publisher")
        sent = [publisher.client.publish("$queue/q", str(number), 2) for number in range(total)]
        wait_until(lambda: len(reader.received) > 50, "the first deliveries")
        reader.next_port = publisher.next_port = survivor.port()
        victim.kill()
        assert not sent[-1].is_published()
        wait_until(lambda: all(each.is_published() for each in sent), "the acknowledgements")
        wait_until(lambda: total - 1 in reader.received, "the last delivery")
        assert reader.received == list(range(total))
        assert (
            wait_for_count(lambda: len({*workers[0].received, *workers[1].received}), total, "the group")
            == total
        )


@pytest.mark.full
def test_killing_the_nats_leader_stores_and_delivers_each_message_once(each_cluster):
    cluster = each_cluster
    nodes = [cluster.node(lease=30), cluster.node(lease=30)]
    leader = cluster.leader("MQ_STREAMS") if len(cluster.servers) > 1 else cluster.server
    stored = {}
    received = []

    async def publish(node, name):
        for number in range(100):
            text = f"{name}-{number}".encode()
            stored[(await node.broker.queues.publish("p", "q", text))["q"]] = text
            if len(stored) == 200:
                await asyncio.to_thread(leader.kill)
                await asyncio.to_thread(leader.start)

    async def work(session):
        async for delivery in session:
            received.append((delivery.index, delivery.message.payload))
            await delivery.ack()

    async def scenario():
        one, two = (node.broker.queues.subscribe("w", "q", group="g") for node in nodes)
        async with asyncio.TaskGroup() as tasks, one, two:
            tasks.create_task(work(one))
            tasks.create_task(work(two))
            await asyncio.gather(*(publish(nodes[n % 2], n) for n in range(6)))
            while len(received) < 600:
                await asyncio.sleep(0.02)

    nodes[0].run(scenario())
    assert sorted(stored) == list(range(1, 601))
    assert sorted(received) == sorted(stored.items())


class Roamer:
    """A paho client with a kept session, which reconnects to `next_port`."""

    def __init__(self, cleanup, node, client_id, topic_filter=None, qos=0):
        self.received = []
        self.next_port = node.port()
        subscribed = []
        client = self.client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, client_id, clean_session=False)
        client.on_message = lambda _, __, message: self.received.append(int(message.payload))
        client.on_subscribe = lambda *_: subscribed.append(True)
        client.on_pre_connect = lambda *_: setattr(client, "_port", self.next_port)
        client.reconnect_delay_set(0.1, 0.5)
        client.connect("127.0.0.1", node.port())
        client.loop_start()
        cleanup.callback(client.loop_stop)
        cleanup.callback(client.disconnect)
        wait_until(client.is_connected, "CONNACK")
        if topic_filter:
            client.subscribe(topic_filter, qos)
            wait_until(lambda: subscribed, "SUBACK")


def test_history_gives_way_on_every_node(cluster):
    settings = {"streams.topics": "s/#", "streams.maximum_streams": 3, "streams.maximum_total_bytes": 50_000}
    a, b = cluster.node(settings), cluster.node(settings)
    reader, publisher = b.connect("reader"), a.connect("publisher")
    reader.subscribe("$stream/followed")
    for number in range(6):
        publisher.publish(f"s/{number}", "x", 1)
    for _ in range(20):
        publisher.publish("s/5", "x" * 10_000, 1)

    def is_within_limits(node):
        streams = node.run(node.broker.streams.list())
        is_small = sum(stream.bytes for stream in streams) <= 50_000
        return is_small and [stream.name for stream in streams] == ["followed", "s/4", "s/5"]

    wait_until(lambda: is_within_limits(a) and is_within_limits(b))


def test_delays_limits_and_dead_letters_across_nodes(cluster):
    cluster.settings["queues.maximum_messages"] = 10
    a, b = cluster.node(), cluster.node()
    worker = b.connect("worker")
    worker.subscribe(GROUP, qos=1)
    assert a.run(a.broker.queues.publish("p", "q", "later", delay=0.7)) == {"q": 0}
    a.stop()
    (job,) = receive(worker, 1, payload=b"later")
    worker.ack(job, 0x80)
    a = cluster.node()
    wait_until(lambda: a.run(a.broker.queues.retry_dead_letters("q")), "the dead letter")
    (job,) = receive(worker, 1, payload=b"later")
    with pytest.raises(QuotaExceeded, match="share/g"):
        for _ in range(12):
            a.run(a.broker.queues.publish("p", "q", "x"))
    assert a.run(a.broker.queues.describe("q")).oldest <= offsets([job])[0]


def test_waiting_jobs_are_counted_and_deleted_on_any_node(cluster):
    def waiting(node):
        return {each.name: each.waiting for each in node.run(node.broker.queues.list())}

    a, b = cluster.node(), cluster.node()
    for queues in ("q", "q", ["q", "r"]):
        a.run(a.broker.queues.publish("p", queues, "later", delay=6000))
    assert waiting(a) == waiting(b) == {"q": 3, "r": 1}
    assert b.run(b.broker.queues.delete("q"))
    a.stop()
    later = cluster.node()
    wait_until(lambda: waiting(b) == waiting(later) == {"r": 1})


def test_replay_on_another_node_gives_each_job_once(cluster):
    async def read(node, answers, **options):
        queues = node.broker.queues
        seen = b""
        async with queues.subscribe("w", "q", group="g", in_flight=1, **options) as session:
            for answer in answers.split():
                (job,) = await take(session, 1)
                seen += job.message.payload
                if answer == "retry":
                    await job.retry(delay=0.01)
                elif answer == "dead":
                    await job.reject(requeue=False)
                    while not await queues.retry_dead_letters("q"):
                        await asyncio.sleep(0.01)
                else:
                    await job.ack()
        return seen

    a, b = cluster.node(), cluster.node()
    a.run(fill(a.broker, "q", 2))
    assert a.run(read(a, "ack retry dead ack")) == b"1222"
    a.run(a.broker.queues.publish("p", "q", "3"))
    assert b.run(read(b, "ack ack retry dead ack", seek="oldest")) == b"12333"


def test_hung_worker_gives_its_job_to_another_node(cluster):
    cluster.settings["queues.ack_wait"] = 0.3
    a, b = cluster.node(), cluster.node()
    hung, healthy = a.connect("hung"), b.connect("healthy")
    hung.subscribe(GROUP, qos=1)
    a.run(fill(a.broker, "q", 1))
    (job,) = receive(hung, 1)
    healthy.subscribe(GROUP, qos=1)
    assert offsets(receive(healthy, 1)) == [1]
    hung.ack(job)
    wait_until(lambda: a.run(progress(a.broker, "$share/g")) == (1, []), "the late acknowledgement")


def test_transient_cursor_lasts_as_long_as_its_session(cluster):
    cluster.settings["queues.transient_retention"] = 0
    a, b = cluster.node(), cluster.node()
    for name, options in (("kept", KEPT), ("gone", {})):
        client = a.connect(name, **options)
        client.subscribe("$queue/q", qos=1)
        client.disconnect()

    def names_after_expiry():
        b.run(b.broker.queues._service.membership.expire_transient())
        return [client.name for client in b.run(b.broker.queues.list_clients())]

    wait_until(
        lambda: not any(each.active for each in b.run(b.broker.queues.list_clients())), "both to leave"
    )
    wait_until(lambda: names_after_expiry() == ["kept"], "the expiry")


def test_transient_cursor_ends_with_an_expired_session_that_its_owner_has_not_deleted(cluster):
    a, b = cluster.node(), cluster.node({"queues.transient_retention": 0})
    for name, interval in (("kept", 7200), ("expired", 600)):
        client = a.connect(name, clean_start=False, session_expiry_interval=interval)
        client.subscribe("$queue/q", qos=1)
        client.disconnect()
    store_time = b.broker._core.store_time

    def names_an_hour_later():
        with patch.object(store_time, "now", return_value=store_time.now() + 3600):
            b.run(b.broker.queues._service.membership.expire_transient())
        return [client.name for client in b.run(b.broker.queues.list_clients())]

    wait_until(lambda: names_an_hour_later() == ["kept"], "the expiry")


def test_connected_worker_moves_to_another_node_without_an_error(cluster, caplog):
    a, b = cluster.node(), cluster.node()
    first = a.connect("worker", **KEPT)
    first.subscribe(GROUP, qos=1)
    second = b.connect("worker", session_present=True, **KEPT)
    first.expect_close(0x8E)
    a.connect().publish("$queue/q", "job", 1)
    second.expect("PUBLISH", payload=b"job")
    assert not [record for record in caplog.records if record.exc_info]


def test_poison_job_ends_five_workers_on_whichever_nodes_they_are(cluster):
    nodes = [cluster.node() for _ in range(3)]
    dead = nodes[0].connect("operator")
    dead.subscribe("$queue/q.dead", qos=1)
    nodes[0].connect().publish("$queue/q", "poison", 1)
    for number in range(5):
        worker = nodes[number % 3].connect(f"worker{number}")
        worker.subscribe(GROUP, qos=1)
        worker.expect("PUBLISH", payload=b"poison", timeout=WAIT_SECONDS)
        worker.drop()
    survivor = nodes[2].connect("survivor")
    survivor.subscribe(GROUP, qos=1)
    dead.expect("PUBLISH", payload=b"poison", timeout=WAIT_SECONDS)
    nodes[0].connect().publish("$queue/q", "next", 1)
    survivor.expect("PUBLISH", payload=b"next", timeout=WAIT_SECONDS)


@pytest.mark.parametrize("group", ["", "$share/g/"])
def test_hole_in_a_queue_is_logged_and_counted_once(cluster, caplog, group):
    node = cluster.node()
    publisher = node.connect()
    for payload in "abcde":
        publisher.publish("$queue/q", payload, 1)
    node.run(node.broker.queues.trim("q", 2))  # retention makes no hole
    node.stop()
    for sequence in (3, 4):
        assert cluster.server.api("STREAM.MSG.DELETE.MQ_STREAMS", seq=sequence)["success"]

    node = cluster.node({"http.listen": "127.0.0.1:0"})
    for name in ("first", "second"):
        reader = node.connect(name)
        reader.auto_ack = True
        reader.subscribe(f"{group.replace('g', name)}$queue/q", qos=1)
        assert [each.payload for each in receive(reader, 2)] == [b"b", b"e"]
    assert caplog.text.count("messages 3 to 4 of '$queue/q' are missing") == 1
    assert "\npybroker_cluster_lost_queue_messages_total 2" in node.get("/metrics")[1]
