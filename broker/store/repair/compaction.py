"""`pybroker store compact`: return a store's free pages to the file system."""

from __future__ import annotations

import contextlib
import os
import sqlite3

from broker.errors import StoreError
from broker.store import vacuum
from broker.store.database import (
    check_format,
    connect,
    count_pages,
    damaged_error,
    run_check,
    translate_errors,
)
from broker.store.files import size_of, take_lock
from broker.store.headroom import MIN_HEADROOM_BYTES
from broker.store.repair.snapshot import open_read_only, require_file
from broker.store.reserve import Reserve

IN_PLACE_STEP_PAGES = 32  # a step must fit into the smallest reserve


def compact(path: str) -> tuple[int, int]:
    """Shrink the file and return its size in bytes before and after.

    Rewrite it if there is room for a copy, and otherwise release its free pages in place. Raise StoreError
    if it is in use or damaged, or if it is an older file and there is no room to convert it.
    """
    path = require_file(path)
    try:
        return _lock_and_compact(path)
    except StoreError as error:
        if not error.full:
            raise
        raise StoreError(f"{error}; {_advice(path)}", full=True) from None


def _lock_and_compact(path: str) -> tuple[int, int]:
    with open_read_only(path) as db:
        check_format(db, path)
    reserve = Reserve(path)
    reserve.check_contents()
    lock = take_lock(path)
    held = reserve.size
    try:
        before = _size_with_wal(path)
        with translate_errors(path):
            reserve.spend_on(lambda: _compact(path))
        return before, _size_with_wal(path)
    finally:
        reserve.resize(held)
        os.close(lock)


def _compact(path: str) -> None:
    with contextlib.closing(connect(path, "rw")) as db:
        if problems := run_check(db, "quick_check(1)"):
            raise damaged_error(path, problems[0])
        db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        if not vacuum.space_missing_to_rewrite(db, path):
            vacuum.rewrite(db)
        elif vacuum.can_shrink(db):
            _shrink_in_place(db)
        else:
            raise StoreError(f"{path}: the disk is too full to rewrite this older file", full=True)


def _shrink_in_place(db: sqlite3.Connection) -> None:
    pages = count_pages(db)
    step = IN_PLACE_STEP_PAGES
    for _ in range(pages.free):
        vacuum.shrink(db, step)
        db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        left = count_pages(db).free
        if not left:
            break
        step = max(step, (pages.free - left) // 4)  # the space that was freed makes larger steps fit


def _advice(path: str) -> str:
    # Reading the WAL would need room for its index.
    with translate_errors(path), contextlib.closing(connect(path, "ro&immutable=1")) as db:
        db.execute("PRAGMA writable_schema = ON")  # the file may be shorter than a failed checkpoint claims
        missing = vacuum.space_missing_to_rewrite(db, path) + size_of(path + "-wal")
        used = count_pages(db).used_bytes
    if missing:
        missing += MIN_HEADROOM_BYTES  # opening the store takes some of it
        return f"free {missing} bytes on its volume and try again"
    return f"its volume and the folder for temporary files (SQLITE_TMPDIR) each need {used} free bytes"


def _size_with_wal(path: str) -> int:
    return size_of(path) + size_of(path + "-wal")
