"""A task publishes while a broker with a store starts."""

import asyncio
from contextlib import suppress

import pytest

from broker import BrokerError
from tests.support.made import boom, hook
from tests.support.peer import WAIT, Peer, memory_broker, run_async


@pytest.mark.parametrize("is_first", [False, True])
@pytest.mark.parametrize("call", ["publish", "send", "request"])
@run_async
async def test_call_beside_serve_waits_for_each_start(call, is_first, tmp_path):
    broker = memory_broker(store=tmp_path / "db")
    broker.on("t", name="answer")(lambda: "pong")
    async with memory_broker(store=tmp_path / "db") as earlier:
        await Peer(earlier).connect("away", properties={"session_expiry_interval": 600})

    async def use():
        try:
            if call == "publish":
                assert await broker.publish("t", qos=1) == 0
            elif call == "send":
                assert await broker.send("away", "t", qos=1)
            else:
                assert (await broker.request("t")).text == "pong"
        finally:
            broker.request_stop()

    for _ in range(2):
        await asyncio.gather(*((use(), broker.serve()) if is_first else (broker.serve(), use())))


@run_async
async def test_early_messages_follow_init_and_precede_later_messages(tmp_path):
    seen = []

    async def init(broker):
        await asyncio.sleep(0.01)
        seen.append("init")

    watcher = hook(init=init, on_taken=lambda client, message, *_: seen.append(message.topic))
    broker = memory_broker(store=tmp_path / "db", hooks=[watcher])
    early = asyncio.gather(broker.publish("first"), broker.publish("second"))
    async with broker:
        await broker.publish("third")
        await early
    assert seen == ["init", "first", "second", "third"]


@run_async
async def test_init_can_wait_for_an_early_publisher(tmp_path):
    async def announce():
        while True:
            with suppress(BrokerError):
                return await broker.publish("state", "up", retain=True)
            await asyncio.sleep(0.01)

    broker = memory_broker(store=tmp_path / "db", hooks=[hook(init=lambda _: asyncio.wait_for(early, WAIT))])
    early = asyncio.create_task(announce())
    async with broker:
        assert (await broker.get_retained("state")).text == "up"


@run_async
async def test_cancelled_call_publishes_nothing_and_spares_the_start(tmp_path):
    broker = memory_broker(store=tmp_path / "db", hooks=[hook(init=lambda _: early.cancel())])
    early = asyncio.create_task(broker.publish("state", "up", retain=True))
    async with broker:
        assert early.cancelled() and await broker.get_retained("state") is None


@run_async
async def test_call_raises_without_a_start_that_succeeds(tmp_path):
    broker = memory_broker(store=tmp_path / "db", hooks=[hook(init=boom)])
    with pytest.raises(BrokerError, match="start the broker first"):
        await broker.publish("t")
    errors = await asyncio.gather(broker.serve(), broker.publish("t"), return_exceptions=True)
    assert [type(each) for each in errors] == [RuntimeError, BrokerError]


@run_async
async def test_call_during_a_stop_does_not_wait_for_a_start(tmp_path):
    broker = memory_broker(store=tmp_path / "db")
    await broker.start()
    stop = asyncio.create_task(broker.stop())
    while not stop.done():
        with suppress(BrokerError):
            await asyncio.wait_for(broker.publish("t"), WAIT)
        await asyncio.sleep(0)
    await stop
