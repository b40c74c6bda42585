"""Presence topics and the bridge for MQTT 5 clients."""

import json

import pytest

from broker import Broker
from broker.packet.packets import Disconnect, Publish
from tests.channels.support import serving
from tests.support.peer import Peer, run_async, settle

PERSISTENT = {"clean_start": False, "properties": {"session_expiry_interval": 10}}


async def ask(peer, name, **fields):
    properties = {"response_topic": "replies", "correlation_data": name.encode()}
    await peer.publish(f"$channels/{name}", json.dumps(fields).encode(), properties=properties)
    return await receive(peer, name)


async def receive(peer, correlation="register"):
    packet = await peer.expect(Publish)
    assert (packet.topic_name, packet.properties["correlation_data"]) == ("replies", correlation.encode())
    return json.loads(packet.payload)


async def bridged_pair(scene, **connect):
    web = await scene.connect("web")
    peer = Peer(scene.broker)
    await peer.connect("device", **connect)
    await peer.subscribe("replies", qos=1)
    peer.id = (await ask(peer, "register", role="device"))["connectionId"]
    channel = (await ask(peer, "open", targetId=web.id))["channelId"]
    assert (await web.next())["from"] == peer.id
    return web, peer, channel


@run_async
async def test_presence():
    async with serving("channels.presence=true", wall=lambda: 12.5) as scene:
        role = "é /+#%\0\n\ud800"
        client = await scene.connect(role)
        peer = Peer(scene.broker)
        await peer.connect()
        await peer.subscribe("$SYS/channels/#")
        joined = await peer.expect(Publish)
        assert joined.retain
        assert joined.topic_name == f"$SYS/channels/é %2F%2B%23%25%00%0A%ED%A0%80/{client.id}"
        assert json.loads(joined.payload) == {"role": role, "since": 12500}
        client.abort()
        left = await peer.expect(Publish)
        assert (left.topic_name, left.payload) == (joined.topic_name, b"")


@run_async
async def test_stored_presence_is_deleted_at_startup(tmp_path):
    async with Broker(listen=[], store=tmp_path / "db") as broker:
        await broker.publish("$SYS/channels/role/id", "{}", retain=True, qos=1)
    async with serving("channels.presence=true", store=tmp_path / "db") as scene:
        peer = Peer(scene.broker)
        await peer.connect()
        await peer.subscribe("$SYS/channels/#")
        await peer.expect_nothing()


@run_async
async def test_presence_and_bridge_are_off_by_default():
    async with serving() as scene:
        await scene.pair()
        peer = Peer(scene.broker)
        await peer.connect()
        await peer.subscribe("$SYS/channels/#", "$SYS/broker/channels/open")
        assert (await peer.expect(Publish)).payload == b"1"
        assert await peer.publish("$channels/register", b"{}", 1) == 0x90


@run_async
async def test_bridged_messages_are_private():
    async with serving("channels.bridge=true") as scene:
        other = Peer(scene.broker)
        await other.connect()
        await other.subscribe("#", "$channels/#")
        web, peer, channel = await bridged_pair(scene)
        assert (await ask(peer, "message", id=3, channelId=channel, payload=[1]))["replyTo"] == 3
        assert (await web.next())["payload"] == [1]
        await web.ask("message", channelId=channel, payload="back")
        assert (await receive(peer))["payload"] == "back"
        assert (await ask(peer, "register", role="again"))["type"] == "register_failed"
        web.abort()
        assert (await receive(peer))["type"] == "channel_closed_notification"
        await other.expect_nothing()


@pytest.mark.parametrize("qos", [1, 2])
@run_async
async def test_invalid_bridge_requests_are_refused(qos):
    async with serving("channels.bridge=true", "channels.maximum_message_size=200") as scene:
        _, peer, _ = await bridged_pair(scene)
        for payload, topic, code in [
            (b"{}", "", 0x83),
            (b"{}", "other", 0x83),
            (b"[]", "replies", 0x99),
            (b"\xff", "replies", 0x99),
            (b" " * 201, "replies", 0x97),
        ]:
            properties = {"response_topic": topic} if topic else {}
            assert await peer.publish("$channels/open", payload, qos, properties=properties) == code


@pytest.mark.parametrize("how", ["disconnect", "cut", "expiry", "clean start"])
@run_async
async def test_a_bridged_connection_ends(how):
    async with serving("channels.bridge=true") as scene:
        web, peer, channel = await bridged_pair(scene, **({} if how == "cut" else PERSISTENT))
        if how == "disconnect":
            peer.send(Disconnect())
        else:
            peer.drop()
        await settle(scene.broker, "device")
        if how == "clean start":
            await Peer(scene.broker).connect("device")
        await scene.advance(11 if how == "expiry" else 0)
        await scene.advance(0)
        assert await web.next() == {"type": "channel_closed_notification", "channelId": channel}


@run_async
async def test_an_offline_session_keeps_its_channels_and_confirmed_messages():
    async with serving("channels.bridge=true", "limits.maximum_queued_messages=3") as scene:
        web, peer, channel = await bridged_pair(scene, **PERSISTENT)
        peer.drop()
        await settle(scene.broker, "device")
        replies = [await web.ask("message", channelId=channel, payload=number) for number in range(4)]
        assert [reply.get("error") for reply in replies] == [None, None, None, "Recipient is too slow"]
        peer = Peer(scene.broker)
        await peer.connect("device", **PERSISTENT)
        await receive(peer)  # the two unacknowledged replies
        await receive(peer, "open")
        assert [(await receive(peer))["payload"] for _ in range(3)] == [0, 1, 2]
        peer.send(Disconnect())
        assert (await web.next())["type"] == "channel_closed_notification"


@pytest.mark.parametrize("topic_filter", ["$stream/$channels/message", "$stream/@earliest/$channels/message"])
@run_async
async def test_bridged_messages_cannot_be_read_as_a_stream(topic_filter):
    async with serving("channels.bridge=true") as scene:
        web, peer, channel = await bridged_pair(scene)
        third = Peer(scene.broker)
        await third.connect("third")
        await third.subscribe(topic_filter)
        await ask(peer, "message", channelId=channel, payload="private")
        assert (await web.next())["payload"] == "private"
        await third.expect_nothing()
        assert await scene.broker.streams.list() == []
