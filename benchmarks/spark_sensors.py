"""Compare the cost of the sensor tables with that of pybroker 0.5.0. Linux only; needs the git history.

    python -m benchmarks.spark_sensors [--messages 100000] [--hours 10]

Each message has a device time and five random readings, on one of 1,000 topics. Each version gets a session
of its own, warms it on a quarter as many messages, and must give the same totals. Then it takes one hour of
messages in bulk, and 100 more. This tree also adds 100 to ten times that history, spread over --hours.
CPU time is that of Python, the JVM and its workers. Rows are the input and output records of Spark's tasks.
The exit code is 1 if a figure exceeds its goal.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import random
import subprocess
import sys
import tempfile
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

from pyspark.sql import SparkSession

from benchmarks.spark import cpu
from benchmarks.spark_pipeline import HOUR, PUBLISHER, check
from broker.message_log.line import MessageRecord
from spark.pipeline import Pipeline
from spark.session import ROOT, build
from spark.tools.logfiles import Segments

RELEASE = "863af706"  # 0.5.0
FIELDS = ("temperature", "humidity", "pressure", "battery", "energy")
START = int(datetime(2026, 11, 27, tzinfo=UTC).timestamp()) * 10**6
NEW_MESSAGES = 100
UPDATES = 3  # the first is compared with 0.5.0, and the faster of the others between the histories
BULK_GOAL = 0.75
ROWS_GOAL = 0.1
HISTORY_GOAL = 2


class Cost(NamedTuple):
    seconds: float
    read: int
    written: int


def cost_of(session: SparkSession, work: Callable[[], object]) -> Cost:
    context = session.sparkContext._jsc.sc()
    first_stage = context.dagScheduler().nextStageId()
    began = cpu()
    work()
    seconds = cpu() - began
    context.listenerBus().waitUntilEmpty()
    numbers = range(first_stage, context.dagScheduler().nextStageId())
    stages = [context.statusStore().lastStageAttempt(number) for number in numbers]
    return Cost(
        seconds, sum(each.inputRecords() for each in stages), sum(each.outputRecords() for each in stages)
    )


class Site:
    """A log whose first *count* messages fill *hours*, except for room for the updates, and its tables."""

    def __init__(self, session: SparkSession, folder: Path, count: int, hours: int = 1) -> None:
        self.pipeline = Pipeline(session, folder / "out")
        self._folder = folder
        self._log = Segments(folder / "log", "messages", "n", 1, 100_000, False)
        self._gap = hours * HOUR // (count + UPDATES * NEW_MESSAGES)
        self._random = random.Random(1)

    def add(self, count: int) -> tuple[Cost, float]:
        """Return the cost of the sensor tables, and the CPU seconds of the whole way from the log."""
        for n in range(self._log.next, self._log.next + count):
            at = START + n * self._gap
            fields = {"ts": at // 1000} | {name: self._random.randrange(4000) / 100 for name in FIELDS}
            topic = f"site/{n % 20}/d{n % 1000}"
            self._log.add(MessageRecord(at, topic, 0, PUBLISHER, json.dumps(fields).encode(), None, None))
        self._log.close()
        began = cpu()
        self.pipeline.ingest(self._folder / "log")
        self.pipeline.decode()
        decoding = cpu() - began
        cost = cost_of(self.pipeline.session, self.pipeline.update_sensors)
        print(f"{count:,} messages: {decoding:.1f} s to ingest and decode, then {cost}", flush=True)
        return cost, decoding + cost.seconds

    def totals(self) -> list[float]:
        sums = ("count(*)", "sum(count)", "sum(sum)", "sum(increase)")
        return list(self.pipeline.table("gold/intervals").selectExpr(*sums).first())


def measure(session: SparkSession, folder: Path, count: int, hours: int) -> dict[str, Any]:
    """Without *hours*, leave out the comparison of histories."""
    warming = Site(session, folder / "warming", count // 4)
    warming.add(count // 4)
    warming.add(NEW_MESSAGES)
    site = Site(session, folder / "hour", count)
    bulk, whole_way = site.add(count)
    update, _ = site.add(NEW_MESSAGES)
    figures = {"bulk": bulk.seconds, "whole_way": whole_way, "totals": site.totals()} | update._asdict()
    if hours:
        larger = Site(session, folder / "history", 10 * count, hours)
        larger.add(10 * count)
        # In turns, because the JVM is warmer by now.
        turns = [[each.add(NEW_MESSAGES)[0].seconds for each in (larger, site)] for _ in range(UPDATES - 1)]
        figures["histories"] = [min(seconds) for seconds in zip(*turns, strict=True)]
    return figures


def measure_tree(tree: Path, count: int, hours: int) -> dict[str, Any]:
    """Run this file with the packages of *tree*."""
    with tempfile.TemporaryDirectory() as folder:
        flags = [f"--messages={count}", f"--hours={hours}", f"--work-in={folder}"]
        environment = os.environ | {"PYTHONPATH": str(tree), "SPARK_LOCAL_IP": "127.0.0.1"}
        subprocess.run([sys.executable, "-P", __file__, *flags], cwd=tree, env=environment, check=True)
        return json.loads(Path(folder, "figures.json").read_text())


def compare(count: int, hours: int) -> bool:
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(
            ["tar", "-x", "-C", folder],
            input=subprocess.check_output(["git", "archive", RELEASE], cwd=ROOT),
            check=True,
        )
        old = measure_tree(Path(folder), count, 0)
    new = measure_tree(ROOT, count, hours)
    assert all(map(math.isclose, new["totals"], old["totals"])), (new["totals"], old["totals"])
    results = [
        check("bulk, sensor tables / 0.5.0", new["bulk"], old["bulk"], "s", BULK_GOAL),
        check("bulk, with ingest and decode / 0.5.0", new["whole_way"], old["whole_way"], "s"),
        check("100 more, rows read / 0.5.0", new["read"] / 1000, old["read"] / 1000, "k", ROWS_GOAL),
        check("100 more, rows written / 0.5.0", new["written"] / 1000, old["written"] / 1000, "k", ROWS_GOAL),
        check("100 more, CPU time / 0.5.0", new["seconds"], old["seconds"], "s"),
    ]
    if hours:
        results.append(check("100 more, ten times the history / once", *new["histories"], "s", HISTORY_GOAL))
    return all(results)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=100_000)
    parser.add_argument("--hours", type=int, default=10, help="of the tenfold history; 0 leaves it out")
    parser.add_argument("--work-in", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.work_in is None:
        return 0 if compare(options.messages, options.hours) else 1
    print(f"measuring {ROOT}", flush=True)
    session = build("benchmark", conf={"spark.ui.retainedStages": "10000"})
    try:
        figures = measure(session, options.work_in, options.messages, options.hours)
    finally:
        session.stop()
    (options.work_in / "figures.json").write_text(json.dumps(figures))
    return 0


if __name__ == "__main__":
    sys.exit(main())
