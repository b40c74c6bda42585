"""`pybroker store backup`: copy a store that may be in use."""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing

from broker.store.database import check_format, damaged_error, run_check, translate_errors
from broker.store.reopening import mark_copy
from broker.store.repair.new_file import create_database
from broker.store.repair.snapshot import open_read_only
from broker.store.rewind import Cause


def backup(path: str, new_path: str) -> int:
    """Write one consistent state to *new_path* and return its size in bytes. Raise StoreError.

    The new file appears only once it is complete, checked and synced.
    """
    new_path = os.path.realpath(new_path)
    with create_database(new_path, path) as copy:
        _copy(path, copy, new_path)
    with translate_errors(new_path):
        return os.path.getsize(new_path)


def _copy(path: str, copy: sqlite3.Connection, new_path: str) -> None:
    with open_read_only(path) as source:
        check_format(source, path)
        with translate_errors(new_path):
            source.backup(copy)  # in one step: a copy in several restarts whenever the broker writes
    with translate_errors(path):
        if problems := run_check(copy, "quick_check(1)"):
            raise damaged_error(path, problems[0])
    copy.execute("BEGIN")
    mark_copy(copy, Cause.BACKUP)
    copy.execute("COMMIT")


def mark_as_copy(path: str) -> None:
    """Add the mark that a backup from release 0.6.0 or earlier lacks. Raise StoreError."""
    with translate_errors(path), closing(sqlite3.connect(path)) as copy, copy:
        mark_copy(copy, Cause.BACKUP)
