"""Measure the CPU time of the whole Spark pipeline, as ratios within one run. Linux only.

    python -m benchmarks.spark_pipeline [--only warm|cold|history] [--release CHECKOUT]

docs/spark-decoding.md describes the method. The exit code is 1 if a ratio exceeds its goal.
"""

from __future__ import annotations

import argparse
import ctypes
import io
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import redirect_stderr, redirect_stdout, suppress
from functools import partial
from pathlib import Path

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from benchmarks.spark import cpu
from benchmarks.spark_decode import NOON, NUMBERS, ROOT, check, least_cpu
from broker.message_log.line import MessageRecord, Publisher
from spark import __main__ as pipeline
from spark import ingest
from spark.decode import Decoder
from spark.session import build
from spark.silver.rules import read_rules
from spark.tools.logfiles import Segments, write_log

RULES = '[[rule]]\nname = "all"\nfilter = "site/#"\nformat = "json"\n'
PUBLISHER = Publisher("client", 1, 5, None)
PR_SET_CHILD_SUBREAPER = 36


def messages(count: int) -> Iterator[MessageRecord]:
    """Yield flat JSON messages with six fields, on 1,000 topics, at 1,000 a second."""
    rng = random.Random(1)
    for n in range(count):
        values = (rng.randrange(4000) / 100, rng.randrange(1000) / 10, n % 101, n % 255, n % 3 == 0)
        payload = json.dumps(dict(zip(NUMBERS, values, strict=True), mode="auto")).encode()
        yield MessageRecord(NOON + n * 1000, f"site/{n % 20}/d{n % 1000}", 0, PUBLISHER, payload, None, None)


def flags(folder: Path) -> list[str]:
    """Return the arguments of a run into a new output folder."""
    shutil.rmtree(folder / "out", ignore_errors=True)
    (folder / "rules.toml").write_text(RULES)
    names = {"log": "log", "out": "out", "schemas": "rules.toml", "output": "report.html"}
    return [f"--{flag}={folder / name}" for flag, name in names.items()]


def quietly(job: Callable[[], object]) -> object:
    with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
        return job()


def baseline(session: SparkSession, folder: Path) -> None:
    """Read the log with Spark's JSON reader, parse with a declared schema, and write one row per field."""
    schema = ", ".join(f"`{name}` {kind}" for name, kind in (NUMBERS | {"mode": "STRING"}).items())
    fields = ", ".join(f"'{name}', double(value.`{name}`), string(null)" for name in NUMBERS)
    stack = f"stack(6, {fields}, 'mode', double(null), value.mode) AS (field, number, text)"
    rows = session.read.schema("o BIGINT, ts BIGINT, t STRING, p STRING").json(
        str(folder / "log" / "v1" / "closed" / "kind=messages")
    )
    rows = rows.withColumn("value", F.from_json(F.unbase64("p").cast("string"), schema))
    rows.selectExpr("o", "ts", "t", stack).write.mode("overwrite").parquet(str(folder / "baseline"))


def measure_warm(folder: Path, count: int, rounds: int) -> list[bool]:
    write_log(messages(count), folder / "log")
    with build("pipeline benchmark") as session:

        def whole() -> None:
            assert quietly(partial(pipeline.run, pipeline.parser().parse_args(flags(folder)), session)) == 0

        reference, measured = least_cpu([partial(baseline, session, folder), whole], rounds)
    return [check(f"{count:,} messages: pipeline / baseline", measured, reference, "s", 3.5)]


def measure_cold(folder: Path, release: Path) -> list[bool]:
    """The JVM outlives its Python process, so adopt it and wait for it to count its CPU time."""
    write_log(messages(1000), folder / "log")
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    seconds = []
    for checkout in (ROOT, release):
        began = cpu()
        environment = os.environ | {"PYTHONPATH": str(checkout)}
        command = [sys.executable, "-m", "spark", *flags(folder)]
        subprocess.run(command, cwd=checkout, env=environment, check=True, capture_output=True)
        with suppress(ChildProcessError):
            while True:
                os.wait()
        seconds.append(cpu() - began)
    return [check("cold, 1,000 messages: this / release", seconds[0], seconds[1], "s", 0.5)]


class History:
    """Tables to which single batches are added, without a JVM, whose cost per task is constant."""

    def __init__(self, folder: Path, layout: str) -> None:
        folder.mkdir()
        (folder / "rules.toml").write_text(RULES)
        self.log = Segments(folder / "log", "messages", "n", 1, 100_000, False)
        arguments = f"--log {folder}/log --out {folder}/out --kind messages --once --table {layout}"
        self.ingesting = ingest.parser().parse_args(arguments.split())
        self.decoder = Decoder(None, folder / "out", read_rules(folder / "rules.toml"), layout, 100_000)

    def add(self, key: str = "known", count: int = 1) -> float:
        """Ingest and decode a batch. Return the CPU milliseconds of both."""
        payload = json.dumps({"devices": {key: {"t": 20.5}}}).encode()
        for _ in range(count):
            self.log.add(MessageRecord(NOON + self.log.next, "site/a", 0, PUBLISHER, payload, None, None))
        self.log.close()
        began = time.process_time()
        assert quietly(partial(ingest.run_local, self.ingesting)) == 0
        assert quietly(self.decoder.step)
        spent = time.process_time() - began
        for segment in sorted(self.log.root.rglob("*.jsonl"))[:-1]:  # as the log's retention does
            segment.unlink()
        return spent * 1000


def measure_history(folder: Path, batches: int) -> list[bool]:
    young, old = History(folder / "young", "parquet"), History(folder / "old", "parquet")
    for history, count in ((young, 100), (old, batches)):
        for _ in range(count):
            history.add()
    early, late = map(min, zip(*((young.add(), old.add()) for _ in range(20)), strict=True))
    passed = [check(f"a batch after {batches:,} / after 100", late, early, "ms", 1.5)]
    for layout in ("delta", "parquet"):
        small, large = (
            History(folder / f"small-{layout}", layout),
            History(folder / f"large-{layout}", layout),
        )
        small.add(count=10_000)
        large.add(count=100_000)
        early, late = map(min, zip(*((small.add(key), large.add(key)) for key in "abc"), strict=True))
        passed.append(check(f"new key, {layout}: 100k / 10k rows", late, early, "ms", 1.5))
    return passed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=["warm", "cold", "history"])
    parser.add_argument("--release", type=Path, help="a checkout of 0.2.0, for the cold run")
    parser.add_argument("--messages", type=int, default=500_000)
    parser.add_argument("--rounds", type=int, default=2, help="the first also warms the JVM")
    parser.add_argument("--batches", type=int, default=5000)
    options = parser.parse_args()
    if options.only == "cold" and not options.release:
        parser.error("--only cold needs --release")
    parts: dict[str, Callable[[Path], list[bool]]] = {  # cold first: it waits for every child process
        "cold": lambda folder: measure_cold(folder, options.release.absolute()) if options.release else [],
        "history": lambda folder: measure_history(folder, options.batches),
        "warm": lambda folder: measure_warm(folder, options.messages, options.rounds),
    }
    passed = []
    for name in [options.only] if options.only else parts:
        with tempfile.TemporaryDirectory() as folder:
            passed += parts[name](Path(folder))
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
