"""The order in which a node serves a storm of connections."""

import asyncio

from broker.cluster.sessions.slots import NewestFirstSlots
from tests.support.peer import run_async


@run_async
async def test_neither_the_first_nor_the_last_client_waits_for_the_storm():
    slots = NewestFirstSlots(1)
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
