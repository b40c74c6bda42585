"""Filter providers, and the rules that all subscribers share."""

from dataclasses import replace

import pytest

from broker import Message
from broker.core.filter_provider import FilterProvider
from broker.errors import MqttError
from broker.packet.packets import Publish, Suback, Subscribe, SubscribeRequest
from tests.support.made import hook
from tests.support.peer import Peer, memory_broker, run_async


class Replay(FilterProvider):
    exclusive = True

    def __init__(self, broker):
        self.events = []
        broker._core.subscriptions.add_provider("$replay/", self)

    def permission_filter(self, topic_filter):
        return topic_filter.partition("$replay/")[2]

    async def prepare(self, source, subscription, properties):
        options = dict(properties.get("user_property", ()))
        if options.get("refuse") == "prepare":
            raise MqttError("", 0x83, reason_string="prepare")
        return options

    def subscribed(self, subscriber, subscription, prepared):
        if prepared.get("refuse") == "subscribed":
            raise MqttError("", 0x83, reason_string="subscribed")
        self.events.append(("subscribed", subscription.topic_filter))

    def activate(self, subscriber, subscription):
        subscriber.deliver(Message("history"), subscription)

    def restored(self, session, subscription):
        self.events.append(("restored", subscription.topic_filter))

    def unsubscribed(self, subscriber, topic_filter):
        self.events.append(("unsubscribed", topic_filter))


@pytest.mark.parametrize("step", ["prepare", "subscribed"])
@run_async
async def test_provider_refuses_one_filter(step):
    async with memory_broker() as broker:
        Replay(broker)
        peer = Peer(broker)
        await peer.connect("c")
        requests = [SubscribeRequest("$replay/a"), SubscribeRequest("b")]
        peer.send(Subscribe(1, requests, {"user_property": [("refuse", step)]}))
        assert await peer.recv() == Suback(1, [0x83, 0], {"reason_string": step})
        assert list(broker.clients["c"].session.subscriptions) == ["b"]


@pytest.mark.parametrize("share", ["", "$share/g/"])
@run_async
async def test_provider_is_notified_of_subscribe_restore_and_unsubscribe(share, tmp_path):
    tenant = hook(
        on_subscribe=lambda client, request: replace(request, topic_filter=f"acme/{request.topic_filter}")
    )
    granted = f"{share}$replay/acme/a"
    async with memory_broker(hooks=tenant, store=tmp_path / "store") as broker:
        provider = Replay(broker)
        await broker.publish("$replay/acme/a", b"retained", retain=True)
        peer = Peer(broker)
        await peer.connect("c", properties={"session_expiry_interval": 600})
        await peer.subscribe(f"{share}$replay/a")
        assert (await peer.expect(Publish)).topic_name == "history"
        await broker.publish("$replay/acme/a")
        await peer.expect_nothing()
    assert provider.events == [("subscribed", granted)]

    broker = memory_broker(store=tmp_path / "store")
    provider = Replay(broker)
    async with broker:
        assert await broker.publish("$replay/acme/a") == 0x10
        await broker.delete_session("c")
    assert provider.events == [("restored", granted), ("unsubscribed", granted)]


@run_async
async def test_delivery_hooks_apply_to_the_retained_messages_of_a_local_subscription():
    rules = hook(
        can_read=lambda client_id, topic: topic != "secret",
        on_publish_deliver=lambda client_id, message: message.with_(payload=b"changed"),
    )
    async with memory_broker(hooks=rules) as broker:
        for topic in ("secret", "public"):
            await broker.publish(topic, b"x", retain=True)
        messages = broker.subscribe("#")
    assert [(each.topic_name, each.payload) async for each in messages] == [("public", b"changed")]
