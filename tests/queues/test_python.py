"""`broker.queues` and `broker.streams`."""

import asyncio

import pytest

from broker import ConfigError, Conflict, LeaseLost, Queues, QuotaExceeded, SessionActive, TopicNameInvalid
from broker.errors import ClientIdentifierNotValid
from tests.queues.helpers import fill, is_idle, progress, settings, take
from tests.support.broker_scenes import config
from tests.support.durable import Machine
from tests.support.peer import Clock, memory_broker, run_async


def indexes(deliveries):
    return [delivery.offset for delivery in deliveries]


@run_async
async def test_session_reads_several_queues_in_turn():
    async with memory_broker() as broker:
        queues = broker.queues
        await fill(broker, "a", 3)
        assert await queues.publish("shop", ["a", "b", "a"], "both") == {"a": 4, "b": 1}
        async with queues.subscribe("c", "a", in_flight=2) as session:
            await session.add("b")
            got = await take(session, 3)
            assert [(each.queue, each.index) for each in got] == [("a", 1), ("b", 1), ("a", 2)]
            assert (got[1].message.topic_name, got[1].message.payload) == ("$queue/b", b"both")
            assert await is_idle(session)
            await got[2].ack_all()
            assert not await got[0].ack()
            assert indexes(await take(session, 1)) == [3]
            await session.remove("a")
            assert await is_idle(session)
            for call in (queues.unregister("c"), queues.forget("c", "b"), anext(queues.subscribe("c", "a"))):
                with pytest.raises(SessionActive):
                    await call
            assert await queues.forget("c", "a")
        with pytest.raises(LeaseLost):
            await got[1].ack()
        assert await progress(broker, "c") == (0, [1])
        assert [len(await queues.list_clients(queue)) for queue in "ab"] == [0, 1]
        assert [await queues.unregister("c") for _ in range(2)] == [True, False]


@run_async
async def test_ack_wait_redelivers_and_a_late_ack_counts():
    clock = Clock()
    async with memory_broker(clock=clock) as broker, broker.queues.subscribe("c", "q") as session:
        await fill(broker, "q", 2)
        slow, _ = await take(session, 2)
        clock.now += 30
        await broker.sweep()
        assert await slow.ack()
        (again,) = await take(session, 1)
        assert (again.index, again.redelivered) == (2, 1)


@run_async
async def test_full_dead_queue_loses_nothing():
    clock = Clock()
    config = settings(overflow="reject", retention_for=("q.dead = 1:1MiB:7d",))
    async with memory_broker(config, clock=clock) as broker, broker.queues.subscribe("c", "q") as session:
        await fill(broker, "q", 2)
        for delivery in await take(session, 2):
            await delivery.reject(requeue=False)
        assert await progress(broker, "c") == (1, [2])
        assert await broker.queues.trim("q.dead", 2) == 1
        clock.now += 1
        await broker.sweep()
        assert await progress(broker, "c") == (2, [])
        assert (await broker.queues.describe("q.dead")).newest == 2


@run_async
async def test_one_racing_expect_wins(tmp_path):
    async with Machine(tmp_path) as machine:
        racers = (machine.broker.queues.publish(f"p{n}", "q", "x", expect=0) for n in range(8))
        winner, *losers = await asyncio.gather(*racers, return_exceptions=True)
        assert winner == {"q": 1}
        assert all(isinstance(each, Conflict) for each in losers)


@run_async
async def test_retention_of_clients_messages_and_queues(tmp_path):
    async with Machine(tmp_path, settings(maximum_age=100, expiry=100)) as machine:
        queues = machine.broker.queues
        first = await queues.register("kept", persistent=False)
        machine.pass_time(5)
        assert (await queues.register("kept", persistent=True)).defined_at == first.defined_at
        await queues.register("idle", persistent=False)
        await fill(machine.broker, "q", 3)
        async with queues.subscribe("active", "q"):
            await machine.advance(86401)
            assert [client.name for client in await queues.list_clients()] == ["active", "kept"]
            queue = await queues.describe("q")
            assert (queue.newest, queue.oldest) == (3, 4)
        await machine.advance(86401)
        assert [client.name for client in await queues.list_clients()] == ["kept"]
        assert await queues.list() == []


@run_async
async def test_subscriptions_continue_when_a_deleted_queue_returns():
    async with memory_broker() as broker, broker.queues.subscribe("c", "q") as session:
        await fill(broker, "q", 3)
        (old,) = await take(session, 1)
        assert await broker.queues.delete("q")
        await broker.sweep()
        assert await is_idle(session)
        assert not await broker.queues.delete("q")
        await fill(broker, "q", 1)
        (new,) = await take(session, 1)
        assert new.index == 1 and new.epoch != old.epoch
        assert not await old.ack()
        assert await progress(broker, "c") == (0, [1])


