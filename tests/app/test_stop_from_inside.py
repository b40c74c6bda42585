"""A handler can stop its own broker, although a stop waits for running handlers."""

import pytest

from broker import BackgroundBroker, BackgroundRemoteBroker, Broker, RemoteBroker
from tests.app.support import ANY_PORT, device
from tests.support.made import hook
from tests.support.peer import run_async
from tests.support.waiting import until, wait_until


@pytest.mark.parametrize("has_store", [False, True])
@run_async
async def test_handler_stops_its_broker_and_is_not_called_again(has_store, tmp_path, caplog):
    broker = Broker(listen=ANY_PORT, store=tmp_path / "broker.db" if has_store else None)
    calls = []

    @broker.on("admin")
    async def command(text: str):
        if text == "stop":
            await broker.stop()
        calls.append(text)

    await broker.start()
    await broker.publish("admin", "stop", qos=1)
    await broker.serve()
    assert calls == ["stop"] and not broker.addresses
    async with broker:
        await broker.publish("admin", "next", qos=1)
        await until(lambda: len(calls) == 2)
    assert calls == ["stop", "next"] and "still busy" not in caplog.text


@run_async
async def test_handler_stops_its_worker(caplog):
    async with Broker(listen=ANY_PORT) as broker:
        worker = RemoteBroker(broker.addresses[0])

        @worker.on("admin")
        async def stop():
            await worker.stop()

        await worker.start()
        await broker.publish("admin", qos=1)
        await worker.serve()
        await until(lambda: not broker.clients)
    assert "still busy" not in caplog.text


def test_plain_handler_stops_its_background_broker_or_worker(caplog):
    with BackgroundBroker(listen=ANY_PORT) as broker, BackgroundRemoteBroker(broker.addresses[0]) as worker:
        broker.on("broker", name="stop")(lambda: broker.stop())
        worker.on("worker", name="stop")(lambda: worker.stop())
        broker.publish("worker", qos=1)
        wait_until(lambda: not broker.clients, "the worker goes on")
        broker.publish("broker", qos=1)
        wait_until(lambda: not broker.running, "the broker goes on")
    assert "still busy" not in caplog.text


@run_async
async def test_handler_and_hook_wait_for_the_stop_of_another_broker():
    addresses = []

    async def use_another(*arguments):
        async with Broker(listen=ANY_PORT) as other:
            pass
        addresses.append(other.addresses)

    async with Broker(listen=ANY_PORT, hooks=[hook(on_connected=use_another)]) as broker:

        @broker.on("t")
        async def handle():
            await use_another()

        async with device(broker) as client:
            await client.publish("t", qos=1)
        await until(lambda: len(addresses) == 2)
    assert addresses == [[], []]
