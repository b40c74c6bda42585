"""A queue owns its delayed jobs and retries: it counts them, deletes them, and replays each job once."""

import asyncio
import random

import pytest

from broker import QuotaExceeded
from broker.packet.packets import Puback
from tests.queues.helpers import fill, settings, take, user_properties
from tests.queues.workers import next_job, worker
from tests.support.durable import Machine
from tests.support.effort import quick_first
from tests.support.peer import WAIT, run_async


async def sweep_until_sizes(machine, expected):
    """*expected* has the newest index and the number of waiting jobs of each queue."""
    deadline = asyncio.get_running_loop().time() + WAIT
    while True:
        await machine.broker.sweep()
        sizes = {each.name: (each.newest, each.waiting) for each in await machine.broker.queues.list()}
        if sizes == expected:
            return
        assert asyncio.get_running_loop().time() < deadline, (sizes, expected)
        await asyncio.sleep(0.002)


async def answer(machine, client, code=0, **properties):
    job = await next_job(machine, client)
    client.send(Puback(job.packet_id, code, user_properties(properties)))
    return job.payload


@pytest.mark.parametrize("seed", quick_first(3, range(30)))
@run_async
async def test_each_job_is_waiting_or_delivered_until_its_queue_is_deleted(tmp_path, seed):
    rng = random.Random(seed)
    steps = ["publish"] * 30 + ["advance"] * 10 + ["delete"] * 6 + ["kill", "stop"]
    rng.shuffle(steps)
    jobs = {}  # the due times of each queue's jobs, which are also their payloads
    now = cancelled = 0
    async with Machine(tmp_path, settings()) as machine:
        for number, step in enumerate([*steps, "finish"]):
            if step == "publish":
                names = rng.sample("qrs", rng.randint(1, 2))
                delay = rng.choice([3, 70, 100, 900]) + (number + 1) / 100
                await machine.broker.queues.publish("p", names, str(now + delay), delay=delay)
                for name in names:
                    jobs.setdefault(name, []).append(now + delay)
            elif step == "delete":
                name = rng.choice("qrs")
                assert await machine.broker.queues.delete(name) == (name in jobs)
                cancelled += sum(due > now for due in jobs.pop(name, ()))
            elif step in ("kill", "stop"):
                await machine.restart_as(step == "kill")
            else:
                seconds = 1000 if step == "finish" else rng.choice([2, 40, 65])
                now += seconds
                await machine.advance(seconds)
            waiting = {name: sum(due > now for due in jobs[name]) for name in jobs}
            sizes = {name: (len(jobs[name]) - count, count) for name, count in waiting.items()}
            await sweep_until_sizes(machine, sizes)
        for name, expected in jobs.items():
            async with machine.broker.queues.subscribe(name, name, in_flight=100) as session:
                delivered = await take(session, len(expected))
            assert sorted(float(each.message.payload) for each in delivered) == sorted(expected)
    assert cancelled


@run_async
async def test_retries_are_counted_and_deleted_with_their_queue(tmp_path):
    async with Machine(tmp_path, settings()) as machine:
        await fill(machine.broker, "q", 50)
        client = await worker(machine, "w")
        for _ in range(50):
            await answer(machine, client, 0x83, queue_delay="600")
        await sweep_until_sizes(machine, {"q": (50, 50)})
        await machine.broker.queues.delete("q")
        await machine.broker.queues.publish("p", "q", "new", delay=600)
        await machine.advance(600)
        assert await answer(machine, client) == b"new"
        await sweep_until_sizes(machine, {"q": (1, 0)})


@run_async
async def test_deleted_jobs_free_their_space_behind_another_queues_job(tmp_path):
    async with Machine(tmp_path, settings(maximum_total_bytes=100_000)) as machine:
        queues = machine.broker.queues
        await queues.publish("p", "kept", "x", delay=86400)
        with pytest.raises(QuotaExceeded):
            for _ in range(11):
                await queues.publish("p", "q", bytes(10_000), delay=86400)
        await queues.delete("q")
        async with asyncio.timeout(WAIT):
            while await queues.describe("new") is None:
                await machine.broker.sweep()
                try:
                    await queues.publish("p", "new", bytes(80_000), delay=86400)
                except QuotaExceeded:
                    await asyncio.sleep(0.002)
        await sweep_until_sizes(machine, {"kept": (0, 1), "new": (0, 1)})


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    ("start", "expected"),
    [
        ("oldest", b"123"),
        ("offset=2", b"23"),
        ("offset=3", b"32"),
        ("newest", b"2"),
        ("new group", b"123"),
        ("trimmed", b"32"),
    ],
)
@run_async
async def test_replay_gives_each_job_once(tmp_path, start, expected, restarts):
    """Job 2 has been retried with a delay and as a dead letter, and a third retry is waiting."""
    async with Machine(tmp_path, settings()) as machine:
        queues = machine.broker.queues
        await fill(machine.broker, "q", 3)
        client = await worker(machine, "w")
        for code in (0, 0x83, 0):
            await answer(machine, client, code, queue_delay="5")
        await sweep_until_sizes(machine, {"q": (3, 1)})
        await machine.advance(5)
        await answer(machine, client, 0x80)
        await client.take(0)
        assert await queues.retry_dead_letters("q") == 1
        await answer(machine, client, 0x83, queue_delay="5")
        await client.take(0)
        await machine.stop()

        queues = machine.broker.queues
        if start == "new group":
            await queues.unregister("$share/g")
        elif start == "trimmed":
            await queues.trim("q", 3)
        options = {"new group": {}, "trimmed": {"seek": "offset=1"}}.get(start, {"seek": start})
        client = await worker(machine, "w", **options)
        if restarts:
            await machine.kill()
            client = await worker(machine, "w")
        await machine.broker.queues.publish("p", "q", "!", delay=5)
        await machine.advance(5)
        assert b"".join([await answer(machine, client) for _ in expected]) == expected
        assert await answer(machine, client, 0x83, queue_delay="5") == b"!"
        await client.take(0)
        await machine.advance(5)
        assert await answer(machine, client) == b"!", "a retry from during the replay is delivered"