@run_async
async def test_follower_of_a_deleted_stream_misses_nothing():
    async with memory_broker() as broker, broker.streams.subscribe("t") as records:
        await broker.publish("t", "deleted")
        await broker.streams.delete("t")
        await broker.publish("t", "new")
        assert [(each.offset, each.message.payload) for each in await take(records, 1)] == [(1, b"new")]


@pytest.mark.parametrize("limit", [{"maximum_queues": 1}, {"maximum_clients": 1}])
@run_async
async def test_subscription_over_a_limit_leaves_no_trace(limit):
    async with memory_broker(settings(**limit)) as broker:
        first = await broker.queues.register("first")
        with pytest.raises(QuotaExceeded, match=next(iter(limit))):
            await anext(broker.queues.subscribe("c", ["a", "b"]))
        assert (await broker.queues.list(), await broker.queues.list_clients()) == ([], [first])


@run_async
async def test_replay_from_disk_joins_live_messages_without_a_gap(tmp_path):
    async with Machine(tmp_path, settings(streams={"maximum_messages": 0})) as machine:
        stream = await machine.broker.streams.record("t")
        for _ in range(1500):
            await machine.broker.publish("t", "old")
        await machine.stop()
        seen = []
        async for record in machine.broker.streams.subscribe("t", start=3, epoch=stream.epoch):
            seen.append(record.offset)
            if record.offset % 4 == 0:
                await machine.broker.publish("t", "new")
            if record.offset == 1999:
                await machine.broker.stop()  # ends the loop
        assert seen == list(range(3, 2000))


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (("p", "a,b", b""), TopicNameInvalid),
        (("p", "a\n", b""), TopicNameInvalid),
        (("p", [], b""), TopicNameInvalid),
        (("p", [1], b""), TypeError),
        (("p", "q", {}), TypeError),
        (("", "q", b""), ClientIdentifierNotValid),
    ],
)
@run_async
async def test_bad_publish_arguments(arguments, error):
    async with memory_broker() as broker:
        with pytest.raises(error):
            await broker.queues.publish(*arguments)
        assert await broker.queues.list() == []


@pytest.mark.parametrize(
    ("key", "value"),
    [
        *(("rules", rule) for rule in ("orders", "a/#/b=q", "a=b c", "$queue/a=b")),
        *(("retention_for", rule) for rule in ("q=1:2", "q=-1:0:0", "q=0:big:0", "$queue/q=0:0:0")),
    ],
)
def test_bad_rules(key, value):
    with pytest.raises(ConfigError, match=f"queues.{key}"):
        Queues(**{key: (value,)})


@pytest.mark.parametrize("name", ["", "a b", "ü", "@a", "a,", "x" * 256, "a," * 1000 + "a"], ids=range(7))
@run_async
async def test_broker_publish_treats_an_invalid_queue_name_as_an_ordinary_topic(name):
    async with memory_broker() as broker:
        await broker.publish(f"$queue/{name}", "retained", retain=True)
        async with broker.subscribe("$queue/#") as messages:
            for qos in range(3):
                await broker.publish(f"$queue/{name}", str(qos), qos=qos)
            assert [each.payload for each in await take(messages, 4)] == [b"retained", b"0", b"1", b"2"]
        assert await broker.queues.list() == []


@run_async
async def test_acknowledged_messages_do_not_exhaust_memory_without_a_store():
    async with memory_broker(config(maximum_bytes=16 << 20)) as broker:
        await broker.queues.publish("p", ["unread", "half-read"], "kept")
        for name in ("slow", "fast"):
            async with broker.queues.subscribe(name, "half-read") as session:
                (delivery,) = await take(session, 1)
                if name == "fast":
                    await delivery.ack()
        async with broker.queues.subscribe("c", "q") as session:
            for _ in range(200):
                await broker.queues.publish("p", "q", bytes(100_000))
                await (await anext(session)).ack()
        assert [(await broker.queues.describe(name)).oldest for name in ("unread", "half-read")] == [1, 1]
        with pytest.raises(QuotaExceeded):
            await asyncio.gather(*(broker.queues.publish("p", "q", bytes(100_000)) for _ in range(110)))
        assert (await broker.queues.describe("q")).oldest <= 201


@run_async
async def test_broker_publish_to_a_queue_can_also_retain():
    async with memory_broker() as broker:
        await broker.publish("$queue/jobs", "kept", retain=True)
        async with broker.subscribe("$queue/#") as messages:
            assert [each.payload for each in await take(messages, 1)] == [b"kept"]
        assert len(await broker.queues.list()) == 1
