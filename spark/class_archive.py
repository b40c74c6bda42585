"""Keep the classes that a run loads in one file, which later JVMs map instead of reading Spark's jars.

This is Java's Class Data Sharing. Writing the file costs as much as several runs save, so the first run on a
machine only leaves a mark, and the second writes the archive. A throwaway container never pays for it.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Self

import pyspark

from spark.machine import measure_free_memory

JARS = Path(pyspark.__file__).with_name("jars")
WRITE_TIMEOUT_SECONDS = 600
UNUSED_SECONDS = 30 * 86_400  # another environment of the same user may still need its own archive
MIN_FREE_BYTES = 1 << 30
MIN_FREE_MEMORY_BYTES = 3 << 29  # a second JVM writes the archive, and takes over a gigabyte
UNSAFE_IN_OPTION = re.compile(r"""[:%"'\\]""")  # Spark's launcher or the JVM would interpret these


def find_java() -> str | None:
    """Return the path of the program that Spark starts."""
    home = os.environ.get("JAVA_HOME")
    return shutil.which(f"{home}/bin/java" if home else "java")


class ClassArchive:
    """The archive for this Java and these jars. If the cache is unusable, the methods do nothing."""

    def __init__(self) -> None:
        self._file: Path | None = None
        self._is_offered = False
        self._scratch: Path | None = None  # has the list of classes that this run's JVM writes

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._scratch:
            shutil.rmtree(self._scratch, ignore_errors=True)

    def java_options(self) -> list[str]:
        """Return the options that make a new JVM use the archive, or list its classes for `save`."""
        with suppress(OSError, RuntimeError):  # RuntimeError: the user has no home
            self._file = file = _archive_path()
            if file.exists():
                self._is_offered = True
                with suppress(OSError):
                    os.utime(file)
                # With the check, the JVM ignores a damaged archive instead of crashing.
                return [f"-XX:SharedArchiveFile={file}", "-XX:+VerifySharedSpaces", "-Xlog:disable"]
            if file.with_suffix(".seen").exists() and not file.with_suffix(".tried").exists():
                self._scratch = Path(tempfile.mkdtemp(prefix="spark-", dir=file.parent))
                return [f"-XX:DumpLoadedClassList={self._scratch / 'classes'}"]
        return []

    def save(self, java_property: Callable[[str], str], say: Callable[[str], None]) -> None:
        """Call after a run that has taken new messages through all steps, while its JVM is running."""
        if self._file is None:
            return
        folder = self._file.parent
        with suppress(OSError):
            _remove_unused(folder)
            self._file.with_suffix(".seen").touch()
            if self._is_offered and "sharing" not in java_property("java.vm.info"):
                self._file.unlink()  # the JVM has rejected it
            if self._scratch is None or shutil.disk_usage(folder).free < MIN_FREE_BYTES:
                return
            if measure_free_memory() < MIN_FREE_MEMORY_BYTES:
                return
            self._file.with_suffix(".tried").touch(exist_ok=False)  # fails if another run was first
            say(
                f"the results are ready; saving Spark's classes in {folder}, so that later runs start sooner."
                " This takes a minute or two, once (--no-class-archive leaves it out)"
            )
            try:
                _write_archive(self._scratch, java_property("java.class.path")).replace(self._file)
            except (OSError, subprocess.SubprocessError):
                say("Java could not save the classes; the tables and the report are not affected")


def _archive_path() -> Path:
    """Return a name that changes with Java and the jars. Raise OSError if the cache is unusable."""
    folder = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "pybroker").absolute()
    folder.mkdir(0o700, parents=True, exist_ok=True)
    status = folder.stat()
    # The archive is code, so no other user may be able to replace it.
    if status.st_uid != os.geteuid() or status.st_mode & 0o022 or UNSAFE_IN_OPTION.search(str(folder)):
        raise PermissionError(folder)
    sources = [Path(find_java() or "java").resolve(), *JARS.iterdir()]
    versions = [(str(each), each.stat().st_mtime) for each in sources]
    return folder / f"spark-{hashlib.sha256(repr(versions).encode()).hexdigest()[:16]}.jsa"


def _write_archive(scratch: Path, class_path: str) -> Path:
    # The JVM may still be appending to its list.
    (scratch / "complete").write_bytes((scratch / "classes").read_bytes().rpartition(b"\n")[0])
    options = ("-Xshare:dump", "-XX:SharedClassListFile=complete", "-XX:SharedArchiveFile=archive")
    command = [find_java() or "java", *options, "-cp", class_path]
    subprocess.run(command, cwd=scratch, capture_output=True, timeout=WRITE_TIMEOUT_SECONDS, check=True)
    with (scratch / "archive").open("rb") as file:
        os.fsync(file.fileno())
    return scratch / "archive"


def _remove_unused(folder: Path) -> None:
    for path in folder.glob("spark-*"):
        if time.time() - path.stat().st_mtime > UNUSED_SECONDS:
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()
