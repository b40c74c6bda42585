"""A session that resumes gets the retained messages that its subscription is still owed."""

import gc
from contextlib import asynccontextmanager

import pytest

from broker import Message
from broker.core.source import PROGRAM
from broker.mqtt.client import Client
from broker.mqtt.retained_feed import RetainedFeed
from broker.packet.packets import (
    Connect,
    Disconnect,
    Pingreq,
    Pingresp,
    Puback,
    Publish,
    Subscribe,
    SubscribeRequest,
    Unsubscribe,
)
from tests.support.broker_scenes import config
from tests.support.made import hook
from tests.support.peer import Clock, Peer, memory_broker, run_async, settle
from tests.support.waiting import until

COUNT = 900  # more than a session queues at once
TOPICS = sorted(f"r/{number}" for number in range(COUNT))
PERSISTENT = {"clean_start": False, "properties": {"session_expiry_interval": 100, "receive_maximum": 10}}


def retain(broker, topics=TOPICS, qos=1):
    for topic in topics:
        broker._core.publishing.distribute(PROGRAM, Message(topic, b"on", qos, retain=True))


async def connect(broker, *packets):
    """Send CONNECT and *packets* in one write."""
    peer = Peer(broker)
    peer.send(Connect("s", **PERSISTENT), *packets)
    assert (await peer.recv()).reason_code == 0
    return peer


async def collect(broker, peer):
    """Acknowledge messages until the broker has no more, and return them."""
    found = []
    while True:
        client = broker.clients["s"]
        is_last_round = not (client.output.has_retained_feed or client.session.backlog_bytes)
        count = len(found)
        peer.send(Pingreq())
        while not isinstance(packet := await peer.recv(), Pingresp):
            if isinstance(packet, Publish):
                found.append(packet)
                if packet.qos:
                    peer.send(Puback(packet.packet_id))
        if is_last_round and len(found) == count:
            return found


async def resume(broker, *packets):
    """Return the topics that the next connection gets."""
    return sorted(each.topic_name for each in await collect(broker, await connect(broker, *packets)))


async def subscribe(broker):
    peer = await connect(broker)
    await peer.subscribe("r/#", qos=1)
    await until(lambda: broker._core.sessions.get("s").queued_count == 500, interval=0)
    return peer


@asynccontextmanager
async def interrupted(**options):
    """Yield a broker whose offline session has 510 of the messages, and is owed the others."""
    async with memory_broker(config(), **options) as broker:
        retain(broker)
        (await subscribe(broker)).drop()
        await settle(broker, "s")
        yield broker


@pytest.mark.parametrize("ending", ["cut", "DISCONNECT", "takeover", "kick"])
@pytest.mark.parametrize("has_store", [False, True])
@run_async
async def test_resumed_session_gets_each_message_once(ending, has_store, tmp_path):
    async with memory_broker(config(), **({"store": tmp_path / "db"} if has_store else {})) as broker:
        retain(broker)
        peer = await subscribe(broker)
        for _ in range(2):
            if ending == "cut":
                peer.drop()
            elif ending == "DISCONNECT":
                peer.send(Disconnect())
            elif ending == "kick":
                await broker.disconnect("s")
            if ending != "takeover":
                await settle(broker, "s")
                await broker.sweep()
            peer = await connect(broker)
        found = await collect(broker, peer)
    assert sorted(each.topic_name for each in found) == TOPICS and all(each.retain for each in found)


@pytest.mark.parametrize("qos", [0, 1])
@run_async
async def test_client_that_leaves_at_its_suback_gets_the_messages_of_all_filters(qos):
    async with memory_broker(config()) as broker:
        retain(broker, TOPICS[:40], qos)
        requests = [SubscribeRequest(topic, 1) for topic in TOPICS[:40]]
        peer = await connect(broker, Subscribe(1, requests), Disconnect())
        before = {each.topic_name async for each in read_to_the_end(peer) if not each.qos}
        assert sorted([*before, *await resume(broker)]) == TOPICS[:40]


async def read_to_the_end(peer):
    while packet := await peer.recv():
        if isinstance(packet, Publish):
            yield packet


@pytest.mark.parametrize(("retain_handling", "repeats"), [(0, 510), (1, 0), (2, 0)])
@run_async
async def test_repeated_subscribe_restarts_or_continues_with_its_options(retain_handling, repeats):
    async with interrupted() as broker:
        again = Subscribe(1, [SubscribeRequest("r/#", 0, retain_handling=retain_handling)])
        found = await collect(broker, await connect(broker, again))
    assert sorted({each.topic_name for each in found}) == TOPICS and len(found) == COUNT + repeats
    assert sum(each.qos for each in found) == 510


@run_async
async def test_program_that_subscribes_the_client_again_ends_no_feed():
    async with interrupted() as broker:
        await broker.subscribe_client("s", "r/#", qos=1)
        assert await resume(broker) == TOPICS


@pytest.mark.parametrize("event", ["user_may_receive", "can_read"])
@run_async
async def test_waiting_messages_obey_changed_rights(event):
    allowed = set(TOPICS)
    async with interrupted(hooks=[hook(**{event: lambda *arguments: arguments[-1] in allowed})]) as broker:
        allowed.intersection_update(TOPICS[::7])
        broker.ask_again()
        assert await resume(broker) == TOPICS[::7]


@run_async
async def test_waiting_messages_expire_or_are_deleted():
    clock = Clock()
    async with memory_broker(config(), clock=clock) as broker:
        publisher = Peer(broker)
        await publisher.connect("p")
        for index, topic in enumerate(TOPICS):
            properties = {"message_expiry_interval": 10 if index % 2 else 1000}
            await publisher.publish(topic, b"on", 1, retain=True, properties=properties)
        (await subscribe(broker)).drop()
        await settle(broker, "s")
        await broker.publish(TOPICS[-2], b"", qos=0, retain=True)
        clock.now += 11
        found = await collect(broker, await connect(broker))
    assert sorted(each.topic_name for each in found if not each.dup) == TOPICS[10:-2:2]  # ten were in flight


@pytest.mark.parametrize("by", ["client", "program"])
@run_async
async def test_unsubscribe_ends_the_waiting_messages(by):
    async with interrupted() as broker:
        assert count_objects(RetainedFeed) == 1
        packets = [Subscribe(2, [SubscribeRequest("r/#", 1, retain_handling=2)])]
        if by == "client":
            packets.insert(0, Unsubscribe(1, ["r/#"]))
        else:
            await broker.unsubscribe_client("s", "r/#")
            assert count_objects(RetainedFeed) == 0
        assert len(await resume(broker, *packets)) == 510


def count_objects(kind):
    gc.collect()
    return sum(type(each) is kind for each in gc.get_objects())


@run_async
async def test_waiting_messages_hold_no_connection_and_end_with_the_session():
    clock = Clock()
    clients = count_objects(Client)
    async with interrupted(clock=clock) as broker:
        await broker.sweep()
        await until(lambda: count_objects(Client) <= clients)
        assert count_objects(RetainedFeed) == 1
        clock.now += 101
        await broker.sweep()
        assert count_objects(RetainedFeed) == 0
        assert await resume(broker) == []
