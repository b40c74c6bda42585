"""The state that hooks see and leave behind: their order, deleted sessions and rewritten subscriptions."""

import asyncio
from dataclasses import replace

import pytest

from broker import Capacity, Config, HookBase
from broker.packet.packets import Connect, Disconnect, Publish, Unsuback, Unsubscribe
from broker.transport.memory import MEMORY
from tests.support.peer import Peer, memory_broker, run_async, settle

PERSISTENT = {"clean_start": False, "properties": {"session_expiry_interval": 3600}}
PATIENT = Config(capacity=Capacity(grace_time=3600, hook_timeout=3600))  # a deadlock would not time out


class Presence(HookBase):
    def __init__(self):
        self.record = []

    def on_connected(self, client):
        self.record.append("on")

    async def on_disconnect(self, client, reason, text):
        await asyncio.sleep(0.005)
        self.record.append("off")


@pytest.mark.parametrize("leave", [lambda peer: None, Peer.drop, lambda peer: peer.send(Disconnect())])
@pytest.mark.parametrize("options", [{}, PERSISTENT])
@run_async
async def test_on_disconnect_finishes_before_the_next_on_connected(leave, options):
    presence = Presence()
    async with memory_broker(PATIENT, hooks=presence) as broker:
        for _ in range(4):
            peer = Peer(broker)
            await peer.connect("device", **options)
            leave(peer)
        peer = Peer(broker)
        await peer.connect("device", **options)
        await peer.expect_nothing()
        assert presence.record == ["on", "off"] * 4 + ["on"]


@run_async
async def test_other_front_ends_keep_the_same_order():
    presence = Presence()
    async with memory_broker(hooks=presence) as broker:
        access = broker._core.access
        first = await access.connect(MEMORY, Connect("page"), print, protocol="cable")
        second = access.connect(MEMORY, Connect("page"), print, protocol="cable")
        await asyncio.gather(access.disconnect(first), second)
        assert presence.record == ["on", "off", "on"]


@pytest.mark.parametrize("event", ["on_connected", "on_publish", "on_subscribe", "on_disconnect"])
@pytest.mark.parametrize("in_own_task", [False, True])
@run_async
async def test_hook_can_delete_the_session_of_its_client(event, in_own_task, tmp_path):
    called = asyncio.Event()

    async def delete(self, client, *arguments):
        if not called.is_set():
            called.set()
            deleting = broker.delete_session(client.client_id)
            assert await (asyncio.create_task(deleting) if in_own_task else deleting)
        return arguments[0] if event == "on_subscribe" else None

    hook = type("Delete", (HookBase,), {event: delete})()
    config = Config(capacity=Capacity(grace_time=0.05)) if in_own_task else PATIENT
    async with memory_broker(config, hooks=hook, store=tmp_path / "b.db") as broker:
        peer = Peer(broker)
        peer.send(Connect("device", **PERSISTENT))
        peer.send_raw(b"\x82\x07\x00\x01\x00\x00\x01a\x00")
        peer.send(Publish("a"), Disconnect())
        await called.wait()
        assert not (await Peer(broker).connect("device", **PERSISTENT)).session_present


@run_async
async def test_on_disconnect_can_disconnect_the_successor():
    class Evict(Presence):
        async def on_disconnect(self, client, reason, text):
            self.record.append(await broker.delete_session(client.client_id))

    hook = Evict()
    async with memory_broker(PATIENT, hooks=hook) as broker:
        await Peer(broker).connect("device", **PERSISTENT)
        await Peer(broker).connect("device", **PERSISTENT)
        while len(hook.record) < 4:
            await asyncio.sleep(0.001)
        assert hook.record == ["on", True, "on", False]
        assert await broker.list_sessions() == []


class Prefix(HookBase):
    prefix = "device"

    def on_subscribe(self, client, request):
        share = f"$share/{request.share_name}/" if request.share_name else ""
        return replace(request, topic_filter=f"{share}{self.prefix}/{request.plain_filter}")


async def unsubscribe(peer, topic_filter):
    peer.send(Unsubscribe(2, [topic_filter]))
    return (await peer.expect(Unsuback)).reason_codes[0]


@pytest.mark.parametrize("topic_filter", ["cmd", "$share/group/cmd"])
@pytest.mark.parametrize("restart", [False, True])
@run_async
async def test_requested_filter_ends_a_rewritten_subscription(topic_filter, restart, tmp_path):
    async def start():
        broker = memory_broker(hooks=Prefix(), store=tmp_path / "b.db")
        await broker.start()
        peer = Peer(broker)
        await peer.connect("device", **PERSISTENT)
        return broker, peer

    broker, peer = await start()
    await peer.subscribe(topic_filter)
    if restart:
        await broker.stop()
        broker, peer = await start()
    assert await broker.publish("device/cmd") == 0
    await peer.expect(Publish)
    assert [await unsubscribe(peer, topic_filter) for _ in range(2)] == [0, 0x11]
    assert await broker.publish("device/cmd") == 0x10
    await broker.stop()


@run_async
async def test_subscribing_again_replaces_the_earlier_rewrite():
    hook = Prefix()
    async with memory_broker(hooks=hook) as broker:
        before = broker._core.budget.used
        peer = Peer(broker)
        await peer.connect("device")
        await peer.subscribe("cmd", "other")
        hook.prefix = "moved"
        await peer.subscribe("cmd")
        assert {each.topic_filter for each in await broker.list_subscriptions()} == {
            "device/other",
            "moved/cmd",
        }
        assert [await unsubscribe(peer, each) for each in ("cmd", "device/other", "other")] == [0, 0, 0x11]
        await peer.subscribe("cmd")
        peer.drop()
        await settle(broker, "device")
    assert broker._core.budget.used == before
