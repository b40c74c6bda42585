"""The part of `pathlib.Path` that the jobs use, for objects in S3, on top of `pyarrow.fs`.

An object appears whole when it is closed. Folders are only prefixes: they need not be created and cannot
be renamed.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import cache
from pathlib import PurePath, PurePosixPath
from typing import Any, BinaryIO, Literal, cast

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
    def parent(self) -> S3Path:
        return S3Path(self.key.parent, self.settings)

    def exists(self) -> bool:
        return bool(self._info().type.name != "NotFound")

    def is_dir(self) -> bool:
        return bool(self._info().type.name == "Directory")

    def iterdir(self) -> Iterator[S3Path]:
        return (self / name for name in {info.base_name for info in self._list(recursive=False)})

    def list_files(self) -> dict[str, int]:
        """Return the size of each object below this prefix, by its relative name."""
        found = self._list(recursive=True)
        return {info.path.removeprefix(f"{self.key}/"): info.size for info in found if info.is_file}

    def _list(self, recursive: bool) -> Any:
        from pyarrow.fs import FileSelector

        return self.filesystem.get_file_info(FileSelector(str(self.key), True, recursive))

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
