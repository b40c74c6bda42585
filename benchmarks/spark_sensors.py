"""Compare the way from a log to the sensor tables with a plain Spark job, in one warm session. Linux only.

    python -m benchmarks.spark_sensors [--messages 200000] [--rounds 1]

Each message has a device time and five readings, on one of 1,000 topics. Both sides first run on a quarter as
many, to warm the JVM, and must give the same totals. CPU time is that of Python, the JVM and its workers.
The exit code is 1 if a figure exceeds its goal.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import random
import sys
import tempfile
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from benchmarks.spark import cpu
from benchmarks.spark_pipeline import HOUR, PUBLISHER, check, this_hour
from broker.message_log.line import MessageRecord
from spark.pipeline import Pipeline
from spark.session import build
from spark.tools.logfiles import Segments

FIELDS = ("temperature", "humidity", "pressure", "battery", "energy")
CPU_GOAL = 4
JOBS_GOAL = 15


class Cost(NamedTuple):
    seconds: float
    jobs: int


def messages(count: int) -> Iterator[MessageRecord]:
    rng = random.Random(1)
    start = this_hour() - HOUR
    for n in range(count):
        at = start + n * HOUR // count
        payload = json.dumps({"ts": at // 1000} | {name: rng.randrange(4000) / 100 for name in FIELDS})
        yield MessageRecord(at, f"site/{n % 20}/d{n % 1000}", 0, PUBLISHER, payload.encode(), None, None)


def plain_job(session: SparkSession, folder: Path) -> None:
    """Give the totals of gold/values, without checksums, raw tables, repeats or qualities."""
    lines = session.readStream.schema("t string, p binary").option("recursiveFileLookup", True)
    rows = lines.json(str(folder / "log/v1/closed/kind=messages"))
    rows = rows.selectExpr("t AS topic", "from_json(string(p), 'map<string,double>') AS fields")
    rows = rows.selectExpr("topic", "timestamp_millis(bigint(fields.ts)) AS time", "explode(fields)")
    measures = (F.expr(f"{name}(value) AS {name}") for name in ("count", "sum", "min", "max"))
    totals = rows.where("key != 'ts'").groupBy("topic", "key", F.window("time", "10 minutes")).agg(*measures)
    writer = totals.writeStream.outputMode("complete").option("checkpointLocation", str(folder / "state"))
    writer = writer.foreachBatch(lambda batch, _: batch.write.parquet(str(folder / "plain"), "overwrite"))
    writer.trigger(availableNow=True).start().awaitTermination()


def cost_of(session: SparkSession, work: Callable[[], object]) -> Cost:
    group = uuid.uuid4().hex
    session.sparkContext.setJobGroup(group, "benchmark")
    began = cpu()
    work()
    return Cost(cpu() - began, len(session.sparkContext.statusTracker().getJobIdsForGroup(group)))


def update(pipeline: Pipeline, log: Path, title: str) -> Cost:
    steps = {
        "ingest": lambda: pipeline.ingest(log),
        "decode": pipeline.decode,
        "sensors": pipeline.update_sensors,
    }
    costs = {name: cost_of(pipeline.session, step) for name, step in steps.items()}
    print(
        f"{title}:",
        ", ".join(f"{name} {each.seconds:.1f} s in {each.jobs} jobs" for name, each in costs.items()),
    )
    return Cost(sum(each.seconds for each in costs.values()), sum(each.jobs for each in costs.values()))


def measure(session: SparkSession, count: int) -> tuple[float, float, int]:
    """Return the CPU seconds of the pipeline and of the plain job, and the jobs for one more message."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        log = Segments(folder / "log", "messages", "n", 1, 100_000, False)
        *records, last = messages(count + 1)
        for record in records:
            log.add(record)
        log.close()
        pipeline = Pipeline(session, folder / "out")
        ours = update(pipeline, folder / "log", f"{count:,} messages")
        plain = cost_of(session, lambda: plain_job(session, folder))
        tables = (pipeline.table("gold/intervals"), session.read.parquet(str(folder / "plain")))
        totals = [table.selectExpr("count(*)", "sum(count)", "sum(sum)").first() for table in tables]
        assert all(map(math.isclose, *totals)), totals
        log.add(last)
        log.close()
        return ours.seconds, plain.seconds, update(pipeline, folder / "log", "  one more").jobs


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--messages", type=int, default=200_000)
    parser.add_argument("--rounds", type=int, default=1, help="the least figures count")
    options = parser.parse_args()
    os.environ["SPARK_LOCAL_IP"] = "127.0.0.1"
    session = build("benchmark")
    try:
        measure(session, options.messages // 4)
        rounds = [measure(session, options.messages) for _ in range(options.rounds)]
    finally:
        session.stop()
    ours, plain, jobs = map(min, zip(*rounds, strict=True))
    is_met = check(f"{options.messages:,} messages: sensor tables / plain", ours, plain, "s", CPU_GOAL)
    print(f"one more message: {jobs} jobs  (goal {JOBS_GOAL}){'' if jobs <= JOBS_GOAL else '  missed'}")
    return 0 if is_met and jobs <= JOBS_GOAL else 1


if __name__ == "__main__":
    sys.exit(main())
