"""Write the archive of Spark's classes that shortens the start of each JVM in the long tests."""

import os
import tempfile
from contextlib import chdir
from pathlib import Path

from pyspark import SparkContext

from spark.__main__ import main as run_pipeline
from spark.tools.logfiles import write_log
from spark.tools.samples import Options, messages
from tests.spark import jvm


def main():
    jvm.CLASS_ARCHIVE.unlink(missing_ok=True)
    jvm.CLASS_ARCHIVE.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=jvm.CLASS_ARCHIVE.parent) as name:
        folder = Path(name)
        os.environ |= jvm.environment(folder, f"-XX:ArchiveClassesAtExit={folder}/classes", jvm.QUIET_ARCHIVE)
        write_log(messages(Options(messages=2000)), folder / "log")
        with chdir(folder):
            assert run_pipeline(["--log", "log", "--out", "out"]) == 0
        process = SparkContext._gateway.proc
        process.stdin.close()  # asks the JVM to exit
        process.wait()
        (folder / "classes").rename(jvm.CLASS_ARCHIVE)


if __name__ == "__main__":
    main()
