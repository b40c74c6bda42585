"""The helpers that keep tests independent of other processes on the machine."""

import asyncio
import itertools
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.conformance.server import LoopThread
from tests.support import waiting
from tests.support.peer import run_async
from tests.support.ports import BLOCK_SIZE, free_port
from tests.support.steady_loop import SteadyLoop


def test_two_processes_never_get_the_same_port():
    ours = {free_port() for _ in range(BLOCK_SIZE)}
    code = f"from tests.support.ports import free_port\nfor _ in range({BLOCK_SIZE}): print(free_port())"
    output = subprocess.check_output([sys.executable, "-c", code], cwd=Path(__file__).parents[2])
    assert len(ours | set(map(int, output.split()))) == 2 * BLOCK_SIZE


@run_async
async def test_timeout_leaves_out_the_time_without_a_core():
    async with asyncio.timeout(0.3):
        time.sleep(0.4)
        await asyncio.sleep(0.001)


@pytest.mark.parametrize("pause", [0, 3600], ids=["spinning", "waiting"])
@run_async
async def test_timeout_ends_a_hang_and_is_never_early(pause):
    began = time.monotonic()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.05):
            while True:
                await asyncio.sleep(pause)
    assert time.monotonic() - began > 0.049


def test_time_limit_holds_back_later_timers(request):
    thread = LoopThread(SteadyLoop)
    request.addfinalizer(thread.stop)
    with thread.loop.time_limit(0.01):
        sleeping = asyncio.run_coroutine_threadsafe(asyncio.sleep(0.02), thread.loop)
        with pytest.raises(TimeoutError):
            sleeping.result(0.1)
    sleeping.result(30)


def test_wait_for_a_count_fails_only_when_the_count_stops_rising(monkeypatch):
    slow_time = SimpleNamespace(monotonic=itertools.count(step=10).__next__, sleep=lambda seconds: None)
    monkeypatch.setattr(waiting, "time", slow_time)
    assert waiting.wait_for_count(itertools.count(step=3).__next__, 100) == 102
    with pytest.raises(AssertionError, match="60 s at 2 of 100: the rows"):
        waiting.wait_for_count(itertools.cycle([1, 2]).__next__, 100, "the rows")
