"""Retained messages that hooks store pass the same guards as those in the built-in store."""

import asyncio
import pickle
import random

import pytest

from broker import HookBase, Message, MqttError
from broker.packet.packets import Pingreq, Pingresp, Puback, Publish
from tests.support.made import hook
from tests.support.made import hook as make_hook
from tests.support.peer import WAIT, Clock, Peer, memory_broker, run_async
from tests.support.waiting import until

UNIX_SECONDS = 1_800_000_000.0


class Database(HookBase):
    """Keeps copies, returns all of them for any filter, and can wait before and after each access."""

    def __init__(self, seed=None):
        self.rows = {}
        self.gates = {}
        self.waiting = set()
        self.random = None if seed is None else random.Random(seed)

    async def pause(self, place=""):
        if place in self.gates:
            self.waiting.add(place)
            await self.gates[place].wait()
        for _ in range(self.random.randrange(30) if self.random else 0):
            await asyncio.sleep(0)

    async def store_retained(self, message):
        await self.pause("before write")
        self.rows[message.topic] = pickle.dumps(message)
        await self.pause("after write")

    async def get_retained(self, topic_filter):
        await self.pause("before read")
        found = list(self.rows.values())
        await self.pause("after read")
        return map(pickle.loads, found)


both_stores = pytest.mark.parametrize("make_hooks", [list, lambda: [Database()]], ids=["built-in", "hook"])


async def subscriber(broker, *topic_filters, qos=0, **fields):
    peer = Peer(broker)
    await peer.connect(**fields)
    await peer.subscribe(*topic_filters, qos=qos)
    return peer


async def received(peer):
    peer.send(Pingreq())
    packets = []
    while not isinstance(packet := await peer.recv(), Pingresp):
        packets.append((packet.topic_name, packet.payload))
    return packets


@pytest.mark.parametrize("payload", [b"new", b""])
@pytest.mark.parametrize("place", ["before read", "after read", "before write", "after write"])
@run_async
async def test_subscriber_gets_an_overlapping_update_once_and_last(place, payload):
    database = Database()
    async with memory_broker(hooks=[database]) as broker:
        await broker.publish("t", "old", retain=True)
        gate = database.gates[place] = asyncio.Event()
        if "read" in place:
            peer = await subscriber(broker, "t")
            pending = asyncio.create_task(broker.list_retained("t"))
            await asyncio.sleep(0)
            await broker.publish("t", payload, retain=True)
            gate.set()
            assert [each.payload for each in await pending] == ([payload] if payload else [])
        else:
            pending = asyncio.create_task(broker.publish("t", payload, retain=True))
            await until(lambda: database.waiting)
            peer = await subscriber(broker, "t")
            gate.set()
            await pending
        assert await received(peer) == [("t", b"old")] * (place == "before write") + [("t", payload)]


@pytest.mark.parametrize("seed", range(20))
@run_async
async def test_subscribers_and_store_end_on_the_last_routed_value(seed):
    database = Database(seed)

    async def publish(qos):
        peer = Peer(broker)
        await peer.connect()
        for number in range(4):
            await peer.publish(database.random.choice("ab"), f"{qos}.{number}".encode(), qos, retain=True)
        await peer.expect_nothing()

    async def subscribe(delay):
        for _ in range(delay):
            await database.pause()
        return await subscriber(broker, *database.random.choice(["#", "ab"]))

    async with memory_broker(hooks=[database]) as broker:
        witness = await subscriber(broker, "#")
        peers = await asyncio.gather(*map(subscribe, range(16)), *map(publish, range(3)))
        routed = await received(witness)
        assert len(routed) == 12
        assert {each.topic: each.payload for each in await broker.list_retained("#")} == dict(routed)
        for peer in filter(None, peers):
            packets = await received(peer)
            assert dict(packets) == dict(routed)
            for topic in "ab":
                positions = [routed.index(each) for each in packets if each[0] == topic]
                assert positions == sorted(positions)


@run_async
async def test_waiting_write_holds_up_no_other_topic():
    database = Database()
    gate = database.gates["after write"] = asyncio.Event()
    async with memory_broker(hooks=[database]) as broker:
        slow = asyncio.create_task(broker.publish("slow", "1", retain=True))
        await until(lambda: database.waiting)
        database.gates.clear()
        await broker.publish("quick", "1", retain=True)
        assert not slow.done()
        gate.set()
        await slow


