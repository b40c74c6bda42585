"""Settings that make Spark cheap for tests, whose time goes into startup and planning rather than rows."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING
from unittest import mock

from tests.support.tools import require_tool

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

# The classes that a job loads, ready to be mapped into memory, which halves the time that it takes to start.
# `python -m tests.spark.class_archive` writes the file. The JVM ignores one that is missing or does not fit.
CLASS_ARCHIVE = Path(__file__).parents[2] / "build" / "spark-classes.jsa"
QUIET_ARCHIVE = "-Xlog:cds*=off"

# Without verification, the JVM prints a warning on stdout, which the tests of commands read.
SHARED_FLAGS = ("-XX:+UnlockDiagnosticVMOptions", "-XX:-BytecodeVerificationRemote")

SHARED_SETTINGS = {
    "spark.broadcast.compress": "false",
    "spark.shuffle.compress": "false",
    "spark.sql.lightweightPlanChangeValidation": "false",
    # Recording the call site of each column expression takes several round trips to the JVM.
    "spark.python.sql.dataFrameDebugging.enabled": "false",
    "spark.python.authenticate.socketTimeout": "120s",
    "spark.network.timeout": "900s",
}

# Generating code for a query takes longer than interpreting it over a few rows.
INTERPRETED = {
    "spark.sql.adaptive.enabled": "false",
    "spark.sql.codegen.wholeStage": "false",
    "spark.sql.codegen.factoryMode": "NO_CODEGEN",
}


@contextmanager
def as_if_large(session: SparkSession) -> Iterator[None]:
    """Run queries as jobs do over many rows: in several tasks, with adaptive planning and generated code."""
    from spark.session import temporary_settings

    defaults = {name: "FALLBACK" if value == "NO_CODEGEN" else "true" for name, value in INTERPRETED.items()}
    with (
        temporary_settings(session, defaults),
        mock.patch("spark.session.FEW_ROWS", 0),
        mock.patch("spark.tables.files.SMALL_BYTES", 0),
    ):
        yield


def require_java() -> None:
    home = os.environ.get("JAVA_HOME")
    require_tool(f"{home}/bin/java" if home else "java", install="default-jre-headless")


def environment(folder: Path, *flags: str) -> dict[str, str]:
    """Return environment variables for a process that starts Spark. Helper files go into *folder*."""
    from spark.session import SHORT_RUN_FLAGS

    require_java()
    if CLASS_ARCHIVE.exists():
        flags = (f"-XX:SharedArchiveFile={CLASS_ARCHIVE}", QUIET_ARCHIVE, *flags)
    options = " ".join([*SHORT_RUN_FLAGS, *flags])
    return {
        "PYSPARK_SUBMIT_ARGS": f"--driver-java-options '{options}' pyspark-shell",
        "PYSPARK_PYTHON": str(worker_python(folder / "worker")),
        "SPARK_LOCAL_IP": "127.0.0.1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    }


def worker_python(folder: Path, spark_home: Path | None = None) -> Path:
    """Return a launcher that makes Python workers import the installed PySpark, which has bytecode.

    Spark puts zip files of source code first on a worker's path, so each worker compiles PySpark again.
    On a busy machine that can exceed the ten seconds in which a worker must connect to the JVM.
    """
    launcher = folder / "python"
    if not launcher.exists():
        folder.mkdir(parents=True)
        (folder / "pyspark").symlink_to(spark_home or Path(find_spec("pyspark").origin).parent)
        (folder / "py4j").symlink_to(Path(find_spec("py4j").origin).parent)
        path = f'{shlex.quote(str(folder))}:"$PYTHONPATH"'
        launcher.write_text(f'#!/bin/sh\nPYTHONPATH={path} exec {shlex.quote(sys.executable)} "$@"\n')
        launcher.chmod(0o755)
    return launcher
