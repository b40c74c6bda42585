"""Notices that a store file has gone back in time, and applies the rules in `rewind.py` to its rows.

A backup or a salvage only marks its result. The rules apply when a broker opens that file, so two uses of one
copy never share an epoch.
"""

from __future__ import annotations

import json
import re
import sqlite3
from contextlib import suppress
from typing import Any, NamedTuple

from broker.runtime import system
from broker.store.base import IDENTITY_NOTE, Table
from broker.store.database import read_meta, tables_in
from broker.store.rewind import Cause, Rewind, new_rewind
from broker.store.validation import LAST_ID


class Risks(NamedTuple):
    """The settings under which an unclean stop can undo acknowledged changes."""

    is_unsynced: bool = False  # some topics have a sync level below `always`
    delay_retained: tuple[str, ...] = ()


NO_RISKS = Risks()


def mark_copy(db: sqlite3.Connection, cause: Cause) -> None:
    """Mark a store of any format as closed, and as older than what its clients know."""
    db.execute("REPLACE INTO meta VALUES ('clean', 1), ('copy', ?)", (cause.value,))
    db.execute("DELETE FROM meta WHERE key IN ('probe', 'boot')")


def detect_rewind(db: sqlite3.Connection, risks: Risks = NO_RISKS) -> Rewind | None:
    """Return the rewind that using this store amounts to, if any. *risks* are the present settings."""
    meta = read_meta(db)
    if "copy" in meta:
        cause = str(meta["copy"])
    elif meta.get("clean") == 1 or meta.get("boot") == system.boot_id():
        return None
    elif _previous_risks(meta, risks).is_unsynced or _has_unsynced_logs(db):
        cause = Cause.POWER_LOSS
    else:
        return None
    (saved_at,) = db.execute("SELECT datetime(?, 'unixepoch') || ' UTC'", (meta.get("wall"),)).fetchone()
    (last_held_row,) = db.execute(f"SELECT max(id) FROM held WHERE id <= {LAST_ID}").fetchone()
    return new_rewind(cause, saved_at or "", last_held_row or 0)


def _previous_risks(meta: dict[str, Any], default: Risks) -> Risks:
    try:
        is_unsynced, delay_retained = json.loads(meta["risks"])
        return Risks(is_unsynced, tuple(delay_retained))
    except (KeyError, ValueError, TypeError):  # releases up to 0.6.0 did not record them
        return default


def _has_unsynced_logs(db: sqlite3.Connection) -> bool:
    return Table.LOG in tables_in(db) and bool(db.execute("SELECT 1 FROM log WHERE NOT synced").fetchall())


def put_to_use(db: sqlite3.Connection, risks: Risks) -> None:
    """Deal with what the store may have lost, and record that it is open. Call this in a transaction."""
    meta = read_meta(db)
    if rewind := detect_rewind(db, risks):
        _renew_epochs(db, keeps_synced=rewind.cause == Cause.POWER_LOSS)
        _tell_bridges(db)
        db.execute("REPLACE INTO meta VALUES ('rewind', ?)", (rewind.encode(),))
        db.execute("DELETE FROM meta WHERE key = 'copy'")
    elif meta.get("clean") != 1 and (delayed := _previous_risks(meta, risks).delay_retained):
        _tell_bridges(db, only_retained=delayed)
    db.execute(
        "REPLACE INTO meta VALUES ('clean', 0), ('boot', ?), ('risks', ?)",
        (system.boot_id(), json.dumps(risks)),
    )


def _renew_epochs(db: sqlite3.Connection, *, keeps_synced: bool) -> None:
    """Give the logs new epochs, and carry the positions of cursors and sessions over."""
    old = dict(db.execute("SELECT id, epoch FROM log"))
    db.execute("UPDATE log SET epoch = lower(hex(randomblob(8))) WHERE NOT (synced AND ?)", (keeps_synced,))
    new: dict[str, str] = {old[row_id]: epoch for row_id, epoch in db.execute("SELECT id, epoch FROM log")}
    for row_id, epoch in db.execute("SELECT id, epoch FROM cursor").fetchall():
        if epoch in new:
            db.execute("UPDATE cursor SET epoch = ? WHERE id = ?", (new[epoch], row_id))

    def renew_in_json(value: bytes) -> bytes:
        text = value.decode("latin-1")
        text = re.sub(r'("epoch": ?")(\w+)', lambda found: f"{found[1]}{new.get(found[2], found[2])}", text)
        return text.encode("latin-1")

    db.create_function("renew_in_json", 1, renew_in_json)
    db.execute("UPDATE session_state SET value = renew_in_json(value) WHERE typeof(value) = 'blob'")


def _tell_bridges(db: sqlite3.Connection, only_retained: tuple[str, ...] = ()) -> None:
    """Tell the bridges from and to this broker that their other end may be ahead of this store.

    With *only_retained*, nothing has gone back but the retained values that match these Topic Filters.
    """
    db.execute("DELETE FROM note WHERE key = ?", (IDENTITY_NOTE,))
    query = "SELECT id, value FROM note WHERE key GLOB 'bridge/*' AND key NOT GLOB 'bridge/*/*'"
    for row_id, value in db.execute(query).fetchall():
        with suppress(ValueError, TypeError):  # a hook may use this owner too
            if isinstance(state := json.loads(value), dict) and "out" in state:
                if only_retained:
                    state["delayed"] = sorted({*state.get("delayed", ()), *only_retained})
                else:
                    state["copied"] = True
                db.execute("UPDATE note SET value = ? WHERE id = ?", (json.dumps(state).encode(), row_id))