@both_stores
@run_async
async def test_slow_subscriber_gets_no_replaced_value(make_hooks):
    topics = [f"t/{number}" for number in range(600)]
    async with memory_broker(hooks=make_hooks()) as broker:
        for topic in topics:
            await broker.publish(topic, "old", qos=1, retain=True)
        peer = await subscriber(broker, "#", qos=1, properties={"receive_maximum": 1})
        for topic in topics[:-1]:
            await broker.publish(topic, "new", qos=1, retain=True)
        values = {}
        while values != {**dict.fromkeys(topics, b"new"), topics[-1]: b"old"}:
            packet = await peer.expect(Publish)
            assert values.get(packet.topic_name) != b"new"
            values[packet.topic_name] = packet.payload
            peer.send(Puback(packet.packet_id))
        await peer.expect_nothing()


@both_stores
@run_async
async def test_every_reader_gets_only_matching_values(make_hooks):
    async with memory_broker(hooks=make_hooks()) as broker:
        for topic, payload in [("b/y", "1"), ("$app/x", "1"), ("gone/x", "1"), ("gone/x", ""), ("a/x", "1")]:
            await broker.publish(topic, payload, retain=True)
        assert await received(await subscriber(broker, "+/x")) == [("a/x", b"1")]
        assert [each.topic for each in await broker.list_retained("+/x")] == ["a/x"]
        async with broker.subscribe("+/x") as local, asyncio.timeout(WAIT):
            await broker.publish("live/x", "1", retain=True)
            assert {(await anext(local)).topic for _ in range(2)} == {"a/x", "live/x"}
        assert [each async for each in local] == []


@run_async
async def test_subscription_from_before_the_start_gets_the_values():
    rows = []
    database = hook(
        init=lambda broker: rows.append(Message("t", b"1")),
        store_retained=rows.append,
        get_retained=lambda topic_filter: rows,
    )
    broker = memory_broker(hooks=[database])
    local = broker.subscribe("t")
    closed = broker.subscribe("t")
    closed.close()
    async with broker, asyncio.timeout(WAIT):
        assert await anext(local) == Message("t", b"1", retain=True)
    assert [each async for each in closed] == []


@pytest.mark.parametrize("uptime", [5.0, 900_000.0])
@pytest.mark.parametrize("elapsed", [20, 61])
@run_async
async def test_expiry_survives_a_reboot(uptime, elapsed):
    database = Database()
    async with memory_broker(hooks=[database], clock=Clock(), wall=Clock(UNIX_SECONDS)) as broker:
        await broker.publish("t", "1", retain=True, properties={"message_expiry_interval": 60})
    assert pickle.loads(database.rows["t"]).expires_at == UNIX_SECONDS + 60
    wall = Clock(UNIX_SECONDS + elapsed)
    async with memory_broker(hooks=[database], clock=Clock(uptime), wall=wall) as broker:
        peer = await subscriber(broker, "t")
        if elapsed < 60:
            assert (await peer.expect(Publish)).properties["message_expiry_interval"] == 60 - elapsed
        await peer.expect_nothing()


@pytest.mark.parametrize("missing", ["store_retained", "get_retained", None])
@run_async
async def test_half_of_the_pair_is_logged_and_listed(missing, caplog):
    hooks = [hook(**{event: lambda _: ()}) for event in {"store_retained", "get_retained"} - {missing}]
    async with memory_broker(hooks=hooks) as broker:
        problems = [each.text for service in broker._core.services for each in service.problems()]
    assert problems == [text for text in caplog.messages if f"no hook has {missing}" in text]
    assert len(problems) == (missing is not None)


@pytest.mark.parametrize("call", ["list_retained", "get_retained", "delete_retained"])
@run_async
async def test_outage_is_not_taken_for_an_empty_store(call):
    def fail(_):
        raise ConnectionRefusedError

    async with memory_broker(hooks=[make_hook(get_retained=fail, store_retained=fail)]) as broker:
        with pytest.raises(MqttError):
            await getattr(broker, call)("t")
