"""A program that keeps reading its subscription slows publishers instead of losing messages."""

import pytest

from broker.packet.packets import Puback, Publish
from tests.support.peer import Clock, Peer, memory_broker, run_async

MAXIMUM = 10_000
EXCESS = 20
HEAVY = bytes(3 << 20)  # more than a publisher may add to a full queue without waiting


async def start_reading(broker, **options):
    messages = broker.subscribe("t", **options)
    await broker.publish("t")
    await anext(messages)
    return messages


async def fill(broker, count=MAXIMUM):
    for _ in range(count):
        await broker.publish("t", qos=1)


async def send_excess(broker):
    peer = Peer(broker)
    await peer.connect("p")
    bodies = [HEAVY] + [b"excess"] * (EXCESS - 1)
    peer.send(*(Publish("t", body, 1, packet_id=number + 1) for number, body in enumerate(bodies)))
    return peer


@pytest.mark.parametrize("event", ["read", "close", "stall"])
@run_async
async def test_publisher_waits_for_the_program(event):
    clock = Clock()
    async with memory_broker(clock=clock) as broker:
        messages = await start_reading(broker)
        await fill(broker, MAXIMUM + EXCESS)  # the program's own messages do not wait
        peer = await send_excess(broker)
        await peer.expect_nothing()
        if event == "read":
            for _ in range(MAXIMUM // 10):
                await anext(messages)
        elif event == "close":
            messages.close()
        else:
            clock.now += broker.config.limits.stall_timeout
            await broker.sweep()
        for _ in range(EXCESS):
            await peer.expect(Puback)
    assert not broker.stats.dropped
    assert len([each async for each in messages if each.payload]) == EXCESS


@pytest.mark.parametrize(
    "options", [{"maximum": MAXIMUM}, {"qos": 0}, None], ids=["maximum", "QoS 0", "unread"]
)
@run_async
async def test_other_subscriptions_drop_the_excess(options):
    async with memory_broker() as broker:
        if options is None:
            broker.subscribe("t")
        else:
            await start_reading(broker, **options)
        await fill(broker)
        peer = await send_excess(broker)
        for _ in range(EXCESS):
            await peer.expect(Puback)
        assert broker.stats.dropped == {"queue_full": EXCESS}
