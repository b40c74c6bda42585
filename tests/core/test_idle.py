"""An idle broker starts no task and runs no query, and still notices what happens around it."""

import asyncio
import gc
import warnings

import pytest

from broker import Capacity, Config
from broker.core import housekeeping, slices
from broker.core.service import Service
from broker.store import headroom, sqlite
from tests.support.durable import Machine, committed, journal_of
from tests.support.fake_volume import MIB, FakeVolume
from tests.support.peer import Peer, memory_broker, run_async
from tests.support.waiting import until

QUICK_SWEEPS = Config(capacity=Capacity(sweep_interval=0.005))


def count_calls(monkeypatch, owner, name):
    calls = []
    original = getattr(owner, name)

    def counting(*arguments, **options):
        calls.append(name)
        return original(*arguments, **options)

    monkeypatch.setattr(owner, name, counting)
    return calls


async def wait_for_more(calls, count=5):
    wanted = len(calls) + count
    await until(lambda: len(calls) >= wanted)


@run_async
async def test_sweeps_with_nothing_to_do_start_no_task(tmp_path, monkeypatch):
    sweeps = count_calls(monkeypatch, housekeeping, "begin_sweep")
    tasks = count_calls(monkeypatch, slices, "start_task")
    async with Machine(tmp_path, QUICK_SWEEPS) as machine:
        await Peer(machine.broker).connect("device", keep_alive=600)
        await wait_for_more(sweeps)
        tasks.clear()
        await wait_for_more(sweeps)
        assert tasks == []


@run_async
async def test_idle_store_notices_a_filling_volume_without_a_query(tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite, "MEASURE_SECONDS", 0.005)
    volume = FakeVolume(monkeypatch, 60 * MIB)
    measurements = count_calls(monkeypatch, headroom.system, "volume_space")
    queries = count_calls(monkeypatch, headroom, "count_pages")
    async with Machine(tmp_path, Config()) as machine:
        broker = machine.broker
        disk = journal_of(broker).disk
        await committed(broker)
        await wait_for_more(measurements)
        queries.clear()
        volume.free_bytes = 0
        await until(lambda: disk.is_full)
        volume.free_bytes = 60 * MIB
        await until(lambda: not disk.is_full)
        assert queries == []

        await broker.publish("large", bytes(200_000), qos=1, retain=True)
        await wait_for_more(measurements)
        assert queries
        assert disk.used_bytes > 200_000
        assert journal_of(broker).failures == 0


class Sweeping(Service):
    def __init__(self, first_step):
        self._first_step = first_step

    def sweep(self, now):
        yield self._first_step()


@run_async
async def test_an_error_in_a_first_step_does_not_end_the_sweep():
    done = []

    async def work():
        done.append(True)

    broker = memory_broker(Config(capacity=Capacity(sweep_interval=0)))
    broker._core.services.extend([Sweeping(lambda: 1 / 0), Sweeping(work)])
    async with broker:
        with pytest.raises(ZeroDivisionError):
            await broker.sweep()
        await until(lambda: done == [True])


@run_async
async def test_a_dropped_first_step_is_closed():
    async with memory_broker() as broker:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            done = broker._core.slicer.add_unless_empty(Sweeping(lambda: asyncio.sleep(0)).sweep(0))
            broker._core.slicer.drop_jobs()
            await done
            gc.collect()
        assert [each for each in caught if "never awaited" in str(each.message)] == []
