"""Locations of logs and tables: local paths, `file://` URLs and `s3://` URLs."""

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
from typing import BinaryIO
from urllib.parse import unquote

from spark.errors import Refused
from spark.s3 import S3Path, S3Settings

Location = Path | S3Path

ANY_URL = re.compile(r"[a-z][a-z0-9+.-]+:/", re.IGNORECASE)
FILE_URL = re.compile(r"file:(?://(?:localhost)?)?(/(?!/).*)", re.IGNORECASE)
S3_URL = re.compile(r"s3://([a-z0-9][a-z0-9._-]*(?:/[^?#%]*)?)", re.IGNORECASE)


class UnsupportedLocation(Refused, argparse.ArgumentTypeError):
    """A location that cannot be used. argparse shows the message when `locate` is an argument's type."""


def locate(where: str | Location) -> Location:
    """Return the absolute location of a path or URL, without accessing it. Raise UnsupportedLocation."""
    if not isinstance(where, str):
        return where.absolute()
    if not ANY_URL.match(where):
        return Path(where).absolute()
    if match := FILE_URL.fullmatch(where):
        return Path(unquote(match[1]))
    if (match := S3_URL.fullmatch(where)) and ".." not in match[1].split("/"):
        return S3Path(PurePosixPath(match[1]), _s3_settings())
    shown = re.sub(r"(?<=//).*(?=@)|(?<=\?).*", "...", where)  # these parts may hold credentials
    raise UnsupportedLocation(f"unsupported URL {shown!r}: use a path, file:///folder or s3://bucket/prefix")


def _s3_settings() -> S3Settings:
    settings = S3Settings.from_environment()
    if settings.endpoint and not settings.endpoint.startswith(("http://", "https://")):
        raise UnsupportedLocation("AWS_ENDPOINT_URL must start with http:// or https://")
    keys = (settings.access_key, settings.secret_key)
    if (any(keys) or settings.session_token) and not all(keys):
        raise UnsupportedLocation("incomplete credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
    return settings


def hadoop_path(path: Location) -> str:
    """Return a local *path* for the JVM, whose working folder and default file system may differ."""
    if isinstance(path, S3Path):
        raise Refused(f"this operation uses Spark's own file access and needs a local folder, not {path}")
    return f"file://{path.absolute()}"


def relative_name(path: Location, folder: Location) -> str:
    """Return the part of *path* below *folder*."""
    return str(PurePosixPath(*path.parts).relative_to(PurePosixPath(*folder.parts)))


def open_binary(path: str | Location) -> BinaryIO:
    """Open a file for many small reads. An object is downloaded first."""
    if isinstance(path, S3Path):
        return io.BytesIO(path.read_bytes())
    return open(path, "rb")


def write_whole(path: Location, text: str | bytes) -> None:
    """Create or replace a file atomically."""
    data = text.encode() if isinstance(text, str) else text
    if isinstance(path, S3Path):
        path.write_bytes(data)
        return
    part = path.with_name(f".{path.name}.{os.getpid()}.part")
    with open(part, "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    part.replace(path)


def move(source: Location, target: Location) -> None:
    """Move a file within one storage, replacing *target*."""
    if isinstance(source, S3Path) and isinstance(target, S3Path):
        source.replace(target)
    else:
        os.replace(str(source), str(target))


def sync(path: Location) -> None:
    """Make a file, or the names in a folder, survive a power loss. Objects already do."""
    if isinstance(path, S3Path):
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
        else:
            shutil.rmtree(folder)


@contextmanager
def exclusive(lock: Location, refusal: str) -> Iterator[None]:
    """Hold the lock file *lock*, or raise Refused(*refusal*).

    S3 has no locks, so a temporary file stands in, which excludes only this user's jobs on this machine.
    """
    if isinstance(lock, S3Path):
        digest = hashlib.sha256(f"{lock.settings.endpoint} {lock}".encode()).hexdigest()[:32]
        lock = Path(tempfile.gettempdir(), f"pybroker-{os.getuid()}-{digest}.lock")
    with lock.open("ab") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Refused(refusal) from None
        yield
