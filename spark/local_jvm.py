"""Choose the cores, the heap and the options of a JVM that a job starts. The user's settings come first."""

from __future__ import annotations

import math
import os
import re
import sys
from collections.abc import Mapping
from typing import NamedTuple

from pyspark import SparkContext
from pyspark.errors import PySparkException
from pyspark.sql import SparkSession

from spark.class_archive import ClassArchive
from spark.compiler_directives import add_directives
from spark.machine import Machine, inspect_machine
from spark.wording import counted

DEFAULT_CORES = 2
MAX_CORES = 8
WORK_BYTES_PER_CORE = 8 << 20  # less work does not repay another Python worker
CORES_PER_HEAP_GIB = 2
HEAP_SHARE = 0.25  # of the memory; the rest of the JVM and the Python workers take as much again
NOMINAL_MEMORY_FACTOR = 1.1  # Linux reports 7.7 GiB or less on a machine with 8
SHORT_RUN_BYTES = 32 << 20
MEDIUM_RUN_BYTES = 1 << 30  # beyond this, generated code runs long enough to be worth optimizing
LOCAL_MASTER = re.compile(r"local(?:\[(\d+|\*)(?:\s*,\s*\d+)?\])?")
# Most of the code that plans queries runs too seldom to repay the JVM's optimizing compiler. That
# compiler also inlines less here, because Scala's deep calls would otherwise keep it busy for a whole run.
JAVA_OPTIONS = (
    "-XX:+UseParallelGC -XX:Tier3DelayOn=1 -XX:Tier4InvocationThreshold=50000 "
    "-XX:Tier4MinInvocationThreshold=6000 -XX:Tier4CompileThreshold=150000 "
    "-XX:MaxInlineLevel=6 -XX:FreqInlineSize=100 -XX:InlineSmallCode=500"
)
# A short run ends before the optimizing compiler pays off at all. Large tasks take twice as long with these.
SHORT_RUN_FLAGS = (
    "-XX:TieredStopAtLevel=1",
    "-XX:ReservedCodeCacheSize=256m",  # the previous flag lowers the default to 48 MB, which Spark fills
    "-XX:+UseSerialGC",
    "-XX:MetaspaceSize=256m",  # avoids full collections while classes load
)
# Through any of these the user may have chosen another collector, and with two the JVM does not start.
JAVA_VARIABLES = (
    *("JAVA_TOOL_OPTIONS", "JDK_JAVA_OPTIONS", "_JAVA_OPTIONS"),
    *("PYSPARK_SUBMIT_ARGS", "SPARK_SUBMIT_OPTS", "SPARK_HOME", "SPARK_CONF_DIR"),
)


class Launch(NamedTuple):
    """What a job knows about its run."""

    work_bytes: float | None = None  # see `estimate_work`; None for a job that keeps running
    archive: ClassArchive | None = None


def choose_cores(work_bytes: float, machine: Machine) -> int:
    wanted = max(DEFAULT_CORES, int(min(work_bytes / WORK_BYTES_PER_CORE, MAX_CORES)))
    return min(wanted, machine.cores, CORES_PER_HEAP_GIB * choose_heap_gib(wanted, machine))


def choose_heap_gib(cores: int, machine: Machine) -> int:
    memory_gib = NOMINAL_MEMORY_FACTOR * machine.memory_bytes / 2**30
    return max(1, min(math.ceil(cores / CORES_PER_HEAP_GIB), int(HEAP_SHARE * memory_gib)))


def launch_settings(given: Mapping[str, str], launch: Launch) -> dict[str, str]:
    """Return the settings of a new JVM that the user has not *given*."""
    machine = inspect_machine()
    cores = DEFAULT_CORES
    # A heap that suits two tasks with large payloads would be too small for eight.
    if launch.work_bytes is not None and not _has_heap(given):
        cores = choose_cores(launch.work_bytes, machine)
    chosen = {"spark.master": given.get("spark.master", f"local[{cores}]")}
    if local := LOCAL_MASTER.fullmatch(chosen["spark.master"]):
        tasks = machine.cores if local[1] == "*" else int(local[1] or 1)
        chosen["spark.driver.memory"] = f"{choose_heap_gib(tasks, machine)}g"
    if not _has_options(given):
        chosen["spark.driver.extraJavaOptions"] = _local_options(launch) if local else JAVA_OPTIONS
    # Another Python may have another version of PySpark, which the daemon would prefer.
    if local and os.environ.get("PYSPARK_PYTHON") == sys.executable and not _has_java_variables():
        chosen["spark.python.daemon.module"] = "spark.worker_daemon"
    return {key: value for key, value in chosen.items() if key not in given}


def tune_started_jvm(given: Mapping[str, str], launch: Launch) -> None:
    """Limit the optimizing compiler in a local run of medium size, unless the user has chosen the options."""
    is_medium = launch.work_bytes is not None and SHORT_RUN_BYTES < launch.work_bytes <= MEDIUM_RUN_BYTES
    if is_medium and LOCAL_MASTER.fullmatch(given.get("spark.master", "local")) and not _has_options(given):
        add_directives()


def local_context(session: SparkSession) -> SparkContext | None:
    """Return the context of *session* if its tasks run in the driver's own JVM."""
    try:
        context = session.sparkContext
    except (AttributeError, NotImplementedError, PySparkException):  # Spark Connect
        return None
    return context if LOCAL_MASTER.fullmatch(context.master or "") else None


def describe_resources(session: SparkSession) -> str | None:
    """Return the cores and the heap of a local session, with the flags that change them."""
    if (context := local_context(session)) is None:
        return None
    heap = context.getConf().get("spark.driver.memory", "1g")
    size = re.sub(r"(?i)([mg])b?$", lambda unit: f" {unit[1].upper()}B", heap)
    return (
        f"Spark uses {counted(context.defaultParallelism, 'core')} and a Java heap of {size}"
        " (to change that, pass --master 'local[8]' or --conf spark.driver.memory=4g, for example)"
    )


def java_property(name: str) -> str:
    """Return a system property of the running JVM."""
    assert SparkContext._jvm is not None
    return str(SparkContext._jvm.java.lang.System.getProperty(name))


def _has_java_variables() -> bool:
    return any(map(os.environ.get, JAVA_VARIABLES))


def _has_options(given: Mapping[str, str]) -> bool:
    names = {"spark.driver.defaultJavaOptions", "spark.driver.extraJavaOptions"}
    return _has_java_variables() or not names.isdisjoint(given)


def _has_heap(given: Mapping[str, str]) -> bool:
    variables = " ".join(os.environ.get(name, "") for name in JAVA_VARIABLES)
    return "spark.driver.memory" in given or bool(re.search("driver[.-]memory|-Xmx", variables))


def _local_options(launch: Launch) -> str:
    is_short = launch.work_bytes is not None and launch.work_bytes <= SHORT_RUN_BYTES
    options = list(SHORT_RUN_FLAGS) if is_short else [JAVA_OPTIONS]
    if launch.archive:
        options += [f'"{each}"' for each in launch.archive.java_options()]
    return " ".join(options)
