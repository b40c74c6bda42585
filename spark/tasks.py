"""Run Python functions on Spark's executors.

The functions read and write files through Arrow, so no rows pass through the JVM. A scalar UDF is used
because it works in classic sessions and over Spark Connect, and does not need pandas.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Sequence
from typing import TypeVar

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

T = TypeVar("T")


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
