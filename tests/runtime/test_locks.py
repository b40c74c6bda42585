"""Locks by key."""

import asyncio

from broker.runtime.locks import KeyedLocks
from tests.support.peer import run_async


@run_async
async def test_waiters_of_one_key_take_turns_and_do_not_delay_another():
    locks = KeyedLocks()
    served = []

    async def work(key, name, first=False):
        async with locks.lock(key, first=first):
            served.append(name)

    async with locks.lock("a"):
        waiting = asyncio.gather(work("a", 1), work("a", 2), work("a", 3, first=True), work("b", 4))
        await asyncio.sleep(0)
        assert served == [4]
        assert locks.is_free("b") and not locks.is_free("a")
    await waiting
    assert served == [4, 3, 1, 2]
    assert locks.is_free("a")


@run_async
async def test_cancelled_waiters_pass_the_lock_on():
    locks = KeyedLocks()

    async def work():
        async with locks.lock("a"):
            return "done"

    async with locks.lock("a"):
        early, served, last = (asyncio.create_task(work()) for _ in range(3))
        await asyncio.sleep(0)
        early.cancel()
    served.cancel()  # it has the lock, but has not run yet
    assert await last == "done"
    assert locks.is_free("a")
