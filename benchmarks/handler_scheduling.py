"""Measure a topic behind another's backlog, batched inserts, and the writes for QoS 0.

    python -m benchmarks.handlers scheduling

Each part has an embedded broker with a store and default settings, and publishes in the same process.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from broker import Broker

ROOT = Path(__file__).parents[1]
BURST_MESSAGES = 500
DEVICES = 100
WRITES = """
import asyncio, sys
from broker import Broker

def written():
    return next(int(line.split()[1]) for line in open("/proc/self/io") if line.startswith("wchar"))

async def main():
    broker = Broker(listen=[], store=sys.argv[1])
    broker.on("d/+", name="save")(lambda: None)
    async with broker:
        await asyncio.sleep(1)
        before = written()
        for _ in range(int(sys.argv[2])):
            await broker.publish("d/1", 21.5)
            await asyncio.sleep(0.1)
        print(written() - before)

asyncio.run(main())
"""


async def publish(broker: Broker, count: int, topics: int) -> None:
    for first in range(0, count, BURST_MESSAGES):
        numbers = range(first, min(count, first + BURST_MESSAGES))
        await asyncio.gather(*(broker.publish(f"d/{each % topics}", each, qos=1) for each in numbers))


async def measure_backlog(folder: Path, backlog: int) -> None:
    """Count Python's memory blocks at half of the backlog, when the store's cache is full, and at its end."""
    broker = Broker(listen=[], store=folder / "backlog.db")
    released = asyncio.Event()
    served: asyncio.Future[int] = asyncio.Future()
    calls = 0

    @broker.on("d/{device}", concurrency=1)
    async def save(device: str) -> None:
        nonlocal calls
        if device == "quiet":
            served.set_result(calls)
        await released.wait()
        calls += 1

    async with broker:
        peaks = []
        for _ in range(2):
            blocks = []
            for _ in range(20):  # the cache grows and shrinks in steps
                await publish(broker, backlog // 40, 1)
                blocks.append(sys.getallocatedblocks())
            peaks.append(max(blocks))
            gc.collect()
        released.set()
        await broker.publish("d/quiet", qos=1)
        calls = 0  # they count from its acknowledgement
        print(f"Behind {backlog:,} messages, a topic waited for {await served} calls")
    print(f"Peak memory blocks with all and half of them: growth {peaks[1] / peaks[0]:.2f}")


async def insert_cost(folder: Path, is_batched: bool) -> float:
    """Return the CPU seconds of the whole process for each reading, with one SQLite commit in each call."""
    broker = Broker(listen=[], store=folder / "inserts.db")
    database = sqlite3.connect(folder / "readings.db", check_same_thread=False)
    database.executescript("PRAGMA journal_mode = WAL; CREATE TABLE IF NOT EXISTS reading (device, value)")
    count = 4 * BURST_MESSAGES

    def many(device: list[str], value: list[float]) -> None:
        with database:
            database.executemany("INSERT INTO reading VALUES (?, ?)", zip(device, value, strict=True))

    def one(device: str, value: float) -> None:
        many([device], [value])

    on = broker.on("d/{device}", name="save", concurrency=1, batch=BURST_MESSAGES if is_batched else None)
    on(many if is_batched else one)
    with contextlib.closing(database):
        async with broker:
            began = time.process_time()
            await publish(broker, count, DEVICES)
            while database.total_changes < count:
                await asyncio.sleep(0.02)
            return (time.process_time() - began) / count


def bytes_written(store: Path, count: int) -> float:
    """Return the bytes that the process passes to the kernel for each reading, at ten a second."""
    command = [sys.executable, "-B", "-c", WRITES, str(store), str(count)]
    return int(subprocess.check_output(command, cwd=ROOT)) / count


def measure_scheduling(backlog: int, turns: int) -> None:
    with tempfile.TemporaryDirectory(dir=Path(__file__).parent) as name:
        folder = Path(name)
        asyncio.run(measure_backlog(folder, backlog))

        rounds = [
            [asyncio.run(insert_cost(folder, each)) for each in (False, True)] for _ in range(1 + turns // 5)
        ]
        single, batched = (1e6 * statistics.median(costs) for costs in zip(*rounds, strict=True))
        ratio = f"ratio {single / batched:.2f}"
        print(f"CPU time for a reading: {single:.0f} µs singly, {batched:.0f} µs in batches, {ratio}")

        print(f"Bytes written for a QoS 0 reading: {bytes_written(folder / 'writes.db', 6 * turns):.0f}")
