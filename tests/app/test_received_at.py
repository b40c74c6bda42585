"""`received_at` gives the order of a topic's messages, and is the same at each delivery."""

import subprocess
import sys
from contextlib import AsyncExitStack
from itertools import pairwise

import pytest

from broker import Broker, Message, RemoteBroker, Router
from tests.support.peer import Clock, run_async
from tests.support.releases import unpack_release
from tests.support.waiting import until

LISTEN = "tcp://127.0.0.1:0"
KILLED_IN_A_CALL = """
import asyncio, os
from broker import Broker, Message

broker = Broker(listen="memory:", store="broker.db")

@broker.on("t", name="save")
async def save(message: Message):
    print(message.received_at, flush=True)
    os._exit(0)

async def main():
    async with broker:
        await broker.publish("t", qos=1)
        await asyncio.sleep(60)

asyncio.run(main())
"""


def recording(times):
    router = Router()

    @router.on("t", name="save")
    async def save(message: Message):
        times.append(message.received_at)

    return router


@pytest.mark.parametrize("clocks", [{}, {"clock": Clock(), "wall": Clock(2e9)}], ids=["real", "standing"])
@pytest.mark.parametrize("is_remote", [False, True])
@run_async
async def test_time_rises_strictly(is_remote, clocks):
    times = []
    async with Broker(listen=LISTEN, **clocks) as broker, AsyncExitStack() as stack:
        host = RemoteBroker(broker.addresses[0]) if is_remote else broker
        host.include(recording(times))
        if is_remote:
            await stack.enter_async_context(host)
        for number in range(1200):
            await broker.publish("t", number, qos=number % 3, retain=number % 2 == 0)
        await until(lambda: len(times) == 1200)
    assert all(earlier < later for earlier, later in pairwise(times))


@pytest.mark.parametrize("release", [None, "046ac704"])
@run_async
async def test_queued_message_keeps_its_time(release, tmp_path):
    if release:
        unpack_release(release, tmp_path)
    first = subprocess.check_output([sys.executable, "-c", KILLED_IN_A_CALL], cwd=tmp_path, text=True)
    times = []
    broker = Broker(listen=LISTEN, store=tmp_path / "broker.db")
    broker.include(recording(times))
    async with broker:
        await until(lambda: times)
    assert str(times[0]) == first.strip()