@pytest.mark.parametrize("properties", [{"queue_delay": "15"}, {}])
@run_async
async def test_last_delivery_becomes_a_dead_letter_without_waiting(tmp_path, properties):
    async with Machine(tmp_path, settings(maximum_deliveries=3)) as machine:
        await fill(machine.broker, "q", 1)
        client = await worker(machine, "w")
        for _ in range(3):
            assert await machine.broker.queues.dead_letters("q") == []
            await machine.advance(15)
            await answer(machine, client, 0x83, **properties)
            await client.take(0)
        (letter,) = await machine.broker.queues.dead_letters("q")
        assert letter.reason == "maximum_deliveries"


async def count_accepted(queues, name, count, **options):
    """Publish jobs of 100 kB all at once, so that none is committed when the last is checked."""
    calls = [queues.publish("p", name, bytes(100_000), **options) for _ in range(count)]
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert all(isinstance(each, dict | QuotaExceeded) for each in results), results
    return sum(isinstance(each, dict) for each in results)


@pytest.mark.parametrize("meanwhile", ["nothing", "sweep", "next log", "due", "kill"])
@pytest.mark.parametrize("delay", [0, 40])
@pytest.mark.parametrize("limit", [{"maximum_bytes": 1 << 20}, {"maximum_messages": 10}], ids=str)
@run_async
async def test_waiting_jobs_count_towards_the_limits_of_their_queue(tmp_path, limit, delay, meanwhile):
    async with Machine(tmp_path, settings(maximum_total_bytes=8 << 20, **limit)) as machine:
        async with machine.broker.queues.subscribe("w", "mail", group="mailers"):
            pass
        assert await count_accepted(machine.broker.queues, "mail", 6, delay=40) == 6
        if meanwhile == "kill":
            await machine.restart_as(True)
        elif meanwhile != "nothing":
            await machine.advance({"sweep": 1, "next log": 33, "due": 41}[meanwhile])
            await sweep_until_sizes(machine, {"mail": (6, 0) if meanwhile == "due" else (0, 6)})
        queues = machine.broker.queues
        assert await count_accepted(queues, "mail", 90, delay=delay) == 4
        assert await count_accepted(queues, "pay", 90, delay=40) == 10
        assert [each.bytes // 100_000 for each in await queues.list()] == [10, 10]
        await queues.delete("pay")
        assert await count_accepted(queues, "pay", 90, delay=40) == 10


@run_async
async def test_queue_that_starts_over_its_limit_keeps_every_waiting_job(tmp_path):
    async with Machine(tmp_path, settings()) as machine:
        async with machine.broker.queues.subscribe("w", "mail", group="mailers"):
            pass
        assert await count_accepted(machine.broker.queues, "mail", 30, delay=40) == 30
    async with Machine(tmp_path, settings(maximum_messages=10)) as machine:
        with pytest.raises(QuotaExceeded, match=r"= 10\); 30 delayed jobs"):
            await machine.broker.queues.publish("p", "mail", b"")
        await machine.advance(100)
        await sweep_until_sizes(machine, {"mail": (30, 0)})
        async with machine.broker.queues.subscribe("w", "mail", group="mailers", in_flight=100) as jobs:
            assert len(await take(jobs, 30)) == 30


@run_async
async def test_full_queue_refuses_a_job_while_a_delayed_one_moves_between_logs(tmp_path):
    """A delay of 100 s is spent in the log for 64 s, and then in the one for 32 s."""
    async with Machine(tmp_path, settings(maximum_messages=1)) as machine:
        queues = machine.broker.queues
        await queues.publish("p", "q", "first", delay=100)
        await sweep_until_sizes(machine, {"q": (0, 1)})
        await machine.advance(65)
        for _ in range(200):
            with pytest.raises(QuotaExceeded):
                await queues.publish("p", "q", "second", delay=100)
            await asyncio.sleep(0.001)
        await machine.advance(35)
        await sweep_until_sizes(machine, {"q": (1, 0)})
