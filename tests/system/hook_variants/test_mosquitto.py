"""A script that runs mosquitto_pub again and again under one ClientID."""

import asyncio
from urllib.parse import urlsplit

import pytest

from broker import Broker
from tests.hook.waiting import Record, awaiting
from tests.support.peer import run_async
from tests.support.tools import require_tool


@pytest.mark.parametrize("event", ["on_connected", "on_publish"])
@run_async
async def test_every_message_arrives_without_a_will(event):
    require_tool("mosquitto_pub", install="mosquitto-clients")
    record = Record()
    hook = awaiting(event, lambda: asyncio.sleep(0.1))
    async with Broker(hooks=[hook, record], listen="tcp://127.0.0.1:0") as broker:
        port = urlsplit(broker.addresses[0]).port
        for number in range(20):
            flags = f"-h 127.0.0.1 -p {port} -i pi -t t -m {number} --will-topic t --will-payload gone"
            process = await asyncio.create_subprocess_exec("mosquitto_pub", *flags.split())
            assert await process.wait() == 0

    assert record.routed == [b"%d" % number for number in range(20)]
