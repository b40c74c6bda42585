"""Create a broker's store from the mosquitto database in `store.import_from`."""

from __future__ import annotations

import contextlib
import logging
import os
import stat
import time

from broker.config import Config
from broker.config.paths import IN_MEMORY
from broker.errors import StoreError
from broker.operations.mosquitto.database import parse_database
from broker.operations.mosquitto.store_rows import StoreRows
from broker.runtime import system
from broker.store import vacuum
from broker.store.database import connect, read_meta, translate_errors
from broker.store.files import create_scratch, size_of, sync_folder, take_lock
from broker.store.repair.snapshot import open_read_only
from broker.store.schema import column_names, create_statements

log = logging.getLogger("broker.store")

ADVICE = (
    "nothing was imported. To start without its data, move it away or remove the setting store.import_from"
)


def _report_skipped(text: str, *values: object) -> None:
    """Log data that the store lacks. A log without warnings must show this too, so there it is an error."""
    log.log(logging.WARNING if log.isEnabledFor(logging.WARNING) else logging.ERROR, text, *values)


def is_pending(config: Config) -> bool:
    """Return True if the next start tries to import, because there is no store yet. Raise StoreError."""
    if not config.store.import_from or config.store.path in ("", IN_MEMORY):
        return False
    path = os.path.realpath(config.store.path)
    with translate_errors(path):
        return not (size_of(path) or size_of(f"{path}-wal"))


def read_source(config: Config) -> tuple[StoreRows, int] | None:
    """Return the new rows and the file's modification time, or None if it is missing. Raise StoreError."""
    source = config.store.import_from
    try:
        if not stat.S_ISREG(os.stat(source).st_mode):
            raise ValueError("not a regular file")
        with open(source, "rb") as file:
            modified_ns = os.fstat(file.fileno()).st_mtime_ns
            database = parse_database(file.read())
        rows = StoreRows(database, config, time.time())
    except FileNotFoundError:
        _report_skipped("%s does not exist, so the new store is empty (store.import_from)", source)
        return None
    except OSError as error:
        raise StoreError(f"{source} cannot be read: {error.strerror}; {ADVICE}") from None
    except ValueError as error:
        raise StoreError(f"{source} is {error}; {ADVICE}") from None
    for description in database.omissions:
        _report_skipped("%s: leaving out %s", source, description)
    if not database.saved_at_shutdown:
        _report_skipped(
            "mosquitto was still running after it saved %s, so its later changes are missing", source
        )
    return rows, modified_ns


def import_once(config: Config) -> None:
    """Create the store unless it exists. It appears only when it is complete. Raise StoreError."""
    path = os.path.realpath(config.store.path)
    lock = take_lock(path)
    try:
        if not is_pending(config):
            warn_if_not_imported(config)
        elif found := read_source(config):
            rows, modified_ns = found
            with translate_errors(path):
                _create_store(path, rows, modified_ns)
            log.info("imported %s into %s (%s)", config.store.import_from, path, rows.summary())
    finally:
        os.close(lock)


def _create_store(path: str, rows: StoreRows, modified_ns: int) -> None:
    temporary = create_scratch(path)
    try:
        with contextlib.closing(connect(temporary, "rw")) as db:
            db.execute("PRAGMA journal_mode = OFF")
            vacuum.enable_shrinking(db)
            db.execute("BEGIN")
            for statement in create_statements():
                db.execute(statement)
            now = time.time()
            meta = {"created": now, "clean": 1, "time": now, "wall": now, "imported": modified_ns}
            db.executemany("INSERT INTO meta VALUES (?, ?)", meta.items())
            for table, entries in rows.tables.items():
                statement = f"INSERT INTO {table.sql_name} VALUES (?{', ?' * len(column_names(table))})"
                db.executemany(statement, ((row_id, *row.blobs, *row.values) for row_id, row in entries))
            db.execute("COMMIT")
        with open(temporary, "r+b") as file:
            system.sync_file(file.fileno())
        os.replace(temporary, path)
    finally:
        with contextlib.suppress(OSError):
            os.unlink(temporary)
    sync_folder(path)


def warn_if_not_imported(config: Config) -> bool:
    """Warn and return True if mosquitto has saved data that the existing store lacks, as after a trial."""
    store = config.store
    try:
        modified_ns = os.stat(store.import_from).st_mtime_ns
        with open_read_only(store.path) as db:
            imported_ns = read_meta(db).get("imported")
    except (OSError, StoreError):
        return False  # the source has been removed, or opening the store reports the problem
    if imported_ns != modified_ns:
        _report_skipped(
            "%s %s, because the store %s exists. Move the store away to import it. Otherwise move that file "
            "away, or remove the setting store.import_from",
            store.import_from,
            "is not imported" if imported_ns is None else "has changed but is not imported again",
            store.path,
        )
    return imported_ns != modified_ns
