"""`pybroker store backup`: copy a store that may be in use."""

from __future__ import annotations

import json
import os
import re
import sqlite3
from contextlib import closing, suppress

from broker.store.base import IDENTITY_NOTE, Table
from broker.store.database import check_format, damaged_error, run_check, tables_in, translate_errors
from broker.store.repair.new_file import create_database
from broker.store.repair.snapshot import open_read_only
from broker.store.schema import RENEW_EPOCHS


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
    if Table.LOG in tables_in(copy):
        _renew_epochs(copy)
    _mark_bridges(copy)
    copy.execute("REPLACE INTO meta VALUES ('clean', 1)")
    copy.execute("DELETE FROM meta WHERE key IN ('probe', 'boot')")
    copy.execute("COMMIT")


def mark_as_copy(path: str) -> None:
    """Add the marks that a backup from release 0.5.0 or earlier lacks. Raise StoreError."""
    with translate_errors(path), closing(sqlite3.connect(path)) as copy, copy:
        _mark_bridges(copy)


def _mark_bridges(copy: sqlite3.Connection) -> None:
    """Tell the bridges from and to this broker that their other end may be ahead of this store."""
    if Table.NOTE not in tables_in(copy):
        return
    copy.execute("DELETE FROM note WHERE key = ?", (IDENTITY_NOTE,))
    query = "SELECT id, value FROM note WHERE key GLOB 'bridge/*' AND key NOT GLOB 'bridge/*/*'"
    for row_id, value in copy.execute(query).fetchall():
        with suppress(ValueError, TypeError):  # a hook may use this owner too
            if "out" in (state := json.loads(value)):
                marked = json.dumps(state | {"copied": True}).encode()
                copy.execute("UPDATE note SET value = ? WHERE id = ?", (marked, row_id))


def _renew_epochs(copy: sqlite3.Connection) -> None:
    """Give each log a new epoch, because a restored log reuses offsets. Positions in the copy stay valid."""
    old = dict(copy.execute("SELECT id, epoch FROM log"))
    copy.execute(RENEW_EPOCHS)
    new: dict[str, str] = {old[row_id]: epoch for row_id, epoch in copy.execute("SELECT id, epoch FROM log")}

    def renew_in_json(value: bytes) -> bytes:
        text = value.decode("latin-1")
        text = re.sub(r'("epoch": ?")(\w+)', lambda found: f"{found[1]}{new.get(found[2], found[2])}", text)
        return text.encode("latin-1")

    copy.create_function("renew", 1, lambda epoch: new.get(epoch, epoch))
    copy.create_function("renew_in_json", 1, renew_in_json)
    copy.execute("UPDATE cursor SET epoch = renew(epoch)")
    copy.execute("UPDATE session_state SET value = renew_in_json(value)")
