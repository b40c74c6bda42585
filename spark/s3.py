"""The part of `pathlib.Path` that the jobs use, for objects in S3, on top of `pyarrow.fs`.

An object appears whole when it is closed. Folders are only prefixes: they need not be created and cannot
be renamed.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import cache
from pathlib import PurePath, PurePosixPath
from typing import Any, BinaryIO, Literal, NamedTuple, cast

REQUEST_TIMEOUT_SECONDS = 60


@dataclass(frozen=True)
class S3Settings:
    """How to reach the service. Tasks receive these with each path; unset fields use the AWS defaults."""

    endpoint: str | None = None
    region: str | None = None
    access_key: str | None = field(default=None, repr=False)
    secret_key: str | None = field(default=None, repr=False)
    session_token: str | None = field(default=None, repr=False)

    @classmethod
    def from_environment(cls) -> S3Settings:
        def first(*names: str) -> str | None:
            return next(filter(None, map(os.environ.get, names)), None)

        endpoint = first("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL")
        return cls(
            endpoint and endpoint.rstrip("/"),
            first("AWS_REGION", "AWS_DEFAULT_REGION") or ("us-east-1" if endpoint else None),
            first("AWS_ACCESS_KEY_ID"),
            first("AWS_SECRET_ACCESS_KEY"),
            first("AWS_SESSION_TOKEN"),
        )

    def delta_options(self) -> dict[str, str]:
        """Return the `storage_options` for deltalake."""
        options = {
            "AWS_ENDPOINT_URL": self.endpoint,
            "AWS_REGION": self.region,
            "AWS_ACCESS_KEY_ID": self.access_key,
            "AWS_SECRET_ACCESS_KEY": self.secret_key,
            "AWS_SESSION_TOKEN": self.session_token,
            "AWS_ALLOW_HTTP": "true" if (self.endpoint or "").startswith("http://") else None,
        }
        return {name: value for name, value in options.items() if value}


@cache
def _connect(settings: S3Settings) -> Any:
    from pyarrow.fs import S3FileSystem

    return S3FileSystem(
        endpoint_override=settings.endpoint,
        region=settings.region,
        access_key=settings.access_key,
        secret_key=settings.secret_key,
        session_token=settings.session_token,
        request_timeout=REQUEST_TIMEOUT_SECONDS,
    )


class ObjectStat(NamedTuple):
    st_size: int
    st_mtime_ns: int


@dataclass(frozen=True, order=True)
class S3Path:
    """An object or a prefix. It can be pickled, hashed and sorted."""

    key: PurePosixPath  # starts with the bucket
    settings: S3Settings = field(compare=False, repr=False)

    def __str__(self) -> str:
        return f"s3://{self.key}"

    def __truediv__(self, name: str | PurePath) -> S3Path:
        return S3Path(self.key / name, self.settings)

    @property
    def filesystem(self) -> Any:
        """The `pyarrow.fs.S3FileSystem`, in which this path is `str(self.key)`."""
        return _connect(self.settings)

    @property
    def name(self) -> str:
        return self.key.name

    @property
    def stem(self) -> str:
        return self.key.stem

    @property
    def parts(self) -> tuple[str, ...]:
        return self.key.parts

    @property
    def parent(self) -> S3Path:
        return S3Path(self.key.parent, self.settings)

    def with_name(self, name: str) -> S3Path:
        return self.parent / name

    def absolute(self) -> S3Path:
        return self

    def relative_to(self, other: S3Path) -> PurePosixPath:
        return self.key.relative_to(other.key)

    def exists(self) -> bool:
        return bool(self._info().type.name != "NotFound")

    def is_dir(self) -> bool:
        return bool(self._info().type.name == "Directory")

    def is_file(self) -> bool:
        return bool(self._info().is_file)

    def stat(self) -> ObjectStat:
        info = self._info()
        if not info.is_file:
            raise FileNotFoundError(f"no such object: {self}")
        return ObjectStat(info.size, info.mtime_ns)

    def iterdir(self) -> Iterator[S3Path]:
        return self.glob("*")

    def glob(self, pattern: str) -> Iterator[S3Path]:
        """Yield the matching objects and prefixes, from a single listing."""
        from pyarrow.fs import FileSelector

        base = self.key
        patterns = pattern.split("/")
        while len(patterns) > 1 and not set(patterns[0]) & set("*?["):
            base /= patterns.pop(0)
        selector = FileSelector(str(base), allow_not_found=True, recursive=len(patterns) > 1)
        for name in sorted({info.path for info in self.filesystem.get_file_info(selector)}):
            key = PurePosixPath(name)
            if _matches(key.parts[len(base.parts) :], patterns):
                yield S3Path(key, self.settings)

    def rglob(self, pattern: str) -> Iterator[S3Path]:
        return self.glob(f"**/{pattern}")

    def mkdir(self, mode: int = 0o777, parents: bool = False, exist_ok: bool = False) -> None:
        """Do nothing: a prefix exists once it has an object."""

    def open(self, mode: Literal["rb", "wb"]) -> BinaryIO:
        if mode == "rb":
            return cast(BinaryIO, self.filesystem.open_input_file(str(self.key)))
        # By default pyarrow would compress a name that ends in .gz a second time.
        return cast(BinaryIO, self.filesystem.open_output_stream(str(self.key), compression=None))

    def read_bytes(self) -> bytes:
        with self.open("rb") as file:
            return file.read()

    def read_text(self, encoding: str = "utf-8") -> str:
        return self.read_bytes().decode(encoding)

    def write_bytes(self, data: bytes) -> None:
        def upload() -> None:
            with self.open("wb") as file:
                file.write(data)

        # In the main thread, KeyboardInterrupt could close the stream early and publish an empty object.
        with ThreadPoolExecutor(1) as pool:
            pool.submit(upload).result()

    def unlink(self, missing_ok: bool = False) -> None:
        try:
            self.filesystem.delete_file(str(self.key))
        except FileNotFoundError:
            if not missing_ok:
                raise

    def replace(self, target: S3Path) -> None:
        """Copy this object on the server, then delete it. A crash in between leaves both."""
        self.filesystem.move(str(self.key), str(target.key))

    def _info(self) -> Any:
        return self.filesystem.get_file_info(str(self.key))


def _matches(names: Sequence[str], patterns: Sequence[str]) -> bool:
    if not names or not patterns:
        return not names and not patterns
    if patterns[0] == "**":
        return _matches(names, patterns[1:]) or _matches(names[1:], patterns)
    return fnmatchcase(names[0], patterns[0]) and _matches(names[1:], patterns[1:])
