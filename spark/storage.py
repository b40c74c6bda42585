"""Locations of logs and tables: local paths, `s3://` URLs, and URLs of the session's file systems."""

from __future__ import annotations

import argparse
import fcntl
import hashlib
import io
import os
import re
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path, PurePosixPath
from typing import Any, BinaryIO, NamedTuple
from urllib.parse import unquote

from spark.errors import Refused
from spark.hadoop import HadoopPath
from spark.s3 import S3Path, S3Settings

Location = Path | S3Path | HadoopPath

MARK_FILE = "_pybroker"  # readers of Parquet skip names with an underscore
# Tables and reports hold copies of the messages, so other users cannot read them. The umask decides whether
# the group may write, as executors on a shared volume may have to.
FOLDER_MODE = 0o770
FILE_MODE = 0o660
ANY_URL = re.compile(r"[a-z][a-z0-9+.-]+:/", re.IGNORECASE)
FILE_URL = re.compile(r"file:(?://(?:localhost)?)?(/(?!/).*)", re.IGNORECASE)
S3_URL = re.compile(r"s3://([a-z0-9][a-z0-9._-]*(?:/[^?#%]*)?)", re.IGNORECASE)
# Azure puts the container before an @. A password or a query may be a secret, which logs would show.
HADOOP_URL = re.compile(r"(?!(?:file|s3|https?):)[a-z][a-z0-9+.-]+:/(?:/[\w-]+@)?[^?#@]*", re.IGNORECASE)


class UnsupportedLocation(Refused, argparse.ArgumentTypeError):
    """A location that cannot be used. argparse shows the message when `locate` is an argument's type."""


class Download(NamedTuple):
    """A file that Spark has read."""

    url: str
    content: bytes

    def __str__(self) -> str:
        return self.url

    def read_bytes(self) -> bytes:
        return self.content


def locate(where: str | Location) -> Location:
    """Return the absolute location of a path or URL, without accessing it. Raise UnsupportedLocation."""
    if not isinstance(where, str):
        return where.absolute() if isinstance(where, Path) else where
    if not ANY_URL.match(where):
        return Path(where).absolute()
    if match := FILE_URL.fullmatch(where):
        return Path(unquote(match[1]))
    if ".." not in where.split("/"):
        if match := S3_URL.fullmatch(where):
            return S3Path(PurePosixPath(match[1]), _s3_settings())
        if HADOOP_URL.fullmatch(where):
            return HadoopPath(where.rstrip("/"))
    shown = re.sub(r"(?<=//).*(?=@)|(?<=\?).*", "...", where)  # these parts may hold credentials
    raise UnsupportedLocation(
        f"unsupported URL {shown!r}: use a path, file:///folder, or a URL without credentials such as "
        "s3://bucket/prefix"
    )


def _s3_settings() -> S3Settings:
    settings = S3Settings.from_environment()
    if settings.endpoint and not settings.endpoint.startswith(("http://", "https://")):
        raise UnsupportedLocation("AWS_ENDPOINT_URL must start with http:// or https://")
    keys = (settings.access_key, settings.secret_key)
    if (any(keys) or settings.session_token) and not all(keys):
        raise UnsupportedLocation("incomplete credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
    return settings


def hadoop_path(path: Location) -> str:
    """Return *path* for the JVM, whose working folder and default file system may differ."""
    return f"file://{path.absolute()}" if isinstance(path, Path) else str(path)


def hadoop_pattern(path: Location) -> str:
    """Return *path* for Spark's readers, which expand wildcards."""
    return re.sub(r"[\\*?\[\]{}]", r"\\\g<0>", hadoop_path(path))


def relative_name(path: Location, folder: Location) -> str:
    """Return the part of *path* below *folder*."""
    return str(path).removeprefix(f"{folder}/")


def list_names(folder: Location) -> list[str]:
    """Return the names in *folder*, or none if it does not exist."""
    if not folder.is_dir():
        return []
    return sorted(
        os.listdir(folder) if isinstance(folder, Path) else (each.name for each in folder.iterdir())
    )


def list_files(folder: Location) -> dict[str, int]:
    """Return the size of each file below *folder*, by its relative name."""
    if not isinstance(folder, Path):
        return folder.list_files()
    sizes = {}
    top = os.path.join(folder, "")  # a year has 100,000 files, and text is much cheaper than a Path
    for parent, _, names in os.walk(top):
        for name in names:
            path = os.path.join(parent, name)
            with suppress(FileNotFoundError):
                sizes[path.removeprefix(top)] = os.path.getsize(path)
    return sizes


def open_binary(path: str | Location | Download) -> BinaryIO:
    """Open a file for many small reads. An object is downloaded first."""
    return open(path, "rb") if isinstance(path, str | Path) else io.BytesIO(path.read_bytes())


def write_whole(path: Location, text: str | bytes, mode: int = 0o666) -> None:
    """Create or replace a file atomically. The umask applies to *mode*."""
    data = text.encode() if isinstance(text, str) else text
    if not isinstance(path, Path):
        path.write_bytes(data)
        return
    part = path.with_name(f".{path.name}.{os.getpid()}.part")
    with open(part, "wb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    part.replace(path)


def write_durably(path: Location, text: str) -> None:
    """Write a whole file, with its folders, so that it survives a power loss."""
    make_folder(path.parent)
    write_whole(path, text)
    sync(path.parent)


def is_marked(folder: Location) -> bool:
    return (folder / MARK_FILE).exists()


def mark(folder: Location) -> None:
    """Mark *folder* as the pipeline's, and create it if necessary."""
    if not is_marked(folder):
        try:
            write_durably(folder / MARK_FILE, "")
        except OSError:
            if not is_marked(folder):  # by another job, at the same moment
                raise


def make_folder(folder: Location, mode: int = 0o777) -> None:
    """Create *folder* and its parents, so that they survive a power loss. *mode* is for a local *folder*."""
    if not isinstance(folder, Path):
        folder.mkdir()
    elif not folder.is_dir():
        make_folder(folder.parent)
        folder.mkdir(mode, exist_ok=True)
        sync(folder.parent)


def move(source: Any, target: Location) -> None:
    """Move a file within one storage, replacing *target*."""
    source.replace(target)


def sync(path: Location) -> None:
    """Make a file, or the names in a folder, survive a power loss. Remote files already do."""
    if not isinstance(path, Path):
        return
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def remove_tree(folder: Location) -> None:
    """Delete *folder* and its contents, if it exists."""
    with suppress(FileNotFoundError):
        if isinstance(folder, S3Path):
            folder.filesystem.delete_dir(str(folder.key))
        elif isinstance(folder, HadoopPath):
            folder.unlink()
        else:
            shutil.rmtree(folder)


@contextmanager
def exclusive(lock: Location, refusal: str | None = None) -> Iterator[None]:
    """Hold the lock file *lock*. If it is taken, raise Refused(*refusal*), or wait if there is no refusal.

    Remote storage has no locks, so a temporary file stands in. It excludes this user's jobs on this machine.
    """
    if isinstance(lock, Path):
        make_folder(lock.parent)
    else:
        endpoint = lock.settings.endpoint if isinstance(lock, S3Path) else None
        digest = hashlib.sha256(f"{endpoint} {lock}".encode()).hexdigest()[:32]
        lock = Path(tempfile.gettempdir(), f"pybroker-{os.getuid()}-{digest}.lock")
    with lock.open("ab") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | (fcntl.LOCK_NB if refusal else 0))
        except BlockingIOError:
            raise Refused(str(refusal)) from None
        try:
            yield
        finally:
            fcntl.flock(file, fcntl.LOCK_UN)  # a forked child may still have the file open
