"""A step of the system time deletes nothing, and runs or delays nothing. Timestamps stay Unix time."""

import itertools
import sqlite3
import time
from contextlib import asynccontextmanager, closing
from datetime import UTC, datetime

import pytest

from broker import Config
from tests.queues.helpers import KEEP, connect, offsets, pairs, settings
from tests.support.durable import Machine, committed
from tests.support.peer import WAIT, Clock, memory_broker, run_async
from tests.support.wire import turns

HOUR = 3600
DAY = 24 * HOUR
START = 1_700_000_000

steps = pytest.mark.parametrize("step", [30 * DAY, -30 * DAY])
endings = pytest.mark.parametrize("ending", ["none", "stop", "kill", "no store"])
A_WEEK = settings(Config(), maximum_age=7 * DAY)


class MachineWithoutStore(Machine):
    async def _start(self):
        self._brokers.append(memory_broker(self._config, clock=self.clock, wall=self.wall))
        await self.broker.start()


@asynccontextmanager
async def machine_for(folder, ending, config=None):
    async with (MachineWithoutStore if ending == "no store" else Machine)(folder, config or Config()) as made:
        yield made


async def set_time(machine, step, ending):
    machine.wall.now += step
    if ending == "kill":
        await machine.broker.sweep()
    if ending in ("stop", "kill"):
        await machine.restart_as(kill=ending == "kill")


async def expect_jobs(machine, seconds, **expected):
    """Let time pass, and check the number of jobs in each queue once nothing moves."""
    machine.pass_time(seconds)
    deadline = time.monotonic() + WAIT
    for sweeps in itertools.count(1):
        await machine.broker.sweep()
        await turns()
        if not isinstance(machine, MachineWithoutStore):
            await committed(machine.broker)
        queues = {name: await machine.broker.queues.describe(name) for name in expected}
        found = {name: queue.newest + 1 - queue.oldest if queue else 0 for name, queue in queues.items()}
        # After a restart, another thread reads the delayed jobs, which may take any number of sweeps.
        if sweeps >= 12 and (found == expected or time.monotonic() > deadline):
            break
    assert found == expected


@steps
@endings
@run_async
async def test_jobs_and_idle_clients_keep_their_age(tmp_path, step, ending):
    async with machine_for(tmp_path, ending, A_WEEK) as machine:
        async with machine.broker.queues.subscribe("idle", "j"):
            pass
        await machine.broker.queues.publish("p", "j", "job")
        await set_time(machine, step, ending)
        for seconds, jobs, has_client in [(120, 1, True), (2 * DAY, 1, False), (6 * DAY, 0, False)]:
            await expect_jobs(machine, seconds, j=jobs)
            assert bool(await machine.broker.queues.describe_client("idle")) == has_client


@steps
@endings
@run_async
async def test_delayed_jobs_run_when_they_are_due(tmp_path, step, ending):
    async with machine_for(tmp_path, ending) as machine:
        for delay in (HOUR, 30 * DAY):
            await machine.broker.queues.publish("p", "j", "job", delay=delay)
        await set_time(machine, step, ending)
        await expect_jobs(machine, HOUR - 5, j=0)
        await expect_jobs(machine, 10, j=1)


@steps
@endings
@run_async
async def test_stream_keeps_its_timestamps_and_is_found_by_them(tmp_path, step, ending):
    async with machine_for(tmp_path, ending, settings(Config(), streams={"topics": ("t",)})) as machine:
        await machine.broker.publish("t", qos=1)
        machine.pass_time(10)
        await machine.broker.publish("t", qos=1)
        await set_time(machine, step, ending)
        for _ in range(2):
            await machine.advance(60)
            await machine.broker.publish("t", qos=1)
        times = [START, START + 10, START + step + 70, START + step + 130]
        for first, moment in enumerate(times, 1):
            reader = await connect(machine.broker, f"reader{first}")
            await reader.read(f"$stream/@t{moment}/t")
            packets = await reader.take(5 - first)
            assert offsets(packets)[0] == first
            assert [int(pairs(each)["timestamp"]) / 1000 for each in packets] == times[first - 1 :]


@steps
@run_async
async def test_dates_in_python_are_unix_time(tmp_path, step):
    async with machine_for(tmp_path, "none") as machine:
        await set_time(machine, step, "none")
        await machine.advance(5)
        queues = machine.broker.queues
        await queues.publish("p", "j", "job")
        async with queues.subscribe("worker", "j") as session:
            job = await anext(session)
            await job.reject(requeue=False)
            worker = await queues.describe_client("worker")
        (letter,) = await queues.dead_letters("j")
        queue = await queues.describe("j")
        dates = [job.timestamp, letter.timestamp, queue.defined_at, worker.defined_at]
        assert {*dates, worker.session.connected_at} == {datetime.fromtimestamp(START + step + 5, UTC)}


@pytest.mark.parametrize("behind", [0, 30 * DAY, -30 * DAY, START - 100])
@pytest.mark.parametrize("time_at_start", [START + DAY, 100])
@run_async
async def test_store_with_unix_times_opens_with_their_ages(tmp_path, behind, time_at_start):
    """Releases up to 0.3.0 wrote Unix time, also when the store's own clock was *behind* it."""
    async with machine_for(tmp_path, "stop", A_WEEK) as machine:
        await machine.broker.queues.publish("p", "j", "job")
        await machine.broker.queues.publish("p", "later", "job", delay=3 * DAY)
        await machine.broker.stop()
        with closing(sqlite3.connect(machine.path)) as db, db:
            assert not db.execute("SELECT * FROM note WHERE key LIKE '$clock%'").fetchall()
            db.execute("UPDATE meta SET value = value - ? WHERE key = 'time'", (behind,))
        await machine.stop(down=time_at_start - START)
        machine.wall.now = START + DAY  # NTP, on a machine without a clock battery
        await machine.stop()
        await expect_jobs(machine, 120, j=1, later=0)
        reader = await connect(machine.broker, **KEEP)
        await reader.read("$queue/j")
        assert pairs((await reader.take(1))[0])["timestamp"] == f"{START}000"
        await expect_jobs(machine, 4 * DAY, j=1, later=1)
        await expect_jobs(machine, 4 * DAY, j=0)


@run_async
async def test_steps_are_remembered_up_to_a_limit():
    clock = Clock()
    wall = Clock(START)
    async with memory_broker(clock=clock, wall=wall) as broker:
        await broker.queues.publish("p", "j", "before")
        for _ in range(1100):
            wall.now += DAY
            await broker.sweep()
        clock.now += 120
        wall.now += 120
        await broker.sweep()
        await broker.queues.publish("p", "j", "after")
        reader = await connect(broker)
        await reader.read("$queue/j")
        assert int(pairs((await reader.take(2))[1])["timestamp"]) == wall.now * 1000
