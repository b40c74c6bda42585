"""The retained messages that a session is owed keep their place in its order, and no payload in memory."""

import asyncio
import gc
import tracemalloc
from collections import deque
from random import Random
from typing import get_args

import pytest

from broker import HookBase
from broker.config.limits import QueuePolicy
from broker.packet.packets import (
    Connect,
    Disconnect,
    Pingreq,
    Pingresp,
    Puback,
    Publish,
    Suback,
    Subscribe,
    SubscribeRequest,
)
from tests.support.broker_scenes import config
from tests.support.effort import case
from tests.support.peer import Peer, memory_broker, run_async, settle
from tests.support.waiting import until

TOPICS = [f"r/{number}" for number in range(40)]


class Storage(HookBase):
    """Returns new payloads for each call, as a database does."""

    def __init__(self):
        self.messages = {}
        self.calls = 0
        self.is_open = asyncio.Event()
        self.is_open.set()

    def store_retained(self, message):
        self.messages[message.topic_name] = message

    async def get_retained(self, topic_filter):
        self.calls += 1
        await self.is_open.wait()
        return [each.with_(payload=bytes(bytearray(each.payload))) for each in self.messages.values()]


@pytest.fixture(params=["memory", "store", "hook"])
def options(request, tmp_path):
    return {"memory": {}, "store": {"store": tmp_path / "db"}, "hook": {"hooks": [Storage()]}}[request.param]


async def publish(broker, payload, topics=TOPICS, qos=1, retain=False):
    await asyncio.gather(*(broker.publish(topic, payload, qos=qos, retain=retain) for topic in topics))


async def connect(broker, client_id="s", window=5):
    peer = Peer(broker)
    properties = {"session_expiry_interval": 100, "receive_maximum": window}
    peer.send(Connect(client_id, clean_start=False, properties=properties))
    assert (await peer.recv()).reason_code == 0
    return peer


async def subscribe_and_leave(broker, filters=TOPICS, client_id="s", qos=1):
    requests = [SubscribeRequest(each, qos) for each in [*filters, "end"]]
    peer = await connect(broker, client_id=client_id)
    peer.send(Subscribe(1, requests), Disconnect())
    while await peer.recv():
        pass
    await settle(broker, client_id)


async def receive(broker, peer):
    """Return each topic's payloads, up to a message that is published now."""
    await broker.publish("end", b"", qos=1)
    found = {}
    while (packet := await peer.expect(Publish)).topic_name != "end":
        found.setdefault(packet.topic_name, []).append(packet.payload.rstrip())
        if packet.qos:
            peer.send(Puback(packet.packet_id))
    return found


@pytest.mark.parametrize("size", [1, 20_000], ids=["small", "paged"])
@run_async
async def test_retained_value_precedes_newer_messages(options, size):
    async with memory_broker(config(), **options) as broker:
        await publish(broker, b"online", retain=True)
        await subscribe_and_leave(broker)
        await publish(broker, b"offline".ljust(size))
        (await connect(broker)).drop()
        peer = await connect(broker)
        await publish(broker, b"live")
        assert await receive(broker, peer) == {each: [b"online", b"offline", b"live"] for each in TOPICS}


@run_async
async def test_retained_value_precedes_a_newer_pipelined_run(options):
    last = TOPICS[-1]
    async with memory_broker(config(), **options) as broker:
        await publish(broker, b"old", retain=True)
        await subscribe_and_leave(broker)
        publisher = await connect(broker, "p")
        publisher.send(*(Publish(last, b"new", 1, packet_id=number) for number in range(1, 21)))
        for _ in range(20):
            await publisher.expect(Puback)
        assert (await receive(broker, await connect(broker)))[last] == [b"old", *[b"new"] * 20]


@run_async
async def test_retained_value_follows_messages_from_before_the_subscription(options):
    async with memory_broker(config(), **options) as broker:
        await subscribe_and_leave(broker, ["r/#"])
        await publish(broker, b"1")
        await publish(broker, b"2", retain=True)
        await subscribe_and_leave(broker)
        await publish(broker, b"3")
        found = await receive(broker, await connect(broker))
        assert found == {each: [b"1", b"2", b"2", b"3"] for each in TOPICS}


@run_async
async def test_replaced_value_arrives_only_as_a_live_message(options):
    async with memory_broker(config(), **options) as broker:
        await publish(broker, b"1", retain=True)
        await subscribe_and_leave(broker)
        await publish(broker, b"2")
        await publish(broker, b"3", retain=True)
        assert (await receive(broker, await connect(broker)))[TOPICS[-1]] == [b"2", b"3"]


