"""Order, concurrency, retries and durability of handlers, in the broker's process and in others."""

import asyncio
import random
import threading
from collections import defaultdict
from unittest.mock import Mock

import aiomqtt
import pytest

from broker import (
    BackgroundBroker,
    Broker,
    Capacity,
    Config,
    Message,
    NotAuthorized,
    Permissions,
    Queues,
    RemoteBroker,
    Router,
)
from broker.app import schedule
from broker.errors import MqttError
from broker.packet.packets import Pingreq, Puback, Publish, Suback, Subscribe, SubscribeRequest
from broker.queues.handlers.names import SHARED, handler_filter, handler_log_name
from broker.runtime.backoff import Backoff
from tests.app.support import ANY_PORT, application, device, start_application
from tests.support.peer import Peer, memory_broker, run_async, settle
from tests.support.ports import free_port
from tests.support.waiting import until

FORMS = pytest.mark.parametrize("form", ["embedded", "remote"])
NO_SWEEPS = Config(capacity=Capacity(sweep_interval=0))


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    monkeypatch.setattr(schedule, "RETRY_DELAYS", Backoff(0.01, 0.02))


async def dead_letters(broker, count):
    async with asyncio.timeout(30):
        while True:
            names = [each.name for each in await broker.queues.list() if each.name.endswith(".dead")]
            if names and len(letters := await broker.queues.dead_letters(names[0][:-5])) == count:
                return names[0][:-5], letters
            await asyncio.sleep(0.01)


