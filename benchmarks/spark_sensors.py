"""Measure a first run, a routine update and a bulk run of the sensor tables. Linux only.

    python -m benchmarks.spark_sensors [--release CHECKOUT] [--messages 100000] [--rounds 2]

Each message has a device time and five random readings, on one of 1,000 topics. The first run is the whole
command, on three messages. The other runs are the sensor step in a warm session: one hour of messages in
bulk, and then 100 more as `--follow --sensors-only` adds them. A plain Spark job aggregates the same points.

CPU time is that of Python, the JVM and its workers, and the least of the rounds counts. With another
checkout, the versions take turns and must give the same totals.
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
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from benchmarks.spark import cpu
from benchmarks.spark_pipeline import HOUR, PUBLISHER
from broker.message_log.line import MessageRecord
from spark import __main__ as command
from spark.pipeline import Pipeline
from spark.session import ROOT, build
from spark.tables import parquet
from spark.tools.logfiles import Segments

FIELDS = ("temperature", "humidity", "pressure", "battery", "energy")
START = int(datetime(2026, 11, 27, tzinfo=UTC).timestamp()) * 10**6
NEW_MESSAGES = 100


class Cost(NamedTuple):
    seconds: float
    jobs: int
    writes: int


def job_count() -> int:
    session = SparkSession.getActiveSession()
    return session.sparkContext._jsc.sc().dagScheduler().nextJobId() if session else 0


def cost_of(work: Callable[[], object]) -> Cost:
    jobs = job_count()
    began = cpu()
    with mock.patch.object(parquet, "write_files", wraps=parquet.write_files) as write:
        work()
    return Cost(cpu() - began, job_count() - jobs, write.call_count)


class Site:
    """A log and its tables. `worker` calls the public methods, in a process of the measured version."""

    def cold(self) -> Cost:
        self._start_log(3)
        flags = [f"--{name}={self._folder / name}" for name in ("log", "out", "output")]

        def run() -> None:
            assert command.main(flags) == 0

        with mock.patch.object(SparkSession, "stop"):  # the jobs are counted afterwards
            return cost_of(run)._replace(seconds=cpu())

    def bulk(self, count: int) -> Cost:
        self._start_log(count)
        self._pipeline = Pipeline(build("benchmark"), self._folder / "out")
        self._decode()
        return cost_of(self._pipeline.update_sensors)

    def update(self) -> Cost:
        self._publish(NEW_MESSAGES)
        self._decode()
        return cost_of(getattr(self._pipeline, "update_readings", self._pipeline.update_sensors))

    def plain(self) -> Cost:
        def aggregate() -> None:
            points = self._pipeline.session.read.parquet(str(self._folder / "out/silver/points"))
            groups = points.groupBy("topic", "field", F.window("event_time", "10 minutes"))
            rows = groups.agg(*(each("number") for each in (F.count, F.min, F.max, F.mean)))
            rows.write.parquet(str(self._folder / "plain"), mode="overwrite")

        return cost_of(aggregate)._replace(writes=1)

    def totals(self) -> list[float]:
        sums = ("count(*)", "sum(count)", "sum(sum)", "sum(increase)")
        return list(self._pipeline.table("gold/intervals").selectExpr(*sums).first())

    def _start_log(self, count: int) -> None:
        self._folder = Path(tempfile.mkdtemp(dir=Path.cwd()))
        self._log = Segments(self._folder / "log", "messages", "n", 1, 100_000, False)
        self._gap = HOUR // (count + 10 * NEW_MESSAGES)  # leaves room for the updates
        self._random = random.Random(1)
        self._publish(count)

    def _publish(self, count: int) -> None:
        for n in range(self._log.next, self._log.next + count):
            at = START + n * self._gap
            fields = {"ts": at // 1000} | {name: self._random.randrange(4000) / 100 for name in FIELDS}
            topic = f"site/{n % 20}/d{n % 1000}"
            self._log.add(MessageRecord(at, topic, 0, PUBLISHER, json.dumps(fields).encode(), None, None))
        self._log.close()

    def _decode(self) -> None:
        self._pipeline.ingest(self._folder / "log")
        self._pipeline.decode()


def serve() -> None:
    site = Site()
    for name, *arguments in map(json.loads, sys.stdin):
        with redirect_stdout(sys.stderr):
            result = getattr(site, name)(*arguments)
        print(json.dumps(result), flush=True)


@contextmanager
def worker(tree: Path) -> Iterator[Callable[..., Any]]:
    """Yield a function that calls a method of `Site` by its name, with the packages of *tree*."""

    def call(*request: object) -> Any:
        print(json.dumps(request), file=process.stdin, flush=True)
        result = json.loads(process.stdout.readline())
        print(tree, *request, result, file=sys.stderr)
        return result

    environment = os.environ | {"PYTHONPATH": str(tree), "SPARK_LOCAL_IP": "127.0.0.1"}
    arguments = [sys.executable, "-P", __file__, "--serve"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with (
        tempfile.TemporaryDirectory() as folder,
        subprocess.Popen(arguments, cwd=folder, env=environment, text=True, **pipes) as process,
    ):
        yield call


def measure(trees: list[Path], count: int, rounds: int) -> dict[str, list[Cost]]:
    """Return the cost of each run in each tree."""

    def least(calls: list[Callable[..., Any]], rounds: int, *request: object) -> list[Cost]:
        turns = [[Cost(*call(*request)) for call in calls] for _ in range(rounds)]
        return [min(costs) for costs in zip(*turns, strict=True)]

    def cold(tree: Path) -> Any:
        with worker(tree) as call:
            return call("cold")

    costs = {"cold": least([lambda tree=tree: cold(tree) for tree in trees], rounds)}
    with ExitStack() as stack:
        calls = [stack.enter_context(worker(tree)) for tree in trees]
        costs["bulk"] = least(calls, rounds, "bulk", count)  # the first round warms the session
        costs["update"] = least(calls, rounds + 1, "update")
        costs["plain"] = least(calls[:1], rounds, "plain")
        totals = [call("totals") for call in calls]
    assert all(map(math.isclose, totals[0], totals[-1])), totals
    return costs


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--release", type=Path, help="another checkout, to compare with")
    parser.add_argument("--messages", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        serve()
        return 0
    trees = [ROOT, options.release.absolute()] if options.release else [ROOT]
    costs = measure(trees, options.messages, options.rounds)
    for name, of_trees in costs.items():
        for version, cost in zip(("this", "release"), of_trees, strict=False):
            print(
                f"{name:6} {version:7} {cost.seconds:6.1f} s {cost.jobs:3} jobs {cost.writes:3} table writes"
            )
    print(f"a plain job / bulk: {costs['plain'][0].seconds / costs['bulk'][0].seconds:.2f}")
    for name, (ours, *others) in costs.items():
        for other in others:
            print(f"{name}: release / this: {other.seconds / ours.seconds:.2f}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