@run_async
async def test_nearly_full_queue_does_not_block_the_retained_values():
    async with memory_broker(config(maximum_queued_bytes=100_000)) as broker:
        await publish(broker, b"1".ljust(30_000), TOPICS[-3:], retain=True)
        await subscribe_and_leave(broker)
        await publish(broker, b"2".ljust(20_000), TOPICS[-3:])
        peer = await connect(broker)
        found = set()
        while len(found) < 6:  # in any order
            packet = await peer.expect(Publish)
            peer.send(Puback(packet.packet_id))
            found.add((packet.topic_name, packet.payload.rstrip()))
        assert found == {(each, payload) for each in TOPICS[-3:] for payload in (b"1", b"2")}


@run_async
async def test_retained_values_that_were_queued_do_not_cost_the_order(options):
    """They fill half of the queue, but need not wait for the others."""
    async with memory_broker(config(maximum_queued_messages=20), **options) as broker:
        await publish(broker, b"old", retain=True)
        peer = await connect(broker)
        await peer.subscribe("r/#", "end", qos=1)
        await until(lambda: broker._core.sessions.get("s").queued_count == 10)
        peer.drop()
        await settle(broker, "s")
        await publish(broker, b"new", TOPICS[::10])
        found = await receive(broker, await connect(broker))
        assert found == {each: [b"old", b"new"] if each in TOPICS[::10] else [b"old"] for each in TOPICS}


class FastClient:
    """Acknowledges three messages for each one that is published."""

    def __init__(self, broker, window):
        self.broker = broker
        self.window = window
        self.expected = set()
        self.pending = deque()

    async def connect(self):
        self.peer = await connect(self.broker, window=self.window)
        self.pending.clear()

    async def drop(self):
        self.peer.drop()
        await settle(self.broker, "s")

    async def acknowledge(self, count):
        while count and (self.expected or self.pending):
            packet = self.pending.popleft() if self.pending else await self.peer.expect(Publish)
            self.expected.discard(packet.topic_name)
            self.peer.send(Puback(packet.packet_id))
            count -= 1
        self.peer.send(Pingreq())
        while not isinstance(packet := await self.peer.recv(), Pingresp):
            assert isinstance(packet, Publish), packet
            self.pending.append(packet)


@pytest.mark.parametrize("policy", get_args(QueuePolicy))
@pytest.mark.parametrize(
    "limit",
    [
        {"maximum_queued_messages": 2},
        {"maximum_queued_messages": 10},
        {"maximum_queued_bytes": 12_000},
        {"maximum_queued_bytes": 40_000},
    ],
    ids=str,
)
@pytest.mark.parametrize("seed", [case(each, quick=each == 0) for each in range(10)])
@run_async
async def test_order_never_costs_a_fast_client_a_message(options, policy, limit, seed):
    random = Random(f"{policy} {limit} {seed}")
    topics = [f"r/{number}" for number in range(90)]
    size = random.choice([1, 500, 2500])
    async with memory_broker(config(queue_full=policy, **limit), **options) as broker:
        await publish(broker, bytes(size), topics, retain=True)
        publisher = await connect(broker, "p")
        client = FastClient(broker, window=random.choice([1, 3, 20, 1000]))
        client.expected.update(topics)
        await client.connect()
        await client.peer.subscribe("live/#", qos=1)
        client.peer.send(Subscribe(2, [SubscribeRequest("r/#", 1)]))
        await client.peer.expect(Suback)
        for number in range(60):
            if number == 0 or random.random() < 0.1:
                await client.drop()
                await client.connect()
            await client.acknowledge(3)
            client.expected.add(f"live/{number}")
            assert await publisher.publish(f"live/{number}", bytes(random.choice([1, size])), qos=1) == 0
        await client.acknowledge(1000)
        assert not client.expected and not broker.stats.drops


@pytest.mark.parametrize("is_pipelined", [False, True])
@run_async
async def test_slow_hook_does_not_fill_the_queue(is_pipelined):
    storage = Storage()
    async with memory_broker(config(maximum_queued_messages=10), hooks=[storage]) as broker:
        await publish(broker, b"1", TOPICS[-1:], retain=True)
        await subscribe_and_leave(broker, [*(["r/+"] * 20), "live"])
        storage.is_open.clear()
        peer = await connect(broker, window=100)
        publisher = await connect(broker, "p")
        for _ in range(5):
            publisher.send(
                *(Publish("live", b"", 1, packet_id=n + 1) for n in range(8 if is_pipelined else 3))
            )
            for _ in range(8 if is_pipelined else 3):
                await publisher.expect(Puback)
        assert not broker.stats.drops
        while (await peer.expect(Publish)).topic_name != "live":
            pass


