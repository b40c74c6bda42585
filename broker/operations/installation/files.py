"""The names of an installation's files, and writing them without replacing any."""

from __future__ import annotations

import contextlib
import os
import shlex
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import IO

from broker.errors import BrokerError
from broker.runtime import system

SETTINGS = "broker.toml"
STORE = "broker.db"
STORE_SUFFIXES = ("", "-wal", "-shm", "-journal", "-lock", "-reserve")
AUTHORITY = "ca.pem"
AUTHORITY_KEY = "ca.key"
SECRET_MODE = 0o600
PUBLIC_MODE = 0o644


def start_command(folder: Path) -> str:
    """Return the command that runs an installation. In its folder, `ctl` and `backup` need no flags."""
    change = "" if folder.resolve() == Path.cwd() else f"cd {shlex.quote(str(folder))} && "
    return f"{change}pybroker -c {SETTINGS}"


def store_files(store: str) -> list[str]:
    """Return a store and the files beside it, which the broker or SQLite would apply, overwrite or delete."""
    return [store + suffix for suffix in STORE_SUFFIXES]


class NewFiles:
    """Creates files below *folder*. If the `with` block fails, they are removed again."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.created: list[Path] = []  # each folder precedes its contents

    def check_free(self, names: Iterable[str], advice: str) -> None:
        """Raise BrokerError if one of the files exists, or if a link or a file has the name of its folder."""
        if taken := list(dict.fromkeys(filter(None, map(self._find_obstacle, names)))):
            folder = "this folder" if self._folder == Path() else self._folder
            raise BrokerError(
                f"{folder} already has {', '.join(taken[:8])}, and nothing was changed; {advice}"
            )

    def _find_obstacle(self, name: str) -> str | None:
        for parent in reversed(Path(name).parents[:-1]):
            path = self._folder / parent
            if path.is_symlink() or (path.exists() and not path.is_dir()):
                return str(parent)
        return (name or os.curdir) if os.path.lexists(self._folder / name) else None

    def make_folder(self, path: Path) -> None:
        for each in (*reversed(path.parents), path):
            if not each.is_dir():
                each.mkdir()
                self.created.append(each)

    def rename(self, source: str, name: str) -> None:
        """Give a finished file its name, unless another program has taken that meanwhile."""
        try:
            os.link(source, self._folder / name)
        except OSError:  # also on a file system without links
            self.check_free([name], "choose another name")
            os.rename(source, self._folder / name)
        else:
            os.unlink(source)
        system.sync_folder(self._folder)

    @contextlib.contextmanager
    def open(self, name: str, mode: int) -> Iterator[IO[bytes]]:
        path = self._folder / name
        self.make_folder(path.parent)
        with open(system.open_file(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            self.created.append(path)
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
        for path in reversed(self.created):
            with contextlib.suppress(OSError):
                if path.is_dir():
                    path.rmdir()
                else:
                    path.unlink()
        if isinstance(error, OSError):
            raise BrokerError(f"cannot write to {self._folder}: {error.strerror or error}") from None
