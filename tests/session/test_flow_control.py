"""Slow, stalled and offline subscribers, as publishers and operators see them."""

import asyncio
import logging

import pytest

from broker import Version
from broker.errors import QuotaExceeded
from broker.packet.codec import encode
from broker.packet.packets import Puback, Publish, Pubrec
from tests.session.endpoint import Endpoint
from tests.session.make import Bench
from tests.support.broker_scenes import KEPT, config
from tests.support.peer import Clock, Peer, memory_broker, message_bytes, run_async, settle
from tests.support.wire import turns

LIMIT = 20_000


def payloads(count, size=700):
    return [(b"%d" % number).ljust(size) for number in range(count)]


@pytest.mark.parametrize("fast_lane", [True, False])
@pytest.mark.parametrize("topic_filter", ["t", "$share/g/t"])
@pytest.mark.parametrize(
    ("version", "qos", "window"),
    [(Version.MQTT_5, 1, 10), (Version.MQTT_5, 2, 10), (Version.MQTT_3_1_1, 1, 200)],
)
@run_async
async def test_slow_subscriber_gets_every_message(fast_lane, topic_filter, version, qos, window):
    clock = Clock()
    async with memory_broker(config(maximum_queued_bytes=LIMIT, fast_lane=fast_lane), clock=clock) as broker:
        subscriber = await Endpoint(broker, version).start("s", topic_filter)
        publisher = await Endpoint(broker, version).start("p")

        async def work_slowly(packet):
            await turns(10)
            clock.now += 20
            await broker.sweep()
            assert message_bytes(broker) < 2.5 * LIMIT

        sent = payloads(200)
        received, _ = await asyncio.gather(
            subscriber.consume(200, work_slowly), publisher.publish("t", sent, qos, window)
        )
        assert received == sent
        assert not broker.stats.dropped


@run_async
async def test_publishers_are_slowed_before_memory_runs_out():
    async with memory_broker(config(maximum_bytes=1_000_000)) as broker:
        subscribers = [await Endpoint(broker).start(f"s{n}", "t") for n in range(4)]
        publisher = await Endpoint(broker).start("p")
        sent = payloads(200, 5000)
        _, *received = await asyncio.gather(
            publisher.publish("t", sent, window=200), *(each.consume(200) for each in subscribers)
        )
        assert received == [sent] * 4
        assert await _reason_code(publisher, b"x" * 1_200_000) == 0x97, "it does not fit into the reserve"


async def _reason_code(endpoint, payload):
    endpoint.peer.send(Publish("t", payload, 1, packet_id=1))
    return (await endpoint.acknowledged.get()).reason_code


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("targets", ["ab", "ba"], ids=["to itself", "to each other"])
@run_async
async def test_clients_that_publish_and_subscribe_do_not_deadlock(qos, targets):
    async with memory_broker(config(maximum_queued_bytes=LIMIT)) as broker:
        clients = [await Endpoint(broker).start(name, name) for name in "ab"]
        sent = payloads(150)
        results = await asyncio.gather(
            *(each.consume(150) for each in clients),
            *(each.publish(topic, sent, qos) for each, topic in zip(clients, targets, strict=True)),
        )
        assert results[:2] == [sent, sent]


@run_async
async def test_client_may_wait_for_its_own_puback_before_acknowledging():
    async with memory_broker(config(maximum_queued_bytes=LIMIT)) as broker:
        worker = await Endpoint(broker).start("w", "#")
        publisher = await Endpoint(broker).start("p")

        async def reply(packet):
            if packet.topic_name == "request":
                await worker.publish("reply", [packet.payload], window=1)

        sent = payloads(100)
        received, _ = await asyncio.gather(worker.consume(200, reply), publisher.publish("request", sent))
        assert sorted(received) == sorted(sent * 2)


@run_async
async def test_client_that_floods_itself_is_refused():
    async with memory_broker(config(maximum_queued_bytes=LIMIT)) as broker:
        client = await Endpoint(broker).start("c", "t")
        client.peer.send(*(Publish("t", bytes(4 << 20), 1, packet_id=n) for n in range(1, 12)))
        while broker.stats.publish_received < 11:
            await turns()
        await client.consume(9)
        assert [(await client.acknowledged.get()).reason_code for _ in range(11)] == [0] * 9 + [0x97] * 2


@pytest.mark.parametrize("from_program", [False, True])
@run_async
async def test_stalled_subscriber_blocks_publishers_only_until_the_timeout(from_program, caplog):
    clock = Clock()
    async with memory_broker(config(maximum_queued_bytes=LIMIT), clock=clock) as broker:
        subscriber = await Endpoint(broker).start("stuck", "t")
        publisher = await Endpoint(broker).start("p")

        async def publish():
            for body in payloads(50):
                await (broker.publish("t", body, qos=1) if from_program else _reason_code(publisher, body))

        publishing = asyncio.create_task(publish())
        await turns(1000)
        clock.now += 29
        await broker.sweep()
        await turns(1000)
        assert not publishing.done()
        clock.now += 1
        await broker.sweep()
        await publishing
        assert broker.stats.dropped == {"queue_full": 30}
        slowed, stalled, dropped = caplog.messages
        assert ("'$program'" if from_program else "'p'") in slowed
        assert "'stuck'" in slowed and f"limits.maximum_queued_bytes = {LIMIT}" in slowed
        assert "'stuck'" in stalled and "limits.stall_timeout" in stalled
        assert "'stuck'" in dropped and f"limits.maximum_queued_bytes = {LIMIT}" in dropped

        assert await subscriber.consume(20) == payloads(20)
        await turns(10)
        received, _ = await asyncio.gather(subscriber.consume(50), publish())
        assert received == payloads(50), "the subscriber is protected again"


