"""Read-only access to a store file, which a running broker may have open."""

from __future__ import annotations

import contextlib
import os
import sqlite3
from collections.abc import Iterator

from broker.errors import StoreError
from broker.store.database import connect, translate_errors


def require_file(path: str) -> str:
    """Return *path* with links resolved. Raise StoreError if it is not a file."""
    path = os.path.realpath(path)
    if not os.path.isfile(path):
        raise StoreError(f"{path}: there is no such file")
    return path


@contextlib.contextmanager
def open_read_only(path: str) -> Iterator[sqlite3.Connection]:
    """Yield a connection that sees one consistent state and changes no file. Raise StoreError."""
    path = require_file(path)
    # A store without a WAL is closed. Open it as immutable, or SQLite would leave a new WAL behind.
    is_closed = not os.path.exists(path + "-wal")
    mode = "ro&immutable=1" if is_closed else "ro"
    before = os.stat(path)
    with translate_errors(path), contextlib.closing(connect(path, mode)) as db:
        db.execute("BEGIN")
        yield db
    after = os.stat(path)
    if is_closed and (before.st_mtime_ns, before.st_size) != (after.st_mtime_ns, after.st_size):
        raise StoreError(f"{path}: the file changed while it was being read; try again")
