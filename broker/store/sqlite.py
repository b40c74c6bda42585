"""The durable store: one SQLite file in WAL mode."""

from __future__ import annotations

import contextlib
import logging
import math
import os
import sqlite3
import time
from collections.abc import Iterable, Sequence
from typing import Any

from broker import system
from broker.errors import StoreError
from broker.store import chunk_queries, space
from broker.store.base import Batch, Fsync, LogPoint, Row, StoreClock, Table
from broker.store.budget import DiskSpace
from broker.store.database import (
    check_format,
    connect,
    damaged_error,
    format_of,
    is_empty,
    read_meta,
    read_rows,
    run_check,
    tables_in,
    translate_errors,
)
from broker.store.files import file_identity, sync_folder, take_lock
from broker.store.schema import FORMAT, MIGRATIONS, RENEW_EPOCHS, create_statements
from broker.store.statements import TRIM_LOGS, batch_statements
from broker.store.validation import LAST_ID

log = logging.getLogger("broker.store")

MIN_SQLITE_VERSION = (3, 32)  # the first that allows enough parameters in one statement
TABLE_CHECK_VERSION = (3, 33)  # the first that can check a single table
MAX_FULL_CHECK_BYTES = 64 << 20  # files up to this size are checked completely at every start
CHECKPOINT_PAGES = 1000  # estimated WAL growth between checkpoints
MAX_REUSED_WAL_BYTES = 32 << 20  # a WAL that grew larger, during a long read, is cut back to this
MEASURE_SECONDS = 0.5
PAGE_BYTES = 4096
ROWS_PER_PAGE = 32  # an estimate, for rows with neighbouring IDs


