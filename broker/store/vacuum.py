"""Returns the store's free pages to the file system, with SQLite's incremental vacuum."""

from __future__ import annotations

import logging
import os
import sqlite3

from broker.runtime import system
from broker.store.database import allow_temporary_files, count_pages, is_out_of_space
from broker.store.headroom import MIN_HEADROOM_BYTES

log = logging.getLogger("broker.store")

INCREMENTAL = 2  # PRAGMA auto_vacuum
MIN_STEP_BYTES = 16 << 10
MAX_STEP_BYTES = 1 << 20
STEP_SECONDS = 0.005  # steps are sized to take about this long
KEPT_FREE_BYTES = 1 << 20  # are not worth returning
UNUSED_SECONDS = 5.0  # pages are returned once they have been free for this long
MAX_CONVERTED_BYTES = 32 << 20  # an older store with more data is not rewritten at start-up


def can_shrink(db: sqlite3.Connection) -> bool:
    return bool(db.execute("PRAGMA auto_vacuum").fetchone()[0] == INCREMENTAL)


def enable_shrinking(db: sqlite3.Connection) -> None:
    """Choose incremental vacuum for a file that has no pages yet, or for the next `VACUUM`."""
    db.execute(f"PRAGMA auto_vacuum = {INCREMENTAL}")


def shrink(db: sqlite3.Connection, pages: int) -> None:
    """Remove up to *pages* free pages in one commit. The next checkpoint truncates the file."""
    db.executescript(f"PRAGMA incremental_vacuum({max(1, pages)})")  # `execute` would stop after one


def space_missing_to_rewrite(db: sqlite3.Connection, path: str) -> int:
    """Return how many bytes the volume lacks for `rewrite`, which puts a copy of the data in the WAL."""
    _, free = system.volume_space(os.path.dirname(path))
    return max(0, count_pages(db).used_bytes * 9 // 8 + MIN_HEADROOM_BYTES - free)


def rewrite(db: sqlite3.Connection) -> None:
    """Rebuild the file without free pages, in one commit. From then on it can shrink in steps."""
    with allow_temporary_files(db):
        enable_shrinking(db)
        db.execute("VACUUM")
    db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()


def convert(db: sqlite3.Connection, path: str) -> None:
    """Make an older store able to shrink, if that is quick and there is room. Otherwise log what to do."""
    if count_pages(db).used_bytes <= MAX_CONVERTED_BYTES and not space_missing_to_rewrite(db, path):
        try:
            rewrite(db)
        except sqlite3.Error as error:
            if not is_out_of_space(error):
                raise
    if not can_shrink(db):
        log.warning(
            "%s: this older file reuses freed space but cannot return it to the file system; to convert "
            "it, stop the broker and run `pybroker store compact %s`",
            path,
            path,
        )


class Surplus:
    """Finds the free space that stays unused, so that steady traffic does not shrink and regrow the file."""

    def __init__(self) -> None:
        self.size = 0  # bytes to return
        self._step_bytes = MIN_STEP_BYTES
        self._lowest_free_bytes = 0  # in this period
        self._period_ends_at = 0.0

    def observe(self, free_bytes: int, now: float) -> None:
        """Record the size of the file's free pages."""
        free_bytes = max(0, free_bytes - KEPT_FREE_BYTES)
        self._lowest_free_bytes = min(self._lowest_free_bytes, free_bytes)
        self.size = min(self.size, self._lowest_free_bytes)
        if now >= self._period_ends_at:
            self.size = self._lowest_free_bytes
            self._lowest_free_bytes = free_bytes
            self._period_ends_at = now + UNUSED_SECONDS

    def take(self, most_bytes: int) -> int:
        """Return the size of the next step, and count it as done."""
        size = min(self.size, most_bytes, self._step_bytes)
        self.size -= size
        self._lowest_free_bytes -= size
        return size

    def record_step(self, seconds: float) -> None:
        """Adapt the size of the steps. SQLite searches its free pages for each one, so many make it slow."""
        wanted = self._step_bytes * 2 if seconds < STEP_SECONDS else self._step_bytes // 2
        self._step_bytes = max(MIN_STEP_BYTES, min(wanted, MAX_STEP_BYTES))