@FORMS
@run_async
async def test_topics_keep_their_order_through_failures_with_bounded_concurrency(form, tmp_path):
    chance = random.Random(1)
    seen = defaultdict(list)
    running = set()
    peak = 0
    async with application(form, store=tmp_path / "db") as (broker, app):

        @app.on("{name}/n", concurrency=3, attempts=50)
        async def handle(name: str, number: int):
            nonlocal peak
            running.add(name)
            peak = max(peak, len(running))
            await asyncio.sleep(chance.random() / 500)
            running.remove(name)
            if chance.random() < 0.1:
                raise chance.choice([OSError, asyncio.CancelledError, SystemExit])
            seen[name].append(number)

        await start_application(app)
        await asyncio.gather(*(broker.publish(f"{n % 10}/n", n // 10, qos=1) for n in range(300)))
        await until(lambda: sum(map(len, seen.values())) == 300)
    assert all(numbers == list(range(30)) for numbers in seen.values())
    assert peak == 3


@FORMS
@run_async
async def test_failing_message_becomes_a_dead_letter_that_can_be_retried(form, caplog):
    calls = []
    async with application(form) as (broker, app):

        @app.on("{name}", attempts=3)
        def handle(name: str, text: str):
            calls.append(text)
            if text == "bad" and calls.count("bad") <= 3:
                raise StopIteration

        await start_application(app)
        await broker.publish("a", "bad", qos=1)
        await broker.publish("a", "next", qos=1)
        queue, [letter] = await dead_letters(broker, 1)
        await until(lambda: "next" in calls)
        assert (letter.message.topic, letter.message.text) == ("a", "bad")
        assert await broker.queues.retry_dead_letters(queue) == 1
        await until(lambda: len(calls) == 5)
    assert calls == ["bad", "bad", "bad", "next", "bad"]
    assert "handler handle failed on the message on 'a' (attempt 3 of 3); it is a dead letter" in caplog.text
    assert "StopIteration" in caplog.text


@FORMS
@run_async
async def test_blocked_function_holds_up_neither_the_broker_nor_other_topics(form):
    released = threading.Event()
    done = []
    async with application(form) as (broker, app):

        @app.on("{name}", concurrency=2)
        def handle(name: str):
            assert name == "quick" or released.wait(60)
            done.append(name)

        await start_application(app)
        async with device(broker) as client:
            await client.publish("slow", qos=1)
            await client.publish("quick", qos=2)
        await until(lambda: done)
        released.set()
    assert done == ["quick", "slow"]


@run_async
async def test_stop_finishes_the_running_call_and_the_next_start_does_the_rest(tmp_path):
    broker = Broker(listen=[], store=tmp_path / "db")
    queues = broker.queues
    seen = []

    @broker.on("n")
    async def handle(number: int):
        await asyncio.sleep(0.01)
        await broker.publish("last", number, retain=True, qos=1)
        seen.append(number)

    async with broker:
        await asyncio.gather(*(broker.publish("n", number, qos=1) for number in range(40)))
    while len(seen) < 40:
        async with broker:
            assert [each.name for each in await queues.list()] == ["@app/handle/n"]
            await asyncio.sleep(0.05)
    assert seen == list(range(40))


@run_async
async def test_call_that_outlasts_the_grace_time_is_repeated(tmp_path, caplog):
    broker = Broker(Config(capacity=Capacity(grace_time=0.05)), listen=[], store=tmp_path / "db")
    calls = []

    @broker.on("n")
    async def handle():
        calls.append(1)
        await asyncio.sleep(3600)

    async with broker:
        await broker.publish("n", qos=1)
        await until(lambda: calls)
    async with broker:
        await until(lambda: len(calls) == 2)
    assert "handler handle was still busy with 1 messages" in caplog.text


@run_async
async def test_stop_without_a_store_counts_the_unfinished_messages(caplog):
    broker = Broker(listen=[])

    @broker.on("n", attempts=10**6)
    def handle():
        raise OSError

    async with broker:
        for _ in range(3):
            await broker.publish("n")
    assert "have not finished 3 messages" in caplog.text


def test_wills_of_a_stop_reach_the_handler_after_the_next_start(tmp_path):
    broker = BackgroundBroker(listen=ANY_PORT, store=tmp_path / "db")
    gone = threading.Event()
    broker.on("status")(lambda: gone.set())

    async def stop_while_connected():
        async with device(broker, will=aiomqtt.Will("status", "offline", 1)):
            await asyncio.to_thread(broker.stop)

    broker.start()
    asyncio.run(stop_while_connected())
    with broker:
        assert gone.wait(30)


@pytest.mark.parametrize("attempts", [1, 10**6])
@run_async
async def test_renamed_handler_leaves_a_reported_backlog_that_does_not_grow(attempts, tmp_path, caplog):
    def make(name, function):
        broker = Broker(NO_SWEEPS, listen=[], store=tmp_path / "db")
        broker.on("n", name=name, attempts=attempts)(function)
        return broker

    async with make("old", lambda: 1 / 0) as broker:
        await broker.publish("n", "kept", qos=1)
        await until(lambda: "ZeroDivisionError" in caplog.text)
    async with make("new", lambda: None) as broker:
        await broker.publish("n", qos=1)
        await broker.sweep()
        assert (await broker.queues.describe("@app/old/n")).newest == 1
    assert "1 messages wait in the queue @app/old/n or among its dead letters" in caplog.text

    seen = []
    async with make("old", lambda data: seen.append(data)) as broker:
        await broker.queues.retry_dead_letters("@app/old/n")
        await until(lambda: seen == [b"kept"])
    async with make("newer", lambda: None) as broker:
        await broker.sweep()
        assert "@app/old/n" not in [each.name for each in await broker.queues.list()]


@pytest.mark.parametrize("messages", [0, 1])
@run_async
async def test_handler_that_is_still_stopping_leaves_no_reported_backlog(messages, caplog):
    now = 0.0
    calls = []
    may_finish = asyncio.Event()
    router = Router()

    @router.on("n")
    async def count():
        calls.append(now)
        await may_finish.wait()

    broker = Broker(NO_SWEEPS, listen=[], clock=lambda: now)
    broker.include(router)
    async with broker:
        for _ in range(messages):
            await broker.publish("n", qos=1)
        await until(lambda: len(calls) == messages)
        broker.exclude(router)
        await broker.sweep()
        may_finish.set()
        async with asyncio.timeout(60):
            while await broker.queues.list():
                await asyncio.sleep(0.01)
                now += 5
                await broker.sweep()
    assert "no longer has that handler" not in caplog.text


@run_async
async def test_queue_of_absent_workers_is_kept_reported_trimmed_and_can_be_deleted(tmp_path, caplog):
    now = 0.0
    seen = []
    broker = Broker(NO_SWEEPS, listen=ANY_PORT, store=tmp_path / "db", clock=lambda: now)

    def worker():
        remote = RemoteBroker(broker.addresses[0])
        remote.on("+/n", name="count")(lambda data: seen.append(data))
        return remote

    async with broker, worker():
        pass
    async with broker:
        await broker.publish("a/n", "1", qos=1)
        await broker.sweep()
        now += 61
        await broker.sweep()
        assert "1 messages wait in the queue @on/count/*/n, and its handler has finished none" in caplog.text
        assert "No worker is attached" in caplog.text and "delete the queue" in caplog.text
        async with worker():
            await until(lambda: seen == [b"1"])
        now += 61
        await broker.sweep()
        assert (await broker.queues.describe("@on/count/*/n")).bytes == 0
        await broker.queues.delete("@on/count/*/n")
        await broker.publish("a/n", "2", qos=1)
        assert await broker.queues.list() == []


@run_async
async def test_workers_share_the_topics_and_keep_their_order_while_they_come_and_go():
    seen = defaultdict(list)
    counts = defaultdict(int)
    async with Broker(listen=ANY_PORT) as broker:

        def worker(label):
            remote = RemoteBroker(broker.addresses[0])

            @remote.on("{name}/n")
            async def handle(name: str, number: int):
                await asyncio.sleep(0.001)
                seen[name].append(number)
                counts[label] += 1

            return remote

        async def publish(numbers):
            for number in numbers:
                for name in range(40):
                    await broker.publish(f"{name}/n", number, qos=1)

        async with worker("first"):
            await publish(range(40))
            async with worker("second"):
                await publish(range(40, 80))
                await until(lambda: counts["second"] > 50)
            await until(lambda: sum(counts.values()) >= 3200)
    assert all(numbers == list(range(80)) for numbers in seen.values())


@run_async
async def test_worker_continues_after_the_broker_restarts(tmp_path):
    seen = []
    address = f"tcp://127.0.0.1:{free_port()}"
    async with Broker(listen=address, store=tmp_path / "db"):
        remote = RemoteBroker(address)

        @remote.on("n")
        async def handle(number: int):
            await asyncio.sleep(0.005)
            seen.append(number)

        await remote.start()
        await asyncio.gather(*(remote.publish("n", number, qos=1) for number in range(100)))
    async with Broker(listen=address, store=tmp_path / "db"):
        await remote.publish("n", 100, qos=2)
        await until(lambda: 100 in seen)
        await remote.stop()
    assert list(dict.fromkeys(seen)) == list(range(101))


@FORMS
@run_async
async def test_expired_message_is_not_handled(form):
    seen = []
    async with application(form) as (broker, app):

        @app.on("n")
        async def handle(message: Message):
            seen.append(message.text)
            await asyncio.sleep(1.1 if message.text == "first" else 0)

        await start_application(app)
        await broker.publish("n", "first")
        await broker.publish("n", "stale", properties={"message_expiry_interval": 1})
        await broker.publish("n", "last")
        await until(lambda: "last" in seen)
    assert seen == ["first", "last"]


@run_async
async def test_clients_cannot_create_read_or_fill_the_queues_of_handlers():
    broker = Broker(listen=ANY_PORT)
    broker.login(lambda user_name: user_name == "admin" or Permissions(subscribe="#"))
    broker.on("n", name="own")(lambda: None)
    async with broker:
        tenant = RemoteBroker(broker.addresses[0], user_name="tenant")
        tenant.on("#")(lambda: None)
        with pytest.raises(
            NotAuthorized, match=r"refused the subscription.*allowed to read '#' and '\$queue/@on/.*/#'"
        ):
            await tenant.start()
        async with device(broker, username="admin") as client:
            for topic_filter in ("$share/handlers/$queue/@app/own/n", "$queue/@on/x/**"):
                assert (await client.subscribe(topic_filter))[0].is_failure
        with pytest.raises(MqttError, match="takes no jobs"):
            await broker.queues.publish("me", "@app/own/n", "x")
        assert [each.name for each in await broker.queues.list()] == ["@app/own/n"]


@pytest.mark.parametrize("topic_filter", ["#", "+/a b/*/**", '/,"%41//', "é/x.dead", "$SYS/+", "a\\/\n"])
def test_queue_name_keeps_any_filter(topic_filter):
    log_name = handler_log_name(SHARED, "a/<b>", topic_filter)
    assert handler_filter(log_name) == topic_filter
    assert handler_filter(log_name + ".dead") is None


@pytest.mark.parametrize("seed", range(5))
@run_async
async def test_no_topic_is_with_two_workers_while_they_crash(seed):
    dice = random.Random(seed)
    held = {}  # by worker: the packets that it has not acknowledged
    done = defaultdict(list)

    async def join(name):
        peer = Peer(broker)
        await peer.connect(name)
        await peer.subscribe("$share/handlers/$queue/@on/h/*", qos=1)
        held[name, peer] = []

    async with memory_broker(Config(queues=Queues(maximum_deliveries=0, in_flight=9, ack_wait=0))) as broker:
        for name in "abc":
            await join(name)
        for number in range(120):
            await broker.publish(str(number % 6), number // 6, qos=1)
        for _ in range(5000):
            name, peer = worker = dice.choice(list(held))
            peer.send(Pingreq())
            while isinstance(packet := await peer.recv(), Publish):
                held[worker].append(packet)
            topics = [topic for packets in held.values() for topic in {each.topic_name for each in packets}]
            assert len(topics) == len(set(topics))
            if dice.random() < 0.1:
                del held[worker]
                peer.drop()
                await settle(broker, name)
                await join(name)
            elif held[worker]:
                packet = held[worker].pop(0)
                done[packet.topic_name].append(int(packet.payload))
                peer.send(Puback(packet.packet_id))
                await asyncio.sleep(0)
            if sum(map(len, done.values())) == 120:
                break
    assert list(done.values()) == [list(range(20))] * 6


@run_async
async def test_workers_share_unanswered_messages_that_are_only_on_disk(tmp_path):
    async def join(name, window):
        peer = Peer(broker)
        await peer.connect(name)
        options = {"user_property": [("in-flight", str(window))]}
        peer.send(Subscribe(1, [SubscribeRequest("$share/handlers/$queue/@on/h/*", 1)], options))
        await peer.expect(Suback)
        return peer

    async def work(peer):
        while True:
            packet = await peer.expect(Publish)
            done.append(int(packet.payload))
            peer.send(Puback(packet.packet_id))

    async with memory_broker(store=tmp_path / "db") as broker:
        first = await join("first", 41)
        for number in range(41):
            await broker.publish(str(number), number, qos=1)
            last = await first.expect(Publish)
        first.send(Puback(last.packet_id))  # the cursor is saved, with the others outstanding
        await first.expect_nothing()
    done = []
    async with memory_broker(store=tmp_path / "db") as broker:
        store = broker._core.journal.store
        store.read_chunks = reads = Mock(wraps=store.read_chunks)
        workers = [await join(name, 2) for name in "ab"]
        tasks = [asyncio.create_task(work(peer)) for peer in workers]
        await until(lambda: len(done) == 40)
        for task in tasks:
            task.cancel()
    assert sorted(done) == list(range(40))
    assert 0 < reads.call_count < 10


@pytest.mark.parametrize(
    "report", ["{", "7", '{"calls": -1}', '{"order": "a"}', '{"origin": 1}', "[" * 5000], ids=range(6)
)
@run_async
async def test_invalid_report_of_a_worker_is_refused(report):
    async with memory_broker() as broker:
        peer = Peer(broker)
        await peer.connect("worker")
        options = {"user_property": [("handler", report)]}
        peer.send(Subscribe(1, [SubscribeRequest("$share/handlers/$queue/@on/h/*", 1)], options))
        assert "invalid handler" in (await peer.expect(Suback)).properties["reason_string"]
