"""Measure spark.decode against Spark's own JSON parser, as ratios within one run. Linux only.

    python -m benchmarks.spark_decode [--messages N] [--rounds N] [--only cpu|memory]

docs/spark-decoding.md describes the method. The exit code is 1 if a ratio exceeds its goal.
"""

from __future__ import annotations

import argparse
import io
import json
import os
import random
import shutil
import sys
import tempfile
import threading
from collections.abc import Callable, Sequence
from contextlib import redirect_stderr, redirect_stdout, suppress
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
if Path(sys.path[0]).resolve() == ROOT / "benchmarks":  # otherwise benchmarks/spark.py hides the package
    sys.path[0] = str(ROOT)

import pyarrow as pa  # noqa: E402
from pyarrow import parquet  # noqa: E402
from pyspark.sql import SparkSession  # noqa: E402
from pyspark.sql import functions as F  # noqa: E402

from benchmarks.spark import cpu, tree  # noqa: E402
from spark.decode import Decoder  # noqa: E402
from spark.session import build  # noqa: E402
from spark.silver.rules import Rule  # noqa: E402
from spark.silver.tasks import BRONZE  # noqa: E402
from spark.tables import Batch, Staged, open_table  # noqa: E402

NUMBERS = {
    "temperature": "DOUBLE",
    "humidity": "DOUBLE",
    "battery": "BIGINT",
    "link": "BIGINT",
    "on": "BOOLEAN",
}
ROOMS = 20
FILE_ROWS = 25_000
SMALL_BATCHES = 5  # per round, since CPU time is counted in ticks of 10 ms
NOON = 1_795_780_800_000_000
RULES = {
    1: [Rule(name="all", topic_filter="site/+/+", format="json")],
    ROOMS: [Rule(name=f"r{room}", topic_filter=f"site/{room}/+", format="json") for room in range(ROOMS)],
}


def add_batch(out: Path, number: int, size: int) -> None:
    """Append flat JSON messages with six fields, from 1,000 topics, to bronze."""
    rng = random.Random(number)
    table = open_table(out, "bronze/messages")
    offsets = range(number * size, (number + 1) * size)
    batch = Batch("0" * 32, number, {"n": {"e": 1, "o": offsets.stop}})
    folder = table.folder(batch.name, ("2026-11-27", 12))
    folder.mkdir(parents=True)
    for start in range(0, size, FILE_ROWS):
        rows = []
        for offset in offsets[start : start + FILE_ROWS]:
            values = (
                rng.randrange(4000) / 100,
                rng.randrange(1000) / 10,
                offset % 101,
                offset % 255,
                offset % 3 == 0,
            )
            payload = json.dumps(dict(zip(NUMBERS, values, strict=True), mode="auto")).encode()
            topic = f"site/{offset % ROOMS}/device{offset % 1000}"
            rows.append(("n", 1, offset, NOON + offset * 1000, topic, "client", False, payload, len(payload)))
        file = pa.table(list(zip(*rows, strict=True)), schema=BRONZE).sort_by("topic")
        parquet.write_table(file, folder / f"part-{start}.parquet", compression="zstd")
    table.commit(Staged(batch.name, ""), batch, {"rows": size})


def baseline(session: SparkSession, out: Path) -> None:
    """Parse with a declared schema, and write one row per field to Parquet."""
    schema = ", ".join(f"`{name}` {kind}" for name, kind in (NUMBERS | {"mode": "STRING"}).items())
    fields = ", ".join(f"'{name}', double(value.`{name}`), string(null)" for name in NUMBERS)
    stack = f"stack(6, {fields}, 'mode', double(null), value.mode) AS (field, number, text)"
    rows = session.read.parquet(str(out / "bronze" / "messages"))
    rows = rows.withColumn("value", F.from_json(F.col("payload").cast("string"), schema))
    points = rows.selectExpr("node", "epoch", "offset", "received_at", "topic", stack)
    points.write.mode("overwrite").parquet(str(out / "baseline"))


