"""`pybroker store compact`: return a store's free pages to the file system."""

from __future__ import annotations

import contextlib
import os

from broker.store.database import check_format, connect, damaged_error, run_check, translate_errors
from broker.store.files import take_lock
from broker.store.repair.snapshot import open_read_only


def compact(path: str) -> tuple[int, int]:
    """Rewrite the file and return its size in bytes before and after.

    Raise StoreError if it is in use or damaged, or if the disk has no room for a copy.
    """
    path = os.path.realpath(path)
    with open_read_only(path) as db:
        check_format(db, path)
    lock = take_lock(path)
    try:
        before = _size_with_wal(path)
        with translate_errors(path), contextlib.closing(connect(path, "rw")) as db:
            if problems := run_check(db, "quick_check(1)"):
                raise damaged_error(path, problems[0])
            db.execute("VACUUM")
            db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        return before, _size_with_wal(path)
    finally:
        os.close(lock)


def _size_with_wal(path: str) -> int:
    return sum(os.path.getsize(name) for name in (path, path + "-wal") if os.path.exists(name))
