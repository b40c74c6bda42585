"""Run Python functions on Spark's executors.

The functions read and write files through Arrow, so no rows pass through the JVM. A scalar UDF is used
because it works in classic sessions and over Spark Connect, and does not need pandas.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeVar

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

T = TypeVar("T")

TASKS_PER_CORE = 3
MAX_ASSUMED_CORES = 16


def parallelism(session: SparkSession | None) -> int:
    """Return how many tasks can run at once. Spark Connect does not say, so its shuffle setting stands in."""
    if session is None:
        return 1
    try:
        return session.sparkContext.defaultParallelism
    except (AttributeError, NotImplementedError):
        return min(int(session.conf.get("spark.sql.shuffle.partitions") or 1), MAX_ASSUMED_CORES)


def run_jobs(session: SparkSession | None, jobs: Sequence[Callable[[], None]]) -> None:
    """Share small *jobs* among a few tasks for each core, because a task costs more than most of them."""
    count = min(len(jobs), TASKS_PER_CORE * parallelism(session))
    run_tasks(session, [partial(_run_all, jobs[start::count]) for start in range(count)])


def _run_all(jobs: Sequence[Callable[[], None]]) -> None:
    for job in jobs:
        job()


def run_tasks(session: SparkSession | None, tasks: Sequence[Callable[[], T]]) -> list[T]:
    """Return the results in order. Without a session, run the tasks in this process.

    Spark may run a task more than once.
    """
    if session is None or not tasks:
        return [task() for task in tasks]
    pickled = [pickle.dumps(task) for task in tasks]

    def run(index: int) -> bytes:
        return pickle.dumps(pickle.loads(pickled[index])())

    indexes = session.range(0, len(tasks), 1, len(tasks))
    rows = indexes.select(F.udf(run, "binary", useArrow=False)("id")).collect()
    return [pickle.loads(row[0]) for row in rows]