def step(decoder: Decoder) -> None:
    """Decode one batch, and check that every message was read."""
    with redirect_stdout(io.StringIO()) as printed, redirect_stderr(io.StringIO()):
        decoder.step()
    line = json.loads(printed.getvalue())
    assert (line["rows"], line["bad"], line["unmatched"]) == (decoder.max_records, 0, 0), line


def new_decoder(session: SparkSession, out: Path, rules: int, batch_size: int) -> Decoder:
    for name in ("silver", "_schemas"):
        shutil.rmtree(out / name, ignore_errors=True)
    return Decoder(session, out, RULES[rules], None, batch_size)


def check(name: str, measured: float, reference: float, unit: str, goal: float) -> bool:
    ratio = measured / reference
    print(
        f"{name:38} {measured:7.1f} / {reference:7.1f} {unit} = {ratio:.2f} (goal: at most {goal})",
        flush=True,
    )
    return ratio <= goal


def least_cpu(jobs: Sequence[Callable[[], object]], rounds: int) -> list[float]:
    """Return the least CPU seconds of each job. They take turns, so changes in load affect all of them."""
    seconds: list[list[float]] = [[] for _ in jobs]
    for _ in range(rounds):
        for job, times in zip(jobs, seconds, strict=True):
            began = cpu()
            job()
            times.append(cpu() - began)
    return [min(times) for times in seconds]


def measure_cpu(session: SparkSession, folder: Path, messages: int, rounds: int) -> list[bool]:
    large = folder / "large"
    add_batch(large, 0, messages)

    def large_batch(rules: int) -> Callable[[], object]:
        return lambda: step(new_decoder(session, large, rules, messages))

    def small_batches(rules: int) -> Callable[[], object]:
        out = folder / f"small{rules}"
        for number in range(SMALL_BATCHES * rounds):
            add_batch(out, number, ROOMS)
        decoder = new_decoder(session, out, rules, ROOMS)
        return lambda: [step(decoder) for _ in range(SMALL_BATCHES)]

    jobs = [lambda: baseline(session, large), large_batch(ROOMS), large_batch(1)]
    reference, many, one = (seconds / messages * 1e6 for seconds in least_cpu(jobs, rounds))
    jobs = [small_batches(ROOMS), small_batches(1)]
    small_many, small_one = (seconds / SMALL_BATCHES * 1e3 for seconds in least_cpu(jobs, rounds))
    return [
        check("decode / from_json and a row per field", one, reference, "µs", 1.5),
        check("20 rules / 1 rule", many, one, "µs", 1.2),
        check("20 messages: 20 rules / 1 rule", small_many, small_one, "ms", 2),
    ]


def resident_megabytes() -> float:
    pages = 0
    for pid in tree(os.getpid()):
        with suppress(OSError):
            pages += int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") / 1e6


def measure_memory(session: SparkSession, folder: Path, messages: int) -> list[bool]:
    def peak(batches: int) -> float:
        out = folder / f"backlog{batches}"
        for number in range(batches):
            add_batch(out, number, messages)
        decoder = new_decoder(session, out, 1, messages)
        samples = []
        done = threading.Event()

        def sample() -> None:
            while not done.wait(0.1):
                samples.append(resident_megabytes())

        threading.Thread(target=sample, daemon=True).start()
        for _ in range(batches):
            step(decoder)
        done.set()
        return max([*samples, resident_megabytes()])

    one = peak(1)
    return [check("memory: 10 batches / 1 batch", peak(10), one, "MB", 1.25)]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=200_000, help="in a large batch")
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--only", choices=["cpu", "memory"])
    options = parser.parse_args()
    passed = []
    with tempfile.TemporaryDirectory() as folder, build("decode benchmark") as session:
        if options.only != "cpu":  # first, so that the baseline has not yet grown the JVM's heap
            passed += measure_memory(session, Path(folder), options.messages)
        if options.only != "memory":
            passed += measure_cpu(session, Path(folder), options.messages, options.rounds)
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
