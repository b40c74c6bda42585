"""The order in which a semaphore serves a storm of logins or connections."""

import asyncio

from broker.runtime.slots import Slots, mostly_newest
from tests.support.peer import run_async


@run_async
async def test_neither_the_first_nor_the_last_client_waits_for_the_storm():
    slots = Slots(1, mostly_newest())
    served = []

    async def connect(number):
        async with slots:
            served.append(number)

    async with slots:
        tasks = [asyncio.create_task(connect(number)) for number in range(100)]
        await asyncio.sleep(0)
        assert slots.waiting == 100
    await asyncio.gather(*tasks)
    assert served[:8] == [0, 99, 98, 97, 1, 96, 95, 94]
    assert sorted(served) == list(range(100))


@run_async
async def test_overloaded_line_serves_the_newest_waiter_first(monkeypatch):
    async def wait(number):
        await line.acquire()
        served.append(number)
        line.release()

    for seconds, expected in ((3600, [0, 1, 2]), (-1, [2, 1, 0])):
        monkeypatch.setattr("broker.runtime.slots.OVERLOAD_SECONDS", seconds)
        line = Slots(1)
        served = []
        await line.acquire()
        waiting = asyncio.gather(*map(wait, range(3)))
        await asyncio.sleep(0)
        line.release()
        await waiting
        assert served == expected


@run_async
async def test_cancelled_waiters_lose_no_slot():
    slots = Slots(1)
    await slots.acquire()
    early, served, last = (asyncio.create_task(slots.acquire()) for _ in range(3))
    await asyncio.sleep(0)
    early.cancel()
    await asyncio.sleep(0)
    assert slots.waiting == 2
    slots.release()
    served.cancel()  # before it could run
    await last
    assert slots.waiting == 0
