"""The durable store: one SQLite file in WAL mode."""

from __future__ import annotations

import contextlib
import logging
import math
import os
import sqlite3
import time
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

from broker.errors import StoreError
from broker.packet.message import MAX_PLAIN_BODY_BYTES
from broker.runtime import system
from broker.runtime.store_time import MAX_SECONDS
from broker.store import chunk_queries, splitting, vacuum
from broker.store.base import REFUSING_ATTEMPTS, Batch, Fsync, LogPoint, Row, StoreClock, Table, full_error
from broker.store.budget import DiskSpace
from broker.store.database import (
    allow_temporary_files,
    check_format,
    connect,
    damaged_error,
    format_of,
    is_empty,
    is_out_of_space,
    read_meta,
    read_rows,
    run_check,
    tables_in,
    translate_errors,
)
from broker.store.files import create_if_missing, create_scratch, file_identity, sync_folder, take_lock
from broker.store.headroom import MIN_HEADROOM_BYTES, Headroom
from broker.store.reopening import NO_RISKS, Risks, put_to_use
from broker.store.schema import BACKLOG_ORDER, FORMAT, MIGRATIONS, create_statements
from broker.store.statements import TRIM_LOGS, Statement, batch_statements
from broker.store.validation import LAST_ID

log = logging.getLogger("broker.store")

MIN_SQLITE_VERSION = (3, 32)  # the first that allows enough parameters in one statement
TABLE_CHECK_VERSION = (3, 33)  # the first that can check a single table
MAX_FULL_CHECK_BYTES = 64 << 20  # files up to this size are checked completely at every start
LARGE_TABLES = (Table.CHUNK, Table.BACKLOG, Table.MESSAGE, Table.RUN)
# Replaced retained messages write the same pages again and again, which a checkpoint copies only once.
CHECKPOINT_PAGES = 2000  # estimated different pages between checkpoints
MEASURE_SECONDS = 0.5  # other programs fill and free the volume too
IDLE_SECONDS = 0.005  # a writer that has had no job for this long may shrink the file without a pause
SHRINK_PAUSE_FACTOR = 20  # a busy writer pauses for this many times as long as the last step took
MAX_STEP_ROWS = 8192  # of a batch that is committed in steps
READ_ROWS = 1000
PAGE_BYTES = 4096
INDEXING_BYTES_PER_ROW = 48  # an entry is in the sorter's file, in the WAL and in the database
ROWS_PER_PAGE = 32  # an estimate, for rows with neighbouring IDs

RETAINED_MESSAGES = f"""
    SELECT retained.id, retained.message,
        retained.id BETWEEN 1 AND {LAST_ID} AND message.id BETWEEN 1 AND {LAST_ID}
        AND typeof(retained.message) = 'integer' AND typeof(payload) = 'blob' AND properties = x''
        AND typeof(topic_name) = 'text' AND typeof(client_id) = 'text' AND expires_at IS NULL
        AND qos = 0 AND retain = 1 AND length(payload) + length(topic_name) + 2 < {MAX_PLAIN_BODY_BYTES},
        payload, properties, topic_name, qos, retain, client_id, expires_at
    FROM retained LEFT JOIN message ON message.id = retained.message ORDER BY retained.id
"""


