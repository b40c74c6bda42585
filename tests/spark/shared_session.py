"""A Spark session that starts on first use, and again after a failed start or the death of its JVM."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING
from unittest import mock

from tests.spark import jvm

if TYPE_CHECKING:
    from pyspark.sql import SparkSession


def kill_jvm() -> None:
    """End the JVM of this process without calling it."""
    from pyspark import SparkContext

    if gateway := SparkContext._gateway:
        gateway.proc.kill()
        gateway.proc.wait()


class SharedSession:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.session: SparkSession | None = None

    def get(self) -> SparkSession:
        from spark.session import build

        if not self.is_alive():
            self.close()
            folders = {
                "spark.sql.warehouse.dir": str(self.folder / "warehouse"),
                "spark.local.dir": str(self.folder),
            }
            with mock.patch.dict(os.environ, jvm.environment(self.folder, *jvm.SHARED_FLAGS)):
                self.session = build("tests", conf=folders | jvm.SHARED_SETTINGS | jvm.INTERPRETED)
        return self.session

    def is_alive(self) -> bool:
        from py4j.protocol import Py4JError

        if self.session and self.session.sparkContext._gateway.proc.poll() is not None:
            return False
        context = self.session and self.session.sparkContext._jsc
        try:
            return context is not None and not context.sc().isStopped()
        except (Py4JError, OSError):
            return False

    def close(self) -> None:
        """End the JVM, whatever its state, and reset the globals in which PySpark remembers it."""
        from py4j.protocol import Py4JError
        from pyspark import SparkContext
        from pyspark.sql import SparkSession

        if self.is_alive():
            with suppress(Py4JError, OSError):
                self.session.stop()
        self.session = None
        kill_jvm()
        if gateway := SparkContext._gateway:
            gateway.shutdown()
        SparkContext._gateway = SparkContext._jvm = SparkContext._active_spark_context = None
        SparkSession._instantiatedSession = SparkSession._activeSession = None