@pytest.mark.parametrize(("failures", "is_lost"), [(1, False), (2, False), (3, True)])
@run_async
async def test_failing_hook_is_asked_again_at_a_resume(failures, is_lost, monkeypatch, caplog):
    class Failing(Storage):
        failures = 0

        async def get_retained(self, topic_filter):
            if self.failures:
                self.failures -= 1
                raise ConnectionError
            return await super().get_retained(topic_filter)

    monkeypatch.setattr("broker.core.hook_retained.RETRY_SECONDS", (0.01, 0.02), raising=False)
    storage = Failing()
    topics = [f"r/{number}" for number in range(700)]
    async with memory_broker(config(), hooks=[storage]) as broker:
        await publish(broker, b"1", topics, retain=True)
        peer = await connect(broker)
        await peer.subscribe("end", "r/#", qos=1)
        await peer.expect(Publish)
        peer.drop()
        await settle(broker, "s")
        storage.failures = failures
        found = await receive(broker, await connect(broker))
    assert (len(found) < len(topics)) == is_lost
    assert ("client 's' must subscribe again" in caplog.text) == is_lost


@pytest.mark.parametrize("window", [30, 1000])
@pytest.mark.parametrize("size", [1, 20_000], ids=["small", "paged"])
@run_async
async def test_restart_during_a_resume_keeps_the_backlog_and_the_order(tmp_path, window, size):
    async with memory_broker(config(), store=tmp_path / "db") as broker:
        await publish(broker, b"1", retain=True)
        await subscribe_and_leave(broker)
        await publish(broker, b"2".ljust(size))
        peer = await connect(broker, window=window)
        sent = [(await peer.expect(Publish)).topic_name for _ in range(min(window, len(TOPICS)))]
        await broker.publish("other", b"commit", qos=1, retain=True)
        peer.drop()
    async with memory_broker(config(), store=tmp_path / "db") as broker:
        found = await receive(broker, await connect(broker))
    assert found == {each: [b"1", b"2"] if each in sent else [b"2"] for each in TOPICS}


@pytest.mark.parametrize("event", ["takeover", "unsubscribe", "failure"])
@run_async
async def test_backlog_arrives_whatever_interrupts_the_second_call_of_the_hook(event):
    storage = Storage()
    last = TOPICS[-1]
    async with memory_broker(config(), hooks=[storage]) as broker:
        await publish(broker, b"1", [last], retain=True)
        await subscribe_and_leave(broker, [*(["r/+"] * 20), last])
        await broker.unsubscribe_client("s", "r/+")
        await publish(broker, b"2", [last])
        storage.is_open.clear()
        storage.calls = 0
        peer = await connect(broker, window=100)
        await until(lambda: storage.calls, timeout=5)
        if event == "takeover":
            peer = await connect(broker)
        elif event == "unsubscribe":
            await broker.unsubscribe_client("s", last)
        else:
            storage.messages = None
        if event != "unsubscribe":
            storage.is_open.set()
        assert (await receive(broker, peer))[last][-1] == b"2"


@run_async
async def test_resumed_session_gets_the_provided_messages():
    async with memory_broker(config()) as broker:
        await publish(broker, b"1", retain=True)
        await subscribe_and_leave(broker, [*TOPICS, "$SYS/#"])
        assert len((await receive(broker, await connect(broker)))["$SYS/broker/version"]) == 1


@pytest.mark.parametrize("has_hook", [False, True])
@run_async
async def test_offline_sessions_keep_no_payloads(has_hook):
    sizes = []
    async with memory_broker(config(), hooks=[Storage()] * has_hook) as broker:
        tracemalloc.start()
        try:
            for number in range(8):
                for topic in TOPICS:
                    await broker.publish(topic, bytes(500_000), qos=0, retain=True)
                await subscribe_and_leave(broker, ["r/#"], f"viewer-{number}")
                await broker.sweep()
                gc.collect()
                sizes.append(tracemalloc.get_traced_memory()[0])
        finally:
            tracemalloc.stop()
    assert min(sizes[-2:]) - sizes[1] < 1_000_000


@pytest.mark.parametrize("has_hook", [False, True])
@run_async
async def test_waiting_searches_count_against_the_budget(has_hook, caplog):
    async with memory_broker(config(maximum_bytes=4 << 20), hooks=[Storage()] * has_hook) as broker:
        await publish(broker, b"1", [f"{'r' * 400}/{number}" for number in range(1000)], qos=0, retain=True)
        budget = broker._core.budget
        before = budget.used
        await subscribe_and_leave(broker, ["#"] * 3)
        assert budget.used > before + 8000
        peer = Peer(broker)
        await peer.connect("s", clean_start=True)
        peer.drop()
        gc.disable()  # the release must not wait for the collector
        try:
            await until(lambda: budget.used == before)
        finally:
            gc.enable()
        budget.reserve(budget.maximum * 5 // 8 - before)
        await subscribe_and_leave(broker, ["#"] * 60)
        assert "must subscribe again" in caplog.text
