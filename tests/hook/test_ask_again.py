"""`ask_again` withdraws the subscriptions that `on_subscribe` no longer grants."""

import asyncio

import pytest

from broker import BackgroundBroker, HookBase, Unavailable
from broker.packet.packets import Disconnect, Publish
from tests.cable.support import goodbye, pubsub, serve
from tests.support.peer import Peer, memory_broker, run_async
from tests.support.waiting import until

PERSISTENT = {"clean_start": False, "properties": {"session_expiry_interval": 600}}


class Rules(HookBase):
    def __init__(self):
        self.refused = set()
        self.asked = []
        self.is_down = False

    def on_subscribe(self, client, request):
        if self.is_down:
            raise Unavailable("the database is down")
        self.asked.append(request.topic_filter)
        return request.topic_filter not in self.refused


class WaitingRules(Rules):
    async def on_subscribe(self, client, request):
        await asyncio.sleep(0)
        return super().on_subscribe(client, request)


async def join(broker, *filters):
    peer = Peer(broker)
    assert (await peer.connect("ann", **PERSISTENT)).reason_code == 0
    if filters:
        await peer.subscribe(*filters, qos=1)
    return peer


async def leave(broker, peer):
    peer.drop()
    await until(lambda: "ann" not in broker.clients)


async def topics_until_marker(broker, peer):
    await broker.publish("marker", qos=1)
    topics = []
    while (topic := (await peer.expect(Publish)).topic_name) != "marker":
        topics.append(topic)
    return topics


@pytest.mark.parametrize("kind", [Rules, WaitingRules])
@run_async
async def test_connected_client_loses_the_subscription(kind):
    async with memory_broker(hooks=[rules := kind()]) as broker:
        peer = await join(broker, "news/#", "marker")
        rules.refused.add("news/#")
        broker.ask_again()
        if kind is WaitingRules:
            await until(lambda: len(rules.asked) == 4)
        await broker.publish("news/1", qos=1)
        assert await topics_until_marker(broker, peer) == []


@pytest.mark.parametrize("kind", [Rules, WaitingRules])
@pytest.mark.parametrize("restarts", [False, True])
@run_async
async def test_offline_client_loses_only_that_subscription_and_its_messages(kind, restarts, tmp_path):
    rules = kind()
    broker = memory_broker(hooks=[rules], store=tmp_path / "broker.db")
    async with broker:
        await leave(broker, await join(broker, "news/#", "news/public", "marker"))
        await broker.subscribe_client("ann", "assigned", qos=1)
        rules.refused |= {"news/#", "assigned"}
        broker.ask_again("ann")
        for topic in ("news/1", "news/public", "assigned"):
            await broker.publish(topic, qos=1)
        await broker.send("ann", "direct", qos=1)
        if restarts:
            await broker.stop()
            await broker.start()
        peer = await join(broker)
        await broker.publish("news/2", qos=1)
        assert await topics_until_marker(broker, peer) == ["news/public", "assigned", "direct"]

        await leave(broker, peer)
        rules.asked.clear()
        await join(broker)
        assert rules.asked == []


@run_async
async def test_outage_keeps_the_subscription_and_the_check():
    async with memory_broker(hooks=[rules := Rules()]) as broker:
        peer = await join(broker, "news/#", "kept", "marker")
        rules.is_down = True
        broker.ask_again()
        assert (await peer.expect(Disconnect)).reason_code == 0x83
        for topic in ("news/1", "kept"):
            await broker.publish(topic, qos=1)
        assert (await Peer(broker).connect("ann", **PERSISTENT)).reason_code == 0x83
        rules.is_down = False
        rules.refused.add("news/#")
        assert await topics_until_marker(broker, await join(broker)) == ["kept"]


@pytest.mark.parametrize("kind", [Rules, WaitingRules])
@run_async
async def test_hook_that_asks_again_comes_to_an_end(kind):
    class Restless(list):
        def append(self, topic_filter):
            super().append(topic_filter)
            assert len(self) < 10
            broker.ask_again()

    async with memory_broker(hooks=[rules := kind()]) as broker:
        peer = await join(broker, "marker")
        rules.asked = Restless()
        broker.ask_again()
        await until(lambda: rules.asked)
        assert await topics_until_marker(broker, peer) == []
        await peer.expect_nothing()
        assert rules.asked == ["marker"]


@run_async
async def test_cable_client_is_told_to_reconnect():
    async with serve(rules := Rules()) as server:
        refused = await server.subscriber(pubsub("news"))
        other = await server.subscriber(pubsub("other"))
        rules.refused.add("news")
        server.broker.ask_again()
        await server.broadcast("other", 1)
        assert await refused.receive() == goodbye("remote", True)
        assert await other.take(1) == [1]


def test_background_broker():
    with BackgroundBroker(listen="memory:", hooks=[rules := Rules()]) as background:
        peer = background.call(join(background.broker, "news/#", "marker"))
        rules.refused.add("news/#")
        background.ask_again()
        background.publish("news/1", qos=1)
        assert background.call(topics_until_marker(background.broker, peer)) == []
