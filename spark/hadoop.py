"""The part of `pathlib.Path` that the driver uses, for any file system that the Spark session has."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Any

from spark.errors import Refused


@dataclass(frozen=True, order=True)
class HadoopPath:
    """A file or folder, such as `s3a://bucket/tables`. It works only on the driver of a running session."""

    url: str

    def __str__(self) -> str:
        return self.url

    def __truediv__(self, name: str) -> HadoopPath:
        return HadoopPath(f"{self.url}/{name}") if name else self

    @property
    def name(self) -> str:
        return PurePosixPath(self.url).name

    @property
    def parent(self) -> HadoopPath:
        return HadoopPath(self.url.rpartition("/")[0])

    def exists(self) -> bool:
        system, path = self._resolve()
        return bool(system.exists(path))

    def is_dir(self) -> bool:
        system, path = self._resolve()
        return bool(system.isDirectory(path))

    def iterdir(self) -> Iterator[HadoopPath]:
        system, path = self._resolve()
        return (self / status.getPath().getName() for status in system.listStatus(path))

    def list_files(self) -> dict[str, int]:
        """Return the size of each file below this folder, by its relative name."""
        system, path = self._resolve()
        sizes = {}
        if system.exists(path):
            prefix = system.makeQualified(path).toString().rstrip("/") + "/"
            found = system.listFiles(path, True)
            while found.hasNext():
                status = found.next()
                sizes[status.getPath().toString().removeprefix(prefix)] = status.getLen()
        return sizes

    def mkdir(self, mode: int = 0o777, parents: bool = False, exist_ok: bool = False) -> None:
        system, path = self._resolve()
        system.mkdirs(path)

    def read_bytes(self) -> bytes:
        system, path = self._resolve()
        if not system.exists(path):
            raise FileNotFoundError(f"no such file: {self}")
        stream = system.open(path)
        try:
            return bytes(_session()._jvm.org.apache.commons.io.IOUtils.toByteArray(stream))
        finally:
            stream.close()

    def write_bytes(self, data: bytes) -> None:
        """Write a whole file. A file that is replaced may be missing after a crash."""
        part = self.parent / f".{self.name}.part"
        system, path = part._resolve()
        stream = system.create(path, True)
        stream.write(data)
        stream.close()
        part.replace(self)

    def unlink(self, missing_ok: bool = False) -> None:
        """Delete a file, or a folder with its contents."""
        system, path = self._resolve()
        system.delete(path, True)

    def replace(self, target: HadoopPath) -> None:
        system, path = self._resolve()
        target.unlink()
        if not system.rename(path, target._resolve()[1]):
            raise OSError(f"cannot move {self} to {target}")

    def is_supported(self) -> bool:
        try:
            self._resolve()
        except Refused:
            return False
        return True

    def _resolve(self) -> tuple[Any, Any]:
        from py4j.protocol import Py4JJavaError

        session = _session(self)
        path = session._jvm.org.apache.hadoop.fs.Path(self.url)
        try:
            return path.getFileSystem(session._jsparkSession.sessionState().newHadoopConf()), path
        except Py4JJavaError as error:
            raise Refused(
                f"this Spark session cannot open {self} ({error.java_exception.toString()}); "
                "add the file system's connector and settings to the session"
            ) from None


def _session(path: HadoopPath | None = None) -> Any:
    from pyspark.sql import SparkSession

    session = SparkSession._activeSession or SparkSession._instantiatedSession
    if session is None:
        raise Refused(
            f"{path} can be opened only by the pipeline, and not over Spark Connect: "
            "use a mounted folder or s3://bucket/prefix"
        )
    return session
