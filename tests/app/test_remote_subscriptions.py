"""`subscribe` on a broker in another process."""

import asyncio

import pytest

from broker import BackgroundRemoteBroker, Broker, MqttError, RemoteBroker
from broker.testing import MqttBroker
from tests.app.support import ANY_PORT
from tests.support.peer import run_async
from tests.support.ports import free_port
from tests.support.waiting import until


async def read(subscription):
    return (await asyncio.wait_for(anext(subscription), 30)).text


@run_async
async def test_each_subscription_gets_every_message_and_outlasts_a_restart():
    address = f"tcp://127.0.0.1:{free_port()}"
    async with RemoteBroker(address) as remote:
        async with Broker(listen=address) as broker:
            await remote.publish("d/1", "old", qos=1, retain=True)
            wide = remote.subscribe("d/#")
            narrow = remote.subscribe("d/1", retained=False)
            await remote.publish("d/1", "new")
            assert [await read(wide), await read(wide), await read(narrow)] == ["old", "new", "new"]
            narrow.close()
            await until(lambda: len(broker.clients) == 2)
        async with Broker(listen=address) as broker:
            await broker.publish("d/2", "later", retain=True)
            assert await read(wide) == "later"
    assert [each async for each in wide] == []


@run_async
async def test_refusal_and_absence_are_raised():
    broker = Broker(listen=ANY_PORT)
    broker.login(lambda: False)
    async with broker, RemoteBroker(address := broker.addresses[0]) as remote:
        with pytest.raises(MqttError, match="refused"):
            await read(remote.subscribe("t"))
    async with RemoteBroker(address, timeout=0.1) as remote:
        with pytest.raises(ConnectionError):
            async with remote.subscribe("t"):
                pass


def test_blocking_form_iterates_and_calls_back():
    seen = []
    with MqttBroker(timeout=30) as mqtt, BackgroundRemoteBroker(mqtt.url) as remote:
        remote.subscribe("t", seen.append)
        with remote.subscribe("t") as messages:
            mqtt.publish("t", "x")
            assert messages.get(30).text == "x"
        mqtt.wait_until(lambda: len(seen) == 1)
