"""Hooks can set the expiry of a message and read the number of dropped messages."""

import pytest

from broker import Config, Limits
from broker.packet.packets import Publish
from tests.hook.triggers import STYLES, in_style
from tests.support.made import hook
from tests.support.peer import Clock, Peer, memory_broker, run_async, settle


def expiry(seconds):
    return {} if seconds is None else {"message_expiry_interval": seconds}


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.parametrize(
    ("published", "from_hook", "limit", "lifetime"),
    [(None, 5, 0, 5), (100, 5, 0, 5), (5, 100, 0, 100), (None, 100, 20, 20), (5, None, 0, 5)],
)
@run_async
async def test_hook_sets_the_expiry_of_a_retained_message(style, published, from_hook, limit, lifetime):
    change = in_style(style, lambda client, message: message.with_(properties=expiry(from_hook)))
    config = Config(limits=Limits(message_expiry_interval=limit))
    clock = Clock()
    async with memory_broker(config, hooks=[hook(on_publish_received=change)], clock=clock) as broker:
        peer = Peer(broker)
        await peer.connect("c", keep_alive=0)
        await peer.publish("t", b"x", qos=1, retain=True, properties=expiry(published))
        clock.now += lifetime - 1
        await peer.subscribe("t")
        assert (await peer.expect(Publish)).properties == expiry(1)
        clock.now += 2
        await peer.subscribe("t")
        await peer.expect_nothing()


@run_async
async def test_hook_sets_the_expiry_of_one_delivery():
    change = hook(on_publish_deliver=lambda client_id, message: message.with_(properties=expiry(5)))
    clock = Clock()
    async with memory_broker(hooks=[change], clock=clock) as broker:
        peer = Peer(broker)
        await peer.connect("c", properties={"session_expiry_interval": 60})
        await peer.subscribe("t", qos=1)
        peer.drop()
        await settle(broker, "c")
        for payload in (b"old", b"new"):
            await broker.publish("t", payload, qos=1)
            clock.now += 3
        peer = Peer(broker)
        await peer.connect("c", clean_start=False)
        assert (await peer.expect(Publish)).payload == b"new"


@run_async
async def test_client_dropped_is_the_current_count():
    counts = []
    counter = hook(on_publish=lambda client, message: counts.append(client.dropped))
    async with memory_broker(hooks=[counter]) as broker:
        peer = Peer(broker)
        await peer.connect("c", properties={"maximum_packet_size": 50})
        await peer.subscribe("t")
        for _ in range(3):
            await peer.publish("t", bytes(100), qos=1)
        assert counts == [0, 1, 2]
        assert broker.clients["c"].dropped == 3