async def leave_session(broker, topic_filter="t"):
    peer = Peer(broker)
    await peer.connect("away", properties=KEPT)
    await peer.subscribe(topic_filter, qos=2)
    peer.drop()
    await settle(broker, "away")


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("topic_filter", ["t", "$share/g/t"])
@pytest.mark.parametrize(
    ("setting", "value"), [("maximum_queued_messages", 3), ("maximum_queued_bytes", 3500)]
)
@run_async
async def test_refuse_policy_answers_0x97(qos, topic_filter, setting, value, caplog):
    async with memory_broker(config(queue_full="refuse", **{setting: value})) as broker:
        await leave_session(broker, topic_filter)
        publisher = Peer(broker)
        await publisher.connect("p")
        assert [await publisher.publish("t", body, qos) for body in payloads(5)] == [0, 0, 0, 0x97, 0x97]
        assert broker.stats.dropped == {"refused": 2}
        [line] = caplog.messages
        assert "'away'" in line and f"limits.{setting} = {value}" in line
        with pytest.raises(QuotaExceeded):
            await broker.publish("t", bytes(700), qos=qos)


@pytest.mark.parametrize(
    "limits",
    [
        {"maximum_queued_messages": 14, "drop_beyond_count": True},
        {"maximum_queued_bytes": LIMIT, "queue_full": "drop_newest"},
    ],
)
@run_async
async def test_explicit_limits_drop_without_slowing(limits):
    async with memory_broker(config(**limits)) as broker:
        await Endpoint(broker).start("s", "t")
        publisher = await Endpoint(broker).start("p")
        await publisher.publish("t", payloads(30))
        assert broker.stats.dropped == {"queue_full": 11}


@run_async
async def test_offline_session_keeps_100000_small_messages():
    async with memory_broker() as broker:
        await leave_session(broker)
        publisher = Peer(broker)
        await publisher.connect("p")
        burst = b"".join(
            encode(Publish("t", bytes(200), 1, packet_id=n + 1), Version.MQTT_5) for n in range(1000)
        )
        for _ in range(100):
            publisher.send_raw(burst)
            for _ in range(1000):
                await publisher.expect(Puback)
        assert not broker.stats.dropped


@pytest.mark.parametrize(("count", "size"), [(3000, 900), (1, 15 << 20)])
@run_async
async def test_qos_0_burst_waits_for_a_late_reader(count, size):
    async with memory_broker() as broker:
        subscriber, publisher = Peer(broker), Peer(broker)
        await subscriber.connect("s")
        await subscriber.subscribe("t")
        await publisher.connect("p")
        sent = payloads(count, size)
        publisher.send(*(Publish("t", body) for body in sent))
        await publisher.expect_nothing()
        assert [(await subscriber.expect(Publish)).payload for _ in sent] == sent


@run_async
async def test_steady_upload_outlasts_the_timeouts():
    clock = Clock()
    async with memory_broker(config(), clock=clock) as broker:
        peer = Peer(broker)
        await peer.connect("c", keep_alive=10)
        packet = encode(Publish("t", bytes(200_000), 1, packet_id=1), Version.MQTT_5)
        for start in range(0, len(packet), 5500):
            peer.send_raw(packet[start : start + 5500])
            await turns()
            clock.now += 1
            await broker.sweep()
        await peer.expect(Puback)


@run_async
async def test_failed_pubrec_for_an_unknown_identifier_gets_no_answer():
    async with memory_broker() as broker:
        peer = Peer(broker)
        await peer.connect("c")
        peer.send_raw(bytes.fromhex("5003000180"))
        await peer.expect_nothing()


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b"\x16\x03\x01\x02\x00\x01", ["speaks TLS"]),
        (b"GET /mqtt HTTP/1.1\r\n", ["speaks HTTP"]),
        (b"\x10\xff\xff\xff\x7f\x00\x04MQTT\x05" + bytes(20), ["limits.maximum_packet_size"]),
        (b"", []),
    ],
)
@run_async
async def test_repeated_failed_connections_are_logged_once(data, expected, caplog):
    caplog.set_level(logging.INFO, "broker.client")
    async with memory_broker() as broker:
        for _ in range(5):
            peer = Peer(broker)
            if data:
                peer.send_raw(data)
            await turns()
            peer.drop()
            await turns()
    assert len(caplog.messages) == len(expected)
    assert all(text in line for text, line in zip(expected, caplog.messages, strict=True))


