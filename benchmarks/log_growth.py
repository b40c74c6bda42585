"""Check that a broker's memory and start-up time do not grow with its stored log records.

    python -m benchmarks.log_growth [--records 1000000] [--folder DIR]

Fills one store with RECORDS and another with ten times as many, then starts a broker on each in a fresh
process, after a clean stop and after `kill -9`.
The default needs about 1.2 GB of disk space.

The records have 64 bytes. The last 100,000 are appended normally, 1,000 per commit at the fsync level
`normal`; the others are written as whole chunks. Each figure is the median of five starts.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import resource
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator

from broker import Broker, Config
from broker.config import Queues
from broker.packet.message import Message
from broker.queues.storage import Logs, Reader
from broker.queues.storage.storage import LogStorage
from broker.runtime.store_time import StoreTime
from broker.store.base import Batch, Fsync, FsyncPolicy, Row, Table
from broker.store.budget import ByteBudget
from broker.store.chunks import MAX_CHUNK_RECORDS, Chunk, Record, encode_record
from broker.store.journal import Journal
from broker.store.sqlite import SqliteStore

RUNS = 5
NAME = "$queue/q"
BATCH_RECORDS = 1000
TIMED_RECORDS = 100_000


@contextlib.asynccontextmanager
async def open_logs(path: str) -> AsyncIterator[Logs]:
    store = SqliteStore(path)
    journal = Journal(store, FsyncPolicy(Fsync.NORMAL), time.monotonic)
    journal.start(store.open(), time.time)
    journal.ready = True
    logs = Logs(LogStorage(journal, ByteBudget(1 << 30), StoreTime(time.monotonic, time.time)))
    await logs.start()
    yield logs
    await logs.stop()
    await journal.stop()


def report(figures: dict[str, float]) -> None:
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    figures["peak memory, MB"] = peak / (1e6 if sys.platform == "darwin" else 1e6 / 1024)
    print(json.dumps(figures), flush=True)


def write_history(path: str, message: Message, records: int) -> None:
    """Write a log as whole chunks, which is much quicker than appending each record."""
    now = time.time()
    now_ms = int(now * 1000)
    encoded = encode_record(message, now_ms, 0.0)
    size = len(encoded)

    def record_at(offset: int) -> Record:
        return Record(offset, (offset - 1) * size, now_ms, size, message)

    store = SqliteStore(path, Fsync.NEVER)
    store.open()
    head = Row((NAME, "0" * 16, now, now, 1, records, 0, records * size, now_ms, now_ms, 0))
    store.write(Batch(1, rows={Table.LOG: {1: head}}))
    for row_id, first in enumerate(range(1, records + 1, MAX_CHUNK_RECORDS), 2):
        chunk = Chunk(row_id, 1, row_id, record_at(first), encoded)
        chunk.last = record_at(min(records, first + MAX_CHUNK_RECORDS - 1))
        chunk.parts *= chunk.last.offset + 1 - first
        store.write(Batch(row_id, rows={Table.CHUNK: {row_id: chunk.to_row()}}))
    store.close()


async def fill(path: str, records: int) -> None:
    message = Message(NAME, bytes(64), 1)
    appended = min(TIMED_RECORDS, records)
    write_history(path, message, records - appended)
    async with open_logs(path) as logs:
        began = time.process_time()
        for count in range(1, appended + 1):
            append = logs.append([NAME], message)
            if count % BATCH_RECORDS == 0 or count == appended:
                await append.wait()
        filled = time.process_time()
        reader = Reader(logs.open(NAME), records // 2)
        count = 0
        while count < min(TIMED_RECORDS, records // 4):
            count += len(await reader.read())
        read_seconds = time.process_time() - filled
        report(
            {"append, CPU µs": (filled - began) / appended * 1e6, "read, CPU µs": read_seconds / count * 1e6}
        )


async def start(path: str, kill: bool) -> None:
    began = time.perf_counter()
    async with Broker(Config(queues=Queues(maximum_bytes=0)), listen="127.0.0.1:0", store=path):
        report({"start-up, ms": (time.perf_counter() - began) * 1000})
        if kill:
            os.kill(os.getpid(), signal.SIGKILL)


def run_step(step: str, path: str, records: int) -> dict[str, float]:
    command = [sys.executable, __file__, "--records", str(records), "--step", step, path]
    return dict(json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=step != "kill").stdout))


async def count_records(path: str) -> int:
    async with open_logs(path) as logs:
        log = logs.open(NAME)
        return log.newest + 1 - log.oldest


def measure(path: str, records: int) -> dict[str, float]:
    figures = {f"in use: {key}": value for key, value in run_step("fill", path, records).items()}
    # A run that ends in a kill prepares the next one, so the two cases alternate.
    runs = [run_step(step, path, records) for step in ("kill", "stop") * RUNS]
    for label, results in (("after a clean stop", runs[::2]), ("after kill -9", runs[1::2])):
        for key in results[0]:
            figures[f"{label}: {key}"] = statistics.median(result[key] for result in results)
    assert asyncio.run(count_records(path)) == records, "retention ran during the measurement"
    return figures


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--records", type=int, default=1_000_000, help="in the smaller store")
    parser.add_argument("--folder", help="where to create the stores")
    parser.add_argument("--step", nargs=2, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.step:
        step, path = args.step
        asyncio.run(fill(path, args.records) if step == "fill" else start(path, step == "kill"))
        return 0
    sizes = (args.records, 10 * args.records)
    with tempfile.TemporaryDirectory(dir=args.folder) as folder:
        small, large = (measure(os.path.join(folder, f"{size}.db"), size) for size in sizes)
    print(f"{'records':40}{sizes[0]:>12,}{sizes[1]:>12,}  growth")
    for key in small:
        print(f"{key:40}{small[key]:12.1f}{large[key]:12.1f}{large[key] / small[key]:8.2f}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