class SqliteStore:
    """A DurableStore that holds the lock on its file from `open` to `close`."""

    def __init__(
        self, path: str, lowest: Fsync = Fsync.NORMAL, program: str = "", risks: Risks = NO_RISKS
    ) -> None:
        """*lowest* is the minimum fsync level of any commit. The file records *program* and *risks*."""
        self.path = os.path.realpath(path)  # SQLite also puts its WAL beside the target of a link
        self.disk = DiskSpace()
        self._headroom = Headroom(self.path, self.disk)
        self._surplus: vacuum.Surplus | None = None  # None if the file cannot shrink
        self._measure_at = 0.0
        self._may_have_changed = True  # since `maintain` counted the pages
        self._shrink_at = 0.0
        self._program = program
        self._risks = risks
        self._lowest = lowest
        self._fsync: Fsync | None = None
        self._db: sqlite3.Connection | None = None
        self._lock = -1
        self._identity = (0, 0)
        self._folder_changed = 0
        self._wal_pages = 0  # estimated growth since the last checkpoint
        self._rewritten_pages = 0  # the part of it that repeats pages of messages
        self._message_pages: set[int] = set()
        self._failures = 0  # batches in a row that could not be written
        self._needs_wal_rewrite = False  # a sync may have failed
        self._migration_bytes = 0  # the free space that the current migration needs

    # ---- opening

    def open(self) -> StoreClock | None:
        """See DurableStore."""
        if sqlite3.sqlite_version_info < MIN_SQLITE_VERSION:
            wanted = ".".join(map(str, MIN_SQLITE_VERSION))
            raise StoreError(f"{self.path}: SQLite {sqlite3.sqlite_version} is too old, {wanted} is needed")
        self._lock = take_lock(self.path)
        try:
            with translate_errors(self.path):
                self._headroom.reserve.check_contents()
                return self._headroom.reserve.spend_on(self._open)
        except BaseException as error:
            self._close_all()
            if isinstance(error, StoreError) and error.full:
                raise self._with_advice(error) from None
            raise

    def _with_advice(self, error: StoreError) -> StoreError:
        advice = f"the store has no headroom left: free {self._headroom.missing_bytes()} bytes on its volume"
        if self._migration_bytes:
            needed = self._migration_bytes + MIN_HEADROOM_BYTES
            advice = (
                f"the upgrade to store format {FORMAT} needs {needed} free bytes on the store's volume, "
                "and half as many in the folder for temporary files (TMPDIR)"
            )
        return StoreError(f"{error}; {advice}", full=True)

    def _open(self) -> StoreClock | None:
        self._disconnect()  # from an attempt that ran out of space
        create_if_missing(self.path)
        self._connect()
        try:
            return self._prepare(self._connection)
        except BaseException:
            self._needs_wal_rewrite = True
            raise

    def _prepare(self, db: sqlite3.Connection) -> StoreClock | None:
        if is_empty(db):
            self._create(db)
        else:
            self._check(db, clean=read_meta(db).get("clean") == 1)
            self._rewrite_wal()
            self._headroom.checkpoint(db)  # so that the following commits reuse the WAL
        self._set_fsync(Fsync.ALWAYS)
        self._migrate(db)
        db.execute("BEGIN IMMEDIATE")
        put_to_use(db, self._risks)
        db.execute("REPLACE INTO meta VALUES ('program', ?)", (self._program,))
        db.execute("COMMIT")
        self._headroom.checkpoint(db)
        if not vacuum.can_shrink(db):
            vacuum.convert(db, self.path)
        self._surplus = vacuum.Surplus() if vacuum.can_shrink(db) else None
        self._headroom.measure(db)
        meta = read_meta(db)
        clock = StoreClock(meta.get("time", math.nan), meta.get("wall", math.nan))
        is_usable = all(type(value) in (int, float) and abs(value) < MAX_SECONDS for value in clock)
        return clock if is_usable else None

    def _connect(self) -> None:
        self._db = db = connect(self.path, "rw")
        self._fsync = None
        self._reset_page_counts()
        if not is_empty(db):
            check_format(db, self.path)  # before any change, since it may be another program's file
        self._identity = file_identity(self.path)
        self._needs_wal_rewrite = True  # a sync may have failed on the previous connection
        # SQLite ignores a failed sync of the folder, although a journal or a WAL needs a name that lasts.
        if not os.path.getsize(self.path):
            db.execute("BEGIN IMMEDIATE")  # creates the journal for the first page
            sync_folder(self.path)
            db.execute("COMMIT")
        if db.execute("PRAGMA journal_mode = WAL").fetchone() != ("wal",):
            raise StoreError(
                f"{self.path}: this file system does not support WAL mode; choose another with store.path"
            )
        db.execute("PRAGMA wal_autocheckpoint = 0")  # automatic checkpoints hide their errors
        # Some builds overwrite freed pages, so that a deletion would need its own size in the WAL.
        db.execute("PRAGMA secure_delete = FAST").fetchone()
        # A statement keeps a copy of the pages that it changes. statements.py keeps that small.
        db.execute("PRAGMA temp_store = MEMORY")
        db.execute("PRAGMA user_version").fetchone()  # the first read creates the WAL
        sync_folder(self.path)
        self._folder_changed = self._folder_time()

    @property
    def _connection(self) -> sqlite3.Connection:
        if self._db is None:
            raise StoreError(f"{self.path}: the store is not open")
        return self._db

    def _create(self, db: sqlite3.Connection) -> None:
        self._rewrite_wal()  # of an interrupted creation
        self._set_fsync(Fsync.NORMAL)  # `_open` syncs afterwards
        vacuum.enable_shrinking(db)
        db.execute("VACUUM")
        db.execute("BEGIN IMMEDIATE")
        for statement in create_statements():
            db.execute(statement)
        db.execute("INSERT INTO meta VALUES ('created', ?), ('clean', 1)", (time.time(),))
        db.execute("COMMIT")
        log.info("new store %s", self.path)

    def _check(self, db: sqlite3.Connection, clean: bool) -> None:
        """Raise StoreError if the file is damaged.

        A large file is checked only after an unclean stop, and without its messages and backlogs, so that
        start-up time does not grow with them. They are checked when they are read.
        """
        is_large = os.path.getsize(self.path) > MAX_FULL_CHECK_BYTES
        if clean and is_large:
            return
        began = time.monotonic()
        checks = ["quick_check(10)"]
        if is_large and sqlite3.sqlite_version_info >= TABLE_CHECK_VERSION:
            tables = tables_in(db)
            checked = [
                "sqlite_master",
                "meta",
                *(table.name for table in tables if table not in LARGE_TABLES),
            ]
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
            if BACKLOG_ORDER in MIGRATIONS[version]:
                [(rows,)] = db.execute("SELECT count(*) FROM backlog")
                self._migration_bytes = rows * INDEXING_BYTES_PER_ROW
            with allow_temporary_files(db), db:  # the connection rolls back after an error
                db.execute("BEGIN IMMEDIATE")
                for statement in MIGRATIONS[version]:
                    db.execute(statement)
                db.execute(f"PRAGMA user_version = {version}")
                db.execute("COMMIT")
        self._migration_bytes = 0

    # ---- reading

    def read(self, table: Table, condition: str = "1") -> Iterable[tuple[int, Row]]:
        """Yield rows in ID order. Uses its own connection, so the writer thread may be running."""
        with translate_errors(self.path), contextlib.closing(connect(self.path, "ro")) as db:
            yield from read_rows(db, table, condition)

    def read_retained(self) -> Iterable[list[Any]]:
        """See DurableStore and `read`."""
        with translate_errors(self.path), contextlib.closing(connect(self.path, "ro")) as db:
            cursor = db.execute(RETAINED_MESSAGES)
            while rows := cursor.fetchmany(READ_ROWS):
                yield rows

    def count(self, table: Table) -> int:
        """See DurableStore and `read`."""
        with translate_errors(self.path), contextlib.closing(connect(self.path, "ro")) as db:
            return int(db.execute(f"SELECT count(*) FROM {table.sql_name}").fetchone()[0])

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
        self._may_have_changed = True
        try:
            with translate_errors(self.path):
                if self._failures or self._needs_wal_rewrite:
                    self._restore_removed_files()
                if self._needs_wal_rewrite:
                    self._rewrite_wal()
                self._write(batch)
                if batch.clock is not None or self._folder_changed != self._folder_time():
                    self._restore_removed_files()
        except StoreError as error:
            self._failures += 1
            self._needs_wal_rewrite |= not error.full
            if error.full and self._headroom.is_exhausted:
                raise self._with_advice(error) from None
            raise
        self._failures = 0
        self._checkpoint_if_due()
        self._headroom.measure_if_tight(self._connection)

    def _write(self, batch: Batch) -> None:
        if self._try_commit(batch):
            return
        db = self._connection
        headroom = self._headroom
        cannot_be_refused = self._failures >= REFUSING_ATTEMPTS or not splitting.adds_payloads(batch)
        with headroom.in_use(db, last_quarter=cannot_be_refused):
            headroom.make_room(db)
            if self._try_commit(batch):
                return
            for table, rows in splitting.final_deletions(db, batch):
                self._commit_in_steps(batch, table, rows)
            payloads, rest = splitting.split_payloads(batch, headroom.room_bytes)
            for table, rows in payloads.items():
                self._commit_in_steps(batch, table, rows)
            self._commit(rest)

    def _commit_in_steps(self, batch: Batch, table: Table, rows: splitting.Rows) -> None:
        """Commit some *rows* of *batch*, as many at a time as the WAL has room for."""
        changes = list(rows.items())
        count = min(len(changes), MAX_STEP_ROWS)
        done = 0
        while done < len(changes):
            step = Batch(batch.number, batch.fsync, {table: dict(changes[done : done + count])})
            if count == 1 and changes[done][1] is None:  # a deletion is worth all of the reserve
                self._headroom.reserve.spend_on(partial(self._commit, step), keep=self._headroom.growth_bytes)
            elif count == 1:
                self._commit(step)
            elif not self._try_commit(step):
                count //= 2
                continue
            done += count
            self._headroom.make_room(self._connection)

    def _try_commit(self, batch: Batch) -> bool:
        """Commit *batch*, or return False if it does not fit."""
        try:
            self._commit(batch)
        except StoreError as error:
            if not error.full:
                raise
            return False
        return True

    def _commit(self, batch: Batch) -> None:
        db = self._connection
        self._set_fsync(batch.fsync)
        statements = list(batch_statements(batch, probe=self._failures > 0))
        size = sum(each.size for each in statements)
        self._count_pages(batch, size)
        self._headroom.expect(db, size + batch.name_bytes() + len(batch) * PAGE_BYTES // ROWS_PER_PAGE)
        try:
            self._execute_atomically(db, statements)
        except sqlite3.Error as error:
            if self._headroom.reserve.is_lack_of_space(error):
                raise full_error(self.path) from None
            raise
        self._headroom.count_stored(size)

    def _count_pages(self, batch: Batch, size: int) -> None:
        """Estimate the pages that *batch*, with *size* bytes of BLOBs, adds to the WAL."""
        self._wal_pages += 4 + size // PAGE_BYTES
        for table, rows in batch.rows.items():
            pages = {number // ROWS_PER_PAGE for number in rows}
            self._wal_pages += len(pages)
            if table is Table.MESSAGE:
                self._rewritten_pages += len(pages & self._message_pages)
                self._message_pages |= pages

    def _reset_page_counts(self) -> None:
        self._wal_pages = 0
        self._rewritten_pages = 0
        self._message_pages = set()

    def _execute_atomically(self, db: sqlite3.Connection, statements: list[Statement]) -> None:
        if len(statements) == 1:
            db.execute(statements[0].sql, statements[0].cells)
            return
        db.execute("BEGIN IMMEDIATE")
        try:
            for sql, cells, _ in statements:
                changed = db.execute(sql, cells).rowcount
                if sql is TRIM_LOGS:
                    self._wal_pages += changed
            db.execute("COMMIT")
        except BaseException:
            if db.in_transaction:
                db.execute("ROLLBACK")
            raise

    def _set_fsync(self, fsync: Fsync) -> None:
        fsync = max(fsync, self._lowest)
        if fsync is not self._fsync:
            word = {Fsync.NEVER: "OFF", Fsync.NORMAL: "NORMAL", Fsync.ALWAYS: "FULL"}[fsync]
            self._connection.execute(f"PRAGMA synchronous = {word}")
            self._fsync = fsync

    def _checkpoint_if_due(self) -> None:
        """Copy a grown WAL into the database, so that SQLite can reuse it."""
        is_long = self._wal_pages >= self._headroom.wal_limit_bytes // 2 // PAGE_BYTES
        if is_long or self._wal_pages - self._rewritten_pages >= CHECKPOINT_PAGES:
            self._checkpoint()

    def _checkpoint(self) -> None:
        self._reset_page_counts()
        try:
            self._headroom.checkpoint(self._connection)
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

    # ---- upkeep

    def measure_now(self) -> None:
        self._measure_at = 0.0
        self.maintain(is_idle=False)

    def maintain(self, is_idle: bool) -> float:
        """See DurableStore."""
        now = time.monotonic()
        surplus = self._surplus
        try:
            if now >= self._measure_at:
                self._measure_at = now + MEASURE_SECONDS
                if self._may_have_changed:
                    self._headroom.measure(self._connection)
                    self._may_have_changed = False
                else:
                    self._headroom.measure_volume()
                if surplus is not None:
                    surplus.observe(self._headroom.free_page_bytes, now)
            if surplus is None or not surplus.size or self._needs_wal_rewrite:
                return self._measure_at - now
            if is_idle or now >= self._shrink_at:
                self._shrink(surplus)
                self._shrink_at = now + SHRINK_PAUSE_FACTOR * (time.monotonic() - now)
        except (sqlite3.Error, OSError, StoreError) as error:  # the next commit reports a lasting problem
            log.debug("%s: upkeep failed: %s", self.path, error)
            self._needs_wal_rewrite |= not is_out_of_space(error)
            return MEASURE_SECONDS
        return IDLE_SECONDS

    def _shrink(self, surplus: vacuum.Surplus) -> None:
        """Return one step of free pages to the file system."""
        db = self._connection
        self._may_have_changed = True
        self._set_fsync(Fsync.NEVER)
        pages = surplus.take(self._headroom.size // 8) // PAGE_BYTES
        began = time.monotonic()
        try:
            vacuum.shrink(db, pages)
        except sqlite3.Error as error:
            if not self._headroom.reserve.is_lack_of_space(error):
                raise
            self._headroom.make_room(db)
            return
        surplus.record_step(time.monotonic() - began)
        self._wal_pages += 4 + pages
        if not surplus.size or self._wal_pages * PAGE_BYTES >= vacuum.MAX_STEP_BYTES:
            self._checkpoint()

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
        copy = create_scratch(self.path)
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
                if self._db is not None and not self._failures:
                    self._set_fsync(Fsync.ALWAYS)
                    self._headroom.apply_limits(self._db)
                    self._headroom.reserve.spend_on(partial(self._record_clean_stop, self._db))
        finally:
            if self._db is not None:
                self._disconnect()
                self._headroom.reserve.resize(self._headroom.size)  # takes over the space of the WAL
            self._close_all()

    def _record_clean_stop(self, db: sqlite3.Connection) -> None:
        self._prepare_last_checkpoint()
        self._needs_wal_rewrite = True  # unless all of the following syncs succeed
        db.execute("REPLACE INTO meta VALUES ('clean', 1)")
        db.execute("DELETE FROM meta WHERE key IN ('probe', 'boot')")
        db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        self._needs_wal_rewrite = False

    def _prepare_last_checkpoint(self) -> None:
        """Rewrite the WAL if a sync may have failed, unless the files were removed or replaced."""
        with contextlib.suppress(FileNotFoundError):
            if self._needs_wal_rewrite and file_identity(self.path) == self._identity:
                self._rewrite_wal()

    def _disconnect(self) -> None:
        if self._db is not None:
            with contextlib.suppress(OSError):
                self._prepare_last_checkpoint()  # SQLite makes one when it closes
            with contextlib.suppress(sqlite3.Error):
                self._db.close()
            self._db = None

    def _close_all(self) -> None:
        self._disconnect()
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1
