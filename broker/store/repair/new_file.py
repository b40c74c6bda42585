"""Create the result of a backup or a salvage without replacing any file."""

from __future__ import annotations

import contextlib
import os
import sqlite3
import tempfile
from collections.abc import Iterator

from broker.errors import StoreError
from broker.runtime import system
from broker.store.database import connect, translate_errors
from broker.store.files import sync_folder

SQLITE_SUFFIXES = ("-wal", "-shm", "-journal")


@contextlib.contextmanager
def create_database(path: str, source: str) -> Iterator[sqlite3.Connection]:
    """Yield an empty database, which appears at *path* once it is complete and synced. Raise StoreError."""
    _check_unused(path)
    if path in (os.path.realpath(source) + suffix for suffix in (*SQLITE_SUFFIXES, "-reserve")):
        raise StoreError(f"{path}: the store {source} needs this name; choose another name")
    folder, name = os.path.split(path)
    with translate_errors(path):
        descriptor, temporary = tempfile.mkstemp(prefix=f"{name}-part", dir=folder)  # mode 0600
        os.close(descriptor)
        try:
            with contextlib.closing(connect(temporary, "rw")) as db:
                yield db
            with open(temporary, "r+b") as file:
                system.sync_file(file.fileno())
            _check_unused(path)  # a large copy takes minutes
            os.rename(temporary, path)
        finally:
            with contextlib.suppress(OSError):
                os.unlink(temporary)
        sync_folder(path)


def _check_unused(path: str) -> None:
    for name in (path, path + "-wal", path + "-journal"):  # SQLite would apply a leftover to the new file
        if os.path.exists(name):
            raise StoreError(f"{name}: already exists; choose another name")
