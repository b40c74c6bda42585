"""SQLite helpers shared by the store and the repair tools: connecting, reading and error messages."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Iterator
from typing import Any, NamedTuple

from broker.errors import StoreError
from broker.runtime import system
from broker.store.base import Row, Table, full_error
from broker.store.schema import APPLICATION_ID, COLUMNS, FORMAT, column_names, tables_of

FILE_MAGIC = b"SQLite format 3\0"
BUSY_TIMEOUT_SECONDS = 5.0  # how long another program may hold SQLite's write lock
CACHED_STATEMENTS = 256  # each table needs one for each row count; see statements.py
MAX_REBUILT_IN_MEMORY_BYTES = 32 << 20


def connect(path: str, mode: str = "rwc") -> sqlite3.Connection:
    """Open a connection in autocommit mode. *mode* is an SQLite URI mode: ro, rw or rwc."""
    uri = "file:" + path.replace("%", "%25").replace("?", "%3f").replace("#", "%23") + f"?mode={mode}"
    db = sqlite3.connect(
        uri,
        uri=True,
        isolation_level=None,
        check_same_thread=False,
        timeout=BUSY_TIMEOUT_SECONDS,
        cached_statements=CACHED_STATEMENTS,
    )
    db.execute("PRAGMA fullfsync = ON")  # macOS flushes the drive's cache only with this; others ignore it
    return db


class PageCount(NamedTuple):
    """The pages of a database, including those that are still in its WAL."""

    size: int  # of one page, in bytes
    total: int
    free: int

    @property
    def total_bytes(self) -> int:
        return self.total * self.size

    @property
    def free_bytes(self) -> int:
        return self.free * self.size

    @property
    def used_bytes(self) -> int:
        return self.total_bytes - self.free_bytes


def count_pages(db: sqlite3.Connection) -> PageCount:
    query = "SELECT * FROM pragma_page_size, pragma_page_count, pragma_freelist_count"
    return PageCount(*db.execute(query).fetchone())


@contextlib.contextmanager
def allow_temporary_files(db: sqlite3.Connection) -> Iterator[None]:
    """Let SQLite use temporary files to rebuild tables or indexes, if the store is too large for memory."""
    [(previous,)] = db.execute("PRAGMA temp_store")
    is_small = count_pages(db).used_bytes <= MAX_REBUILT_IN_MEMORY_BYTES
    db.execute(f"PRAGMA temp_store = {'MEMORY' if is_small else 'FILE'}")
    try:
        yield
    finally:
        db.execute(f"PRAGMA temp_store = {previous}")


def format_of(db: sqlite3.Connection) -> int:
    return int(db.execute("PRAGMA user_version").fetchone()[0])


def tables_in(db: sqlite3.Connection) -> list[Table]:
    """Return the tables of a file, which may have an older format."""
    return tables_of(format_of(db))


def read_rows(db: sqlite3.Connection, table: Table, condition: str = "1") -> Iterator[tuple[int, Row]]:
    """Yield the rows of *table* that meet an SQL *condition*, in ID order."""
    width = len(COLUMNS[table][0])
    for number, *cells in db.execute(
        f"SELECT id, {', '.join(column_names(table))} FROM {table.sql_name} WHERE {condition} ORDER BY id"
    ):
        yield number, Row(tuple(cells[width:]), tuple(cells[:width]))


def read_meta(db: sqlite3.Connection) -> dict[str, Any]:
    """Return the keys and values of the `meta` table."""
    return dict(db.execute("SELECT key, value FROM meta WHERE key != 'probe'"))


def is_empty(db: sqlite3.Connection) -> bool:
    """Return True for a new file, or one whose creation was interrupted."""
    marks = [db.execute(f"PRAGMA {name}").fetchone()[0] for name in ("application_id", "user_version")]
    return marks == [0, 0] and db.execute("SELECT count(*) FROM sqlite_master").fetchone() == (0,)


def run_check(db: sqlite3.Connection, check: str) -> list[str]:
    """Run `PRAGMA` *check* and return one line for each problem."""
    lines = [line for (text,) in db.execute(f"PRAGMA {check}") for line in text.splitlines()]
    return [line for line in lines if line != "ok" and not line.startswith("***")]


def check_format(db: sqlite3.Connection, path: str) -> None:
    """Raise StoreError unless the file is a pybroker store in a known format."""
    if db.execute("PRAGMA application_id").fetchone()[0] != APPLICATION_ID:
        raise StoreError(f"{path}: this SQLite file is not a pybroker store; choose another with store.path")
    version = format_of(db)
    if version < 1:
        raise damaged_error(path, f"there is no store format {version}")
    if version > FORMAT:
        raise newer_format_error(path, version)


def newer_format_error(path: str, version: int) -> StoreError:
    return StoreError(
        f"{path}: written by a newer pybroker (store format {version}, this one knows {FORMAT}); "
        "use that version, or another file with store.path"
    )


def damaged_error(path: str, what: str) -> StoreError:
    return StoreError(
        f"{path}: damaged ({what}); `pybroker store salvage {path} NEWFILE` copies the readable data "
        "to a new store"
    )


def is_out_of_space(error: Exception) -> bool:
    """Return True if a system, SQLite or store error means that the disk is full."""
    if isinstance(error, OSError):
        return system.is_out_of_space(error)
    if isinstance(error, StoreError):
        return error.full
    return getattr(error, "sqlite_errorname", "") in ("SQLITE_FULL", "SQLITE_IOERR_SHMSIZE")


@contextlib.contextmanager
def translate_errors(path: str) -> Iterator[None]:
    """Convert SQLite and system errors to a StoreError that names the file and a remedy."""
    try:
        yield
    except sqlite3.Error as error:
        name = getattr(error, "sqlite_errorname", "") or ""
        if name.startswith(("SQLITE_CORRUPT", "SQLITE_NOTADB")) or "decode to UTF-8" in str(error):
            raise damaged_error(path, str(error)) from None
        if name.startswith(("SQLITE_READONLY", "SQLITE_CANTOPEN", "SQLITE_PERM")):
            raise StoreError(f"{path}: {error}; it and its folder must exist and be writable") from None
        if name.startswith("SQLITE_BUSY"):
            raise StoreError(f"{path}: locked by another program; close that") from None
        if is_out_of_space(error):
            raise full_error(path) from None
        raise StoreError(f"{path}: {error}") from None
    except OSError as error:
        raise StoreError(f"{path}: {error.strerror or error}", full=is_out_of_space(error)) from None