class SqliteStore:
    """A DurableStore that holds the lock on its file from `open` to `close`."""

    def __init__(self, path: str, lowest: Fsync = Fsync.NORMAL, program: str = "") -> None:
        """*lowest* is the minimum fsync level of any commit. *program* is recorded in the file."""
        self.path = os.path.realpath(path)  # SQLite also puts its WAL beside the target of a link
        self.disk = DiskSpace()
        self._measure_at = 0.0
        self._program = program
        self._lowest = lowest
        self._fsync: Fsync | None = None
        self._db: sqlite3.Connection | None = None
        self._overwrites_deleted = False
        self._lock = -1
        self._identity = (0, 0)
        self._folder_changed = 0
        self._wal_pages = 0  # estimated growth since the last checkpoint
        self._failing = False  # the last batch could not be written
        self._needs_wal_rewrite = False  # a sync may have failed

    # ---- opening

    def open(self) -> StoreClock | None:
        """See DurableStore."""
        if sqlite3.sqlite_version_info < MIN_SQLITE_VERSION:
            wanted = ".".join(map(str, MIN_SQLITE_VERSION))
            raise StoreError(f"{self.path}: SQLite {sqlite3.sqlite_version} is too old, {wanted} is needed")
        self._lock = take_lock(self.path)
        try:
            with translate_errors(self.path):
                return self._open()
        except BaseException:
            self._close_all()
            raise

    def _open(self) -> StoreClock | None:
        os.close(os.open(self.path, os.O_RDWR | os.O_CREAT, 0o600))  # readable by its owner only
        self._connect()
        db = self._connection
        if is_empty(db):
            self._create(db)
        else:
            self._check(db, clean=read_meta(db).get("clean") == 1)
        self._migrate(db)
        self._set_fsync(Fsync.ALWAYS)
        boot_id = system.boot_id()
        self._renew_epochs_after_power_loss(db, boot_id)
        db.execute(
            "REPLACE INTO meta VALUES ('clean', 0), ('program', ?), ('boot', ?)", (self._program, boot_id)
        )
        # A sync may have failed in the previous process.
        self._rewrite_wal()
        db.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
        sync_folder(self.path)
        self.maintain(is_idle=True)
        meta = read_meta(db)
        clock = StoreClock(meta.get("time", math.nan), meta.get("wall", math.nan))
        return clock if all(type(value) in (int, float) and math.isfinite(value) for value in clock) else None

    def _connect(self) -> None:
        self._db = db = connect(self.path, "rw")
        self._fsync = None
        self._wal_pages = 0
        if not is_empty(db):
            check_format(db, self.path)  # before any change, since it may be another program's file
        if db.execute("PRAGMA journal_mode = WAL").fetchone() != ("wal",):
            raise StoreError(
                f"{self.path}: this file system does not support WAL mode; choose another with store.path"
            )
        db.execute("PRAGMA wal_autocheckpoint = 0")  # automatic checkpoints hide their errors
        db.execute(f"PRAGMA journal_size_limit = {MAX_REUSED_WAL_BYTES}").fetchone()
        self._overwrites_deleted = db.execute("PRAGMA secure_delete").fetchone() == (1,)
        self._identity = file_identity(self.path)
        self._folder_changed = self._folder_time()

    @property
    def _connection(self) -> sqlite3.Connection:
        if self._db is None:
            raise StoreError(f"{self.path}: the store is not open")
        return self._db

    def _create(self, db: sqlite3.Connection) -> None:
        db.execute("BEGIN IMMEDIATE")
        for statement in create_statements():
            db.execute(statement)
        db.execute("INSERT INTO meta VALUES ('created', ?), ('clean', 1)", (time.time(),))
        db.execute("COMMIT")
        log.info("new store %s", self.path)

    def _check(self, db: sqlite3.Connection, clean: bool) -> None:
        """Raise StoreError if the file is damaged.

        A large file is checked only after an unclean stop, and without its log records, so that start-up
        time does not grow with them. Their checksums are verified when they are read.
        """
        is_large = os.path.getsize(self.path) > MAX_FULL_CHECK_BYTES
        if clean and is_large:
            return
        began = time.monotonic()
        checks = ["quick_check(10)"]
        if is_large and sqlite3.sqlite_version_info >= TABLE_CHECK_VERSION:
            tables = tables_in(db)
            checked = ["sqlite_master", "meta", *(table.name for table in tables if table is not Table.CHUNK)]
            checks = [f"quick_check('{name}')" for name in checked]
        for check in checks:
            if found := run_check(db, check):
                raise damaged_error(self.path, "; ".join(found[:10]))
        if not clean:
            took = time.monotonic() - began
            log.info("%s was not closed properly; checked in %.2f s: no damage found", self.path, took)

    def _migrate(self, db: sqlite3.Connection) -> None:
        for version in range(format_of(db) + 1, FORMAT + 1):
            log.info("%s: upgrading from store format %d to %d", self.path, version - 1, version)
            db.execute("BEGIN IMMEDIATE")
            for statement in MIGRATIONS[version]:
                db.execute(statement)
            db.execute(f"PRAGMA user_version = {version}")
            db.execute("COMMIT")

    def _renew_epochs_after_power_loss(self, db: sqlite3.Connection, boot_id: str) -> None:
        """Give a new epoch to each log that may have lost committed records, whose offsets will be reused."""
        previous = read_meta(db)
        if previous.get("clean") == 1 or previous.get("boot") == boot_id:
            return
        if count := db.execute(f"{RENEW_EPOCHS} WHERE NOT synced").rowcount:
            log.warning(
                "%s: the machine restarted while the store was open; %d queues or streams with store.fsync "
                "below 'always' have a new epoch, and their consumers restart at the oldest message",
                self.path,
                count,
            )

    # ---- reading

    def read(self, table: Table) -> Iterable[tuple[int, Row]]:
        """Yield all rows in ID order. Uses its own connection, so the writer thread may be running."""
        with translate_errors(self.path), contextlib.closing(connect(self.path, "ro")) as db:
            yield from read_rows(db, table)

    def last_id(self, table: Table) -> int:
        """See DurableStore. Like `read`, it may be called while the writer thread runs."""
        with translate_errors(self.path), contextlib.closing(connect(self.path, "ro")) as db:
            query = f"SELECT max(id) FROM {table.sql_name} WHERE id <= {LAST_ID}"
            return db.execute(query).fetchone()[0] or 0

    def read_chunks(self, log_id: int, start: int, count: int, size: int) -> list[bytes]:
        """See DurableStore."""
        with translate_errors(self.path):
            return chunk_queries.read_chunks(self._connection, log_id, start, count, size)

    def find_chunk(self, log_id: int, point: LogPoint, newest: int) -> bytes | None:
        """See DurableStore."""
        with translate_errors(self.path):
            return chunk_queries.find_chunk(self._connection, log_id, point, newest)

    def select(self, sql: str, parameters: Sequence[Any]) -> list[Any]:
        """See DurableStore."""
        with translate_errors(self.path):
            return self._connection.execute(sql, parameters).fetchall()

    # ---- writing

    def write(self, batch: Batch) -> None:
        """See DurableStore. If the files were removed, recreate them before reporting success."""
        try:
            with translate_errors(self.path):
                if self._failing or self._needs_wal_rewrite:
                    self._restore_removed_files()
                    self._rewrite_wal()
                self._write(batch)
                if batch.clock is not None or self._folder_changed != self._folder_time():
                    self._restore_removed_files()
        except StoreError:
            self._failing = self._needs_wal_rewrite = True
            raise
        self._failing = False
        self._checkpoint_if_due()

    def _write(self, batch: Batch) -> None:
        db = self._connection
        self._set_fsync(batch.fsync)
        statements = list(batch_statements(batch, self._failing))
        row_pages = sum(len({number // ROWS_PER_PAGE for number in rows}) for rows in batch.rows.values())
        self._wal_pages += 4 + row_pages + sum(each.size for each in statements) // PAGE_BYTES
        self.disk.used_bytes += (size := sum(each.size for each in statements))
        self.disk.free_bytes = max(0, self.disk.free_bytes - size)
        if len(statements) == 1:
            db.execute(statements[0].sql, statements[0].cells)
            return
        db.execute("BEGIN IMMEDIATE")
        try:
            for sql, cells, _ in statements:
                if sql is TRIM_LOGS:
                    self._trim_logs(cells)
                else:
                    db.execute(sql, cells)
            db.execute("COMMIT")
        except BaseException:
            if db.in_transaction:
                db.execute("ROLLBACK")
            raise

    def _trim_logs(self, parameters: list[Any]) -> None:
        """Delete old chunks. Some builds overwrite freed pages, which would need as much room in the WAL."""
        db = self._connection
        if self._overwrites_deleted:
            db.execute("PRAGMA secure_delete = OFF")
        try:
            self._wal_pages += db.execute(TRIM_LOGS, parameters).rowcount
        finally:
            if self._overwrites_deleted:
                db.execute("PRAGMA secure_delete = ON")

    def _set_fsync(self, fsync: Fsync) -> None:
        fsync = max(fsync, self._lowest)
        if fsync is not self._fsync:
            word = {Fsync.NEVER: "OFF", Fsync.NORMAL: "NORMAL", Fsync.ALWAYS: "FULL"}[fsync]
            self._connection.execute(f"PRAGMA synchronous = {word}")
            self._fsync = fsync

    def _checkpoint_if_due(self) -> None:
        """Copy a grown WAL into the database, so that SQLite can reuse it."""
        if self._wal_pages < CHECKPOINT_PAGES:
            return
        self._wal_pages = 0
        try:
            self._connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
        except sqlite3.Error as error:  # the commits are still in the WAL, but may not be synced
            log.error("%s: WAL checkpoint failed: %s", self.path, error)
            self._needs_wal_rewrite = True

    def _rewrite_wal(self) -> None:
        """Write the WAL over itself, to make its pages dirty again after a failed sync.

        The kernel marks such pages clean and would never write them. SQLite repeats only the failed commit,
        not earlier unsynced ones, so a power loss would truncate the WAL there.
        """
        with open(self.path + "-wal", "r+b", buffering=0) as file:
            at = 0
            while data := system.read_at(file.fileno(), 1 << 20, at):
                system.write_at(file.fileno(), data, at)
                at += len(data)
        self._needs_wal_rewrite = False

    def maintain(self, is_idle: bool) -> float:
        """See DurableStore."""
        now = time.monotonic()
        if now >= self._measure_at:
            self._measure_at = now + MEASURE_SECONDS
            with contextlib.suppress(StoreError), translate_errors(self.path):  # the next write reports it
                space.measure(self.path, self._connection, self.disk)
        return self._measure_at - now

    # ---- files removed while in use

    def _folder_time(self) -> int:
        """Return a value that changes when a file in the folder is created, renamed or removed."""
        try:
            return os.stat(os.path.dirname(self.path)).st_mtime_ns
        except FileNotFoundError:
            return 0

    def _restore_removed_files(self) -> None:
        """Recreate files removed while in use. Raise StoreError if the database was replaced."""
        self._folder_changed = self._folder_time()
        self._restore_removed_lock()
        try:
            identity = file_identity(self.path)
        except FileNotFoundError:
            self._rescue()
            return
        if identity != self._identity:
            raise StoreError(
                f"{self.path}: replaced by another file while in use; move that file away to resume"
            )
        for name in ("-wal", "-shm"):
            if not os.path.exists(self.path + name):
                self._reopen(name)

    def _restore_removed_lock(self) -> None:
        found = os.fstat(self._lock)
        with contextlib.suppress(FileNotFoundError):
            if file_identity(self.path + "-lock") == (found.st_dev, found.st_ino):
                return
        lock = take_lock(self.path)
        os.close(self._lock)
        self._lock = lock

    def _reopen(self, removed: str) -> None:
        """Checkpoint all commits and start a new WAL."""
        log.error("%s%s was removed while in use; recreating it", self.path, removed)
        self._set_fsync(Fsync.ALWAYS)
        busy, _, _ = self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        if busy:
            raise StoreError(f"{self.path}: locked by another program; close that")
        self._connection.close()
        self._connect()

    def _rescue(self) -> None:
        """Copy the removed database, which the connection still has open, to a new file."""
        log.error("%s was removed while in use; recreating it", self.path)
        copy = self.path + "-rescue"
        with contextlib.suppress(FileNotFoundError):
            os.unlink(copy)
        os.close(os.open(copy, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600))
        with contextlib.closing(connect(copy, "rw")) as target:
            self._connection.backup(target)
        os.rename(copy, self.path)  # atomic, so a crash leaves one of the two files
        sync_folder(self.path)
        self._connection.close()  # first, because closing deletes any file with the name of the WAL
        self._connect()

    # ---- closing

    def close(self) -> None:
        """See DurableStore."""
        try:
            with translate_errors(self.path):
                if self._db is not None and not self._failing:
                    self._set_fsync(Fsync.ALWAYS)
                    self._db.execute("REPLACE INTO meta VALUES ('clean', 1)")
                    self._db.execute("DELETE FROM meta WHERE key IN ('probe', 'boot')")
                    self._db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        finally:
            self._close_all()

    def _close_all(self) -> None:
        if self._db is not None:
            with contextlib.suppress(sqlite3.Error):
                self._db.close()
            self._db = None
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1
