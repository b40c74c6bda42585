"""Sessions, subscriptions and retained messages, managed from Python."""

import asyncio

import pytest

from broker import (
    Config,
    HookBase,
    Limits,
    Message,
    ProtocolError,
    QuotaExceeded,
    SessionInfo,
    SubscriptionInfo,
    TopicFilterInvalid,
    TopicNameInvalid,
)
from broker.packet.packets import Publish
from tests.support.peer import Clock, Peer, memory_broker, run_async

PERSISTENT = {"clean_start": False, "properties": {"session_expiry_interval": 3600}}


async def connect(broker, client_id, **options):
    peer = Peer(broker)
    await peer.connect(client_id, **options)
    return peer


@run_async
async def test_listings():
    async with memory_broker(clock=Clock()) as broker:
        await (await connect(broker, "away", **PERSISTENT)).subscribe("a/#", qos=1)
        await (await connect(broker, "here")).subscribe("b", "$share/g/c")
        await broker.disconnect("away")
        await broker.publish("a/1", "x", qos=1)
        away, here = await broker.list_sessions()
        assert away == SessionInfo(
            client_id="away", user_name=None, connected=False, subscriptions=1, queued=1,
            message_bytes=away.message_bytes, expiry_interval=3600, expires_in=3600,
        )  # fmt: skip
        assert (here.connected, here.expires_in) == (True, None)
        assert [each.topic_filter for each in await broker.list_subscriptions()] == ["a/#", "b", "$share/g/c"]
        assert await broker.list_subscriptions("away") == [
            SubscriptionInfo(
                client_id="away", topic_filter="a/#", qos=1, no_local=False, retain_as_published=False
            )
        ]
        assert await broker.list_subscriptions("unknown") == []


class OwnRetained(HookBase):
    def __init__(self):
        self.messages = {}

    def store_retained(self, message):
        self.messages[message.topic_name] = message

    def get_retained(self, topic_filter):
        return [each for name, each in self.messages.items() if each.payload and topic_filter in ("#", name)]


@pytest.mark.parametrize("hooks", [list, OwnRetained])
@run_async
async def test_retained_messages(hooks):
    async with memory_broker(hooks=hooks()) as broker:
        peer = await connect(broker, "device")
        for number in range(600):
            await peer.publish(f"t/{number}", b"x", retain=True)
        await peer.expect_nothing()
        assert len(await broker.list_retained()) == 600
        message = await broker.get_retained("t/7")
        assert isinstance(message, Message) and (message.payload, message.retain) == (b"x", True)
        assert [await broker.delete_retained("t/7") for _ in range(2)] == [True, False]
        assert await broker.get_retained("t/7") is None


@run_async
async def test_send_reaches_only_one_client_and_respects_its_permissions():
    class Rules(HookBase):
        def user_may_receive(self, user_name, client_id, topic_name):
            return topic_name != "secret"

        def can_read(self, client_id, topic_name):
            return topic_name != "hidden"

    async with memory_broker(hooks=Rules()) as broker:
        target, other = await connect(broker, "target"), await connect(broker, "other")
        await other.subscribe("#")
        for client_id, topic_name in (("unknown", "a"), ("target", "secret"), ("target", "hidden")):
            assert not await broker.send(client_id, topic_name)
        assert await broker.send("target", "a", "hi", qos=1, properties={"content_type": "text/plain"})
        packet = await target.expect(Publish)
        assert (packet.topic_name, packet.payload, packet.qos) == ("a", b"hi", 1)
        assert packet.properties == {"content_type": "text/plain"}
        await other.expect_nothing()


@run_async
async def test_changes_to_an_offline_session_survive_a_restart(tmp_path):
    async with memory_broker(store=tmp_path / "b.db") as broker:
        await (await connect(broker, "device", **PERSISTENT)).subscribe("old", qos=1)
        await broker.disconnect("device")
        await broker.publish("new", "retained", qos=1, retain=True)
        assert not await broker.send("device", "direct", qos=0)  # QoS 0 is not queued
        assert await broker.send("device", "direct", "sent", qos=1)
        assert await broker.subscribe_client("device", "new", qos=1)
        assert [await broker.unsubscribe_client("device", "old") for _ in range(2)] == [True, False]
    async with memory_broker(store=tmp_path / "b.db") as broker:
        for topic_name in ("old", "new"):
            await broker.publish(topic_name, "live", qos=1)
        peer = await connect(broker, "device", **PERSISTENT)
        assert [(await peer.expect(Publish)).payload for _ in range(3)] == [b"sent", b"retained", b"live"]
        await peer.expect_nothing()


@run_async
async def test_hook_subscribes_a_client_when_it_connects():
    class AutoSubscribe(HookBase):
        async def on_connected(self, client):
            await broker.subscribe_client(client.client_id, f"{client.client_id}/#", qos=1)

        def on_subscribe(self, client, request):
            return False

    async with memory_broker(hooks=AutoSubscribe()) as broker:
        await broker.publish("lamp/config", "x", retain=True)
        peer = await connect(broker, "lamp")
        assert (await peer.expect(Publish)).retain
        assert await asyncio.to_thread(asyncio.run, broker.unsubscribe_client("lamp", "lamp/#"))
        assert await broker.publish("lamp/set") == 0x10


@run_async
async def test_client_can_be_subscribed_to_a_queue():
    async with memory_broker() as broker:
        peer = await connect(broker, "worker", **PERSISTENT)
        assert await broker.subscribe_client("worker", "$queue/jobs", qos=1)
        await broker.publish("$queue/jobs", "resize", qos=1)
        assert (await peer.expect(Publish)).payload == b"resize"


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda broker: broker.subscribe_client("device", "a/#/b"), TopicFilterInvalid),
        (lambda broker: broker.subscribe_client("device", "a", qos=3), ProtocolError),
        (lambda broker: broker.subscribe_client("device", "second"), QuotaExceeded),
        (lambda broker: broker.unsubscribe_client(7, "a"), TypeError),
        (lambda broker: broker.send("device", "a/+"), TopicNameInvalid),
        (lambda broker: broker.delete_retained("#"), TopicNameInvalid),
        (lambda broker: broker.list_retained(""), TopicFilterInvalid),
    ],
)
@run_async
async def test_invalid_calls_raise(call, error):
    async with memory_broker(Config(limits=Limits(maximum_subscriptions=1))) as broker:
        await (await connect(broker, "device")).subscribe("first")
        assert not await broker.subscribe_client("unknown", "a")
        with pytest.raises(error):
            await call(broker)
