"""A client that has only a time is told whether messages since then are gone."""

import asyncio
import random

import pytest

from broker import Capacity
from broker.config import Streams
from tests.cable.npm_clients import subscriber
from tests.cable.support import Proxy, serve
from tests.support.durable import broken_disk, recovered
from tests.support.peer import Clock, run_async
from tests.support.waiting import until

CONFIRM = "confirm_history"
REJECT = "reject_history"
START = 1_800_000_000


async def history(server, since):
    client = await server.connect()
    assert await client.subscribe(history={"since": since})
    answer = [*await client.take(1)]
    while answer[-1] not in (CONFIRM, REJECT):
        answer += await client.take(1)
    await client.close()
    return answer


async def count_kept(streams):
    described = await streams.describe("s")
    return described.newest + 1 - described.oldest if described else 0


@pytest.mark.parametrize("seed", [1, 2, *(pytest.param(n, marks=pytest.mark.full) for n in range(3, 30))])
@run_async
async def test_answer_is_exact_through_limits_deletions_and_restarts(tmp_path, seed):
    chance = random.Random(seed)
    clock = Clock(START)
    sections = {"streams": Streams(maximum_messages=3), "capacity": Capacity(sweep_interval=0)}
    sent = []  # each message is its own time
    for _ in range(5):
        async with serve(clock=clock, store=tmp_path / "db", sections=sections) as server:
            streams = server.broker.streams
            for _ in range(8):
                await streams.record("other")  # a commit, which records the clock
                while (kept := await count_kept(streams)) > 3:  # retention is reading the store
                    await asyncio.sleep(0.01)
                lost = sent[: len(sent) - kept]
                for since in {START, *(each + step for each in [*lost[-1:], *sent[-1:]] for step in (0, 1))}:
                    whole = [*(each for each in sent if each >= since), CONFIRM]
                    assert await history(server, since) == ([REJECT] if lost and lost[-1] >= since else whole)
                clock.now += 2
                action = chance.choice(["send", "send", "send", "age", "expire", "trim", "delete"])
                if action == "send":
                    for _ in range(chance.randint(1, 3)):
                        clock.now += 2
                        sent.append(int(clock.now))
                        await server.broadcast("s", sent[-1])
                elif action == "trim" and kept:
                    await streams.trim("s", before=(await streams.describe("s")).oldest + 1)
                elif action == "delete":
                    await streams.delete("s")
                else:
                    clock.now += 4000 if action == "expire" else 290
                    await server.broker.sweep()
        clock.now += chance.choice([0, 296])


@run_async
async def test_broker_without_a_store_cannot_confirm_the_time_before_its_start():
    async with serve(clock=Clock(START + 0.5)) as server:
        assert [await history(server, since) for since in (START - 1, START, 1)] == [
            [REJECT],
            [CONFIRM],
            [CONFIRM],
        ]


@pytest.mark.parametrize("is_defined", [True, False])
@run_async
async def test_unrecorded_broadcast_is_a_gap(tmp_path, is_defined):
    clock = Clock(START)
    async with serve(clock=clock, store=tmp_path / "db") as server:
        if is_defined:
            await server.broadcast("s", "old")
        clock.now += 10
        with broken_disk(server.broker):
            await server.broadcast("other", "fails")
            await server.broadcast("s", "unrecorded")
        await recovered(server.broker)
        assert await history(server, START + 10) == [REJECT]
        assert await history(server, START + 11) == [CONFIRM]


@pytest.mark.parametrize("library", ["extended", "forgetful"])
@pytest.mark.parametrize(("count", "answer"), [(3, "history_received"), (150, "history_not_found")])
@run_async
async def test_real_client_that_has_had_no_message(library, count, answer):
    async with serve() as server, Proxy(server.port) as proxy, subscriber(library, proxy.url) as client:
        await client.wait("history_received")
        client.events.clear()
        proxy.cut(None)
        await asyncio.gather(*(server.broadcast("s", number) for number in range(1, count + 1)))
        proxy.target = server.port
        await until(lambda: client.events["history_received"] or client.events["history_not_found"])
        await server.broadcast("s", "live")
        await until(lambda: "live" in client.events["message"])
        is_whole = answer == "history_received"
        assert client.events["message"] == ([1, 2, 3, "live"] if is_whole else ["live"])
        assert client.events[answer] and bool(client.events["history_not_found"]) != is_whole
