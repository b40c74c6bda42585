"""The names of an installation's files, and writing them without replacing any."""

from __future__ import annotations

import contextlib
import os
import shlex
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import IO

from broker import system
from broker.errors import BrokerError

SETTINGS = "broker.toml"
STORE = "broker.db"
AUTHORITY = "ca.pem"
AUTHORITY_KEY = "ca.key"
SECRET_MODE = 0o600
PUBLIC_MODE = 0o644


def start_command(folder: Path) -> str:
    """Return the command that runs an installation. In another folder, files of the same names would win."""
    change = "" if folder.resolve() == Path.cwd() else f"cd {shlex.quote(str(folder))} && "
    return f"{change}pybroker -c {SETTINGS}"


class NewFiles:
    """Creates files below *folder*. If the `with` block fails, they are removed again."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._created: list[Path] = []

    def check_free(self, names: Iterable[str], advice: str) -> None:
        """Raise BrokerError if one of the files exists."""
        if taken := [name for name in names if os.path.lexists(self._folder / name)]:
            raise BrokerError(
                f"{self._folder} already has {', '.join(taken[:8])}, and nothing was changed; {advice}"
            )

    @contextlib.contextmanager
    def open(self, name: str, mode: int) -> Iterator[IO[bytes]]:
        path = self._folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with open(system.open_file(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            self._created.append(path)
            yield file
            file.flush()
            system.sync_file(file.fileno())
        system.sync_folder(path.parent)

    def write(self, name: str, data: bytes, mode: int) -> None:
        with self.open(name, mode) as file:
            file.write(data)

    def __enter__(self) -> NewFiles:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        if error is None:
            return
        for path in self._created:
            with contextlib.suppress(OSError):
                path.unlink()
        if isinstance(error, OSError):
            raise BrokerError(f"cannot write to {self._folder}: {error.strerror or error}") from None