async def connect_subscriber(broker, topic_filter=None):
    peer = Peer(broker)
    await peer.connect("s", clean_start=False, properties={**KEPT, "receive_maximum": 5})
    if topic_filter:
        await peer.subscribe(topic_filter, qos=2)
    return peer


async def publish_without_waiting(broker, count):
    """Route *count* messages to "t". Twenty of them take a queue just over LIMIT."""
    tasks = [asyncio.create_task(broker.publish("t", body, qos=1)) for body in payloads(count)]
    await turns(20)
    for task in tasks:
        task.cancel()


async def advance(broker, clock, seconds):
    await turns(20)
    clock.now += seconds
    await broker.sweep()


@pytest.mark.parametrize(("reconnects", "dropped"), [(1, {}), (2, {"queue_full": 1})])
@run_async
async def test_only_the_first_reconnect_restarts_the_stall_timeout(reconnects, dropped):
    clock = Clock()
    async with memory_broker(config(maximum_queued_bytes=LIMIT), clock=clock) as broker:
        peer = await connect_subscriber(broker, "t")
        await publish_without_waiting(broker, 22)
        for _ in range(reconnects):
            peer.drop()
            await advance(broker, clock, 31)
            assert not broker._core.flow.congested, "an offline session must not disable the QoS 2 fast lane"
            peer = await connect_subscriber(broker)
        await publish_without_waiting(broker, 1)
        assert broker.stats.dropped == dropped

        peer.drop()
        await advance(broker, clock, 1)
        await Peer(broker).connect("s", clean_start=True)
        assert not broker._core.flow.offline


@pytest.mark.parametrize("fast_lane", [True, False])
@run_async
async def test_pubrec_counts_as_progress(fast_lane):
    clock = Clock()
    async with memory_broker(config(maximum_queued_bytes=LIMIT, fast_lane=fast_lane), clock=clock) as broker:
        peer = await connect_subscriber(broker, "t")
        publisher = await Endpoint(broker).start("p")
        await publisher.publish("t", payloads(5), qos=2)
        await publish_without_waiting(broker, 17)
        for _ in range(3):
            peer.send(Pubrec((await peer.expect(Publish)).packet_id))
            await advance(broker, clock, 20)
        await publish_without_waiting(broker, 1)
        assert not broker.stats.dropped


@run_async
async def test_worker_that_waits_for_a_withheld_puback_does_not_stall():
    clock = Clock()
    async with memory_broker(config(maximum_queued_bytes=LIMIT), clock=clock) as broker:
        worker = await Endpoint(broker).start("w", "#")
        await publish_without_waiting(broker, 40)

        async def reply(packet):
            if packet.topic_name == "t":
                await worker.publish("reply", [packet.payload], window=1)

        working = asyncio.create_task(worker.consume(80, reply))
        await advance(broker, clock, 15)
        assert await working == payloads(40) * 2


def test_time_in_which_a_subscriber_is_not_read_does_not_count_as_stalling():
    bench = Bench()
    flow = bench.session.context.flow
    client = bench.attach()
    bench.deliver(b"unacknowledged")
    flow.overflow(bench.session)
    for handler_running, seconds, is_consuming in [(False, 20, True), (True, 100, True), (False, 10, False)]:
        client.handler_running = handler_running
        bench.clock.now += seconds
        flow.sweep()
        assert flow.is_consuming(bench.session) is is_consuming


def test_long_full_queue_drops_its_oldest_qos_0_and_keeps_its_order():
    bench = Bench(queue_qos_0=True, maximum_queued_messages=20_003)
    backlog = payloads(20_000, 1)
    bench.deliver(b"oldest", qos=0)
    bench.deliver(*backlog)
    bench.deliver(*backlog, qos=0)
    bench.deliver(b"newest")
    assert bench.queued() == [*backlog, *backlog[-2:], b"newest"]
    bench.check_balance()


@pytest.mark.parametrize("other_member", [False, True])
@run_async
async def test_shared_member_keeps_its_excess_when_it_disconnects(other_member):
    async with memory_broker(config(maximum_queued_bytes=LIMIT)) as broker:
        if other_member:
            await leave_session(broker, "$share/g/t")
        peer = await connect_subscriber(broker, "$share/g/t")
        await publish_without_waiting(broker, 45)
        queued_bytes = message_bytes(broker)
        peer.drop()
        await settle(broker, "s")
        assert not broker.stats.dropped
        assert message_bytes(broker) == queued_bytes


@run_async
async def test_subscriber_that_stalled_before_its_queue_filled_gets_no_further_timeout():
    clock = Clock()
    async with memory_broker(config(maximum_queued_bytes=250_000), clock=clock) as broker:
        await Endpoint(broker).start("stuck", "t")
        await broker.publish("t", bytes(100_000), qos=1)
        for _ in range(3):
            await broker.sweep()
            clock.now += 15
        filling = asyncio.create_task(broker.publish("t", bytes(200_000), qos=1))
        await turns(20)
        await broker.sweep()
        await turns(20)
        assert filling.done()
