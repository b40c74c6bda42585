"""The history of devices, and their events."""

import asyncio
import re
from functools import partial
from pathlib import Path

import pytest

from broker import Broker, Config
from broker.core import devices
from broker.packet.codec import encode
from broker.packet.enums import Version
from broker.packet.packets import Connect, Disconnect, Publish, Subscribe, SubscribeRequest, Will
from tests.auth.support import PASSWORDS, connected, login, make_broker
from tests.support.peer import Clock, Peer, memory_broker, run_async, settle


async def device(broker, client_id):
    return next((each for each in await broker.list_devices() if each.client_id == client_id), None)


@pytest.mark.parametrize("count", [1, 50])
@pytest.mark.parametrize(
    ("qos", "retain", "topics"), [(0, False, 1), (0, False, 3), (0, True, 3), (1, False, 3)]
)
@run_async
async def test_times_and_counts_outlast_the_connection(count, qos, retain, topics):
    clock = Clock()
    async with memory_broker(clock=clock, wall=lambda: clock.now + 1000) as broker:
        sensor, display = Peer(broker), Peer(broker)
        await sensor.connect("sensor", user_name="ann")
        await display.connect("display")
        await display.subscribe("t/#", qos=qos)
        clock.now += 10
        for _ in range(3):
            sensor.send(
                *(Publish(f"t/{n % topics}", b"x", qos, retain, False, qos * (n + 1)) for n in range(count))
            )
            for _ in range(count):
                await display.expect(Publish)
        clock.now += 10
        sensor.drop()
        await settle(broker, "sensor")
        left = await device(broker, "sensor")
        assert (left.state, left.user_name, left.ended_by, left.connections) == (
            "offline",
            "ann",
            "network",
            1,
        )
        assert (left.connected_at, left.active_at, left.left_at) == (2000, 2010, 2020)
        assert (left.messages_received, left.messages_sent) == (3 * count, 0)
        online = await device(broker, "display")
        assert (online.state, online.messages_received, online.messages_sent) == ("online", 0, 3 * count)


@run_async
async def test_repeated_refusals_are_one_row():
    async with make_broker(PASSWORDS + "auth.failure_delay = 0") as broker:
        for _ in range(4):
            await login(broker, "ann", "old", client_id="plug")
        plug = await device(broker, "plug")
        assert (plug.state, plug.refusals, len(broker.stats.refusals.recent)) == ("refused", 4, 1)
        assert "wrong password for user 'ann'" in plug.refused_reason
        async with connected(broker, "ann", "ann-secret", client_id="plug"):
            assert (await device(broker, "plug")).state == "online"


@run_async
async def test_one_time_clients_do_not_displace_devices(monkeypatch):
    monkeypatch.setattr(devices, "MAX_VISITORS", 3)
    async with memory_broker() as broker:
        for client_id in ("sleeper", "sleeper", *"abcdefg"):
            await Peer(broker).connect(client_id)
            await broker.disconnect(client_id)
        assert [each.client_id for each in await broker.list_devices()] == ["sleeper", *"gfe"]


@run_async
async def test_events_are_ordered_escaped_and_subject_to_the_acl():
    Path("rules").write_text("user ann\ntopic read $SYS/clients/#\n")
    async with (
        make_broker(PASSWORDS + 'acl.file = "rules"') as broker,
        connected(broker, "ann", "ann-secret") as watcher,
        connected(broker, "bob", "bob-secret") as stranger,
    ):
        for each in (watcher, stranger):
            await each.subscribe("$SYS/clients/+/+")
        events = broker.subscribe("$SYS/clients/a%2F%23/+")
        bob = partial(connected, broker, "bob", "bob-secret", client_id="a/#")
        async with bob(), bob() as second:
            second.send(Disconnect())
            topics = [(await watcher.expect(Publish)).topic_name for _ in range(4)]
        assert topics == ["$SYS/clients/a%2F%23/online", "$SYS/clients/a%2F%23/offline"] * 2
        payloads = [(await anext(events)).json() for _ in range(4)]
        assert [each.get("ended_by") for each in payloads] == [None, "server", None, "client"]
        assert {(each["client_id"], each["user_name"]) for each in payloads} == {("a/#", "bob")}
        await stranger.expect_nothing()


@run_async
async def test_handler_gets_events_and_nobody_else_pays_for_them():
    broker = Broker(listen="memory:")
    async with broker:
        assert not broker._core.access.devices.events.are_wanted
    seen = asyncio.Queue()

    @broker.on("$SYS/clients/{client_id}/offline")
    async def gone(client_id: str, event: dict):
        seen.put_nowait((client_id, event["online"]))

    async with broker:
        await Peer(broker).connect("pump")
        await broker.disconnect("pump")
        assert await asyncio.wait_for(seen.get(), 30) == ("pump", False)


@pytest.mark.parametrize(
    ("packet", "text"),
    [
        (
            Publish("z2m/Kitchen\1", b""),
            r"Topic Name of PUBLISH contains a control character.*z2m/Kitchen\\x01",
        ),
        (Publish("z2m/K?che", b""), r"Topic Name of PUBLISH is not UTF-8: 'z2m/K\\xfcche'"),
        (Publish("a", b"", properties={"content_type": "K?"}), r"content_type of PUBLISH is not UTF-8: 'K"),
        (Subscribe(1, [SubscribeRequest("K?", 0)]), r"Topic Filter of SUBSCRIBE is not UTF-8: 'K"),
        (Connect("c", will=Will("K?", b"")), r"Will Topic of CONNECT is not UTF-8: 'K"),
        (Connect("c", user_name="hunter2K?"), r"User Name of CONNECT is not UTF-8(?!.*hunter2)"),
    ],
)
@run_async
async def test_bad_string_is_named(packet, text, caplog):
    caplog.set_level("INFO")
    async with memory_broker(Config()) as broker:
        peer = Peer(broker)
        if not isinstance(packet, Connect):
            await peer.connect("c")
        peer.send_raw(encode(packet, Version.MQTT_5).replace(b"K?", b"K\xfc"))
        while await peer.recv():
            pass
    assert re.search(text, caplog.text)
