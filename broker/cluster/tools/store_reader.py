"""Reads a single broker's store, of any format, without changing it or holding it in memory.

docs/reference/store-format.md describes the rows. All deadlines leave this module as Unix times.
"""

from __future__ import annotations

import contextlib
import json
import sqlite3
import time
from collections.abc import Iterator
from functools import lru_cache
from typing import Any

from broker.errors import StoreError
from broker.packet.message import Message
from broker.queues.storage.session_states import PART_ENCODING
from broker.runtime import system
from broker.runtime.store_time import NOTE_KEY, STEP_SECONDS, decode_note
from broker.session.runs.memory import decode_publishes, publishers_of
from broker.store.base import Row, Table
from broker.store.database import check_format, damaged_error, read_meta, read_rows, run_check, tables_in
from broker.store.reopening import detect_rewind
from broker.store.repair.snapshot import open_read_only, require_file
from broker.store.rewind import decode_rewind
from broker.store.rows import message_of
from broker.store.schema import COLUMNS, column_names
from broker.store.validation import find_row_problem, is_valid_time

CACHED_CONTENTS = 16  # neighbouring sessions often have the same messages

# The column by which the rows of each table are looked up. The store has no index on it.
OWNERS = {
    **dict.fromkeys((Table.SUBSCRIPTION, Table.DELIVERY, Table.PART, Table.HELD), "session"),
    Table.NOTE: "key",
    Table.CURSOR: "client",
    Table.SESSION_STATE: "client_id_of(CAST(key AS BLOB))",
}


@contextlib.contextmanager
def open_store(path: str) -> Iterator[StoreReader]:
    """Raise StoreError if the file is not an intact store, or if a broker is using it."""
    path = require_file(path)
    with contextlib.ExitStack() as cleanup:
        with contextlib.suppress(FileNotFoundError, PermissionError):
            lock = cleanup.enter_context(open(path + "-lock", "rb"))
            if not system.try_lock(lock.fileno()):
                raise StoreError(f"{path}: in use by a broker; stop it first")
        yield StoreReader(cleanup.enter_context(open_read_only(path)), path)


class StoreReader:
    """Raises StoreError for a row that is invalid or missing."""

    def __init__(self, db: sqlite3.Connection, path: str) -> None:
        check_format(db, path)
        if problems := run_check(db, "quick_check(1)"):
            raise damaged_error(path, problems[0])
        self._db = db
        self._path = path
        self._tables = tables_in(db)
        self.is_validated = False  # skips the checks, once all rows have passed them
        self.message = lru_cache(CACHED_CONTENTS)(self._read_message)
        self.run = lru_cache(CACHED_CONTENTS)(self._read_run)
        meta = read_meta(db)
        self.clock_offset = 0.0  # the journal's time minus Unix time
        recorded_lead = None
        if is_valid_time(meta.get("time")) and is_valid_time(meta.get("wall")):
            self.clock_offset = meta["time"] - min(meta["wall"], time.time())
            recorded_lead = meta["wall"] - meta["time"]
        self.rewind = detect_rewind(db)  # the one that the import amounts to
        self.earlier_rewind = decode_rewind(meta.get("rewind", ""))
        self._index_owners()
        note = next((row.blobs[0] for _, row in self.rows_of(Table.NOTE, NOTE_KEY)), None)
        shift, _ = decode_note(note, recorded_lead)
        lead = -self.clock_offset - shift
        # Unix time minus store time. Adding it to the stored moments keeps their ages.
        self.lead_ms = round(lead * 1000) if abs(lead) > STEP_SECONDS else 0

    def _index_owners(self) -> None:
        db = self._db
        db.create_function("client_id_of", 1, lambda key: key.partition(b"\0")[0].decode(errors="replace"))
        db.execute("CREATE TEMP TABLE owned (kind, owner, id, PRIMARY KEY (kind, owner, id)) WITHOUT ROWID")
        for table, owner in OWNERS.items():
            if table in self._tables:
                rows = f"SELECT {table.value}, {owner}, id FROM {table.sql_name} ORDER BY 2, 3"
                db.execute(f"INSERT OR IGNORE INTO owned {rows}")

    def unix_time(self, store_time: float | None) -> float | None:
        return None if store_time is None else store_time - self.clock_offset

    def damage(self, table: Table, row_id: int, problem: object) -> StoreError:
        return damaged_error(self._path, f"{table.sql_name} {row_id}: {problem}")

    # ---- rows

    def _checked(self, table: Table, row_id: int, row: Row) -> tuple[int, Row]:
        if not self.is_validated and (problem := find_row_problem(table, row_id, row)):
            raise self.damage(table, row_id, problem)
        return row_id, row

    def _select(self, table: Table, clauses: str, *parameters: Any) -> Iterator[tuple[int, Row]]:
        if table in self._tables:
            width = len(COLUMNS[table][0])
            query = f"SELECT id, {', '.join(column_names(table))} FROM {table.sql_name} {clauses}"
            for row_id, *cells in self._db.execute(query, parameters):
                yield self._checked(table, row_id, Row(tuple(cells[width:]), tuple(cells[:width])))

    def rows(self, table: Table) -> Iterator[tuple[int, Row]]:
        """Yield all rows in ID order."""
        if table in self._tables:
            for row_id, row in read_rows(self._db, table):
                yield self._checked(table, row_id, row)

    def rows_of(self, table: Table, owner: int | str) -> Iterator[tuple[int, Row]]:
        """Yield the rows that belong to a session, client, key or log, in order."""
        if table is Table.BACKLOG:
            return self._select(table, "WHERE session = ? ORDER BY id", owner)
        if table is Table.CHUNK:
            return self._select(table, "WHERE log = ? ORDER BY last_offset", owner)
        clauses = "WHERE id IN (SELECT id FROM owned WHERE kind = ? AND owner = ?) ORDER BY id"
        return self._select(table, clauses, table.value, owner)

    def _row(self, table: Table, row_id: int) -> Row:
        for _, row in self._select(table, "WHERE id = ?", row_id):
            return row
        raise self.damage(table, row_id, "the row is missing")

    def session_state(self, client_id: str) -> dict[str, Any] | None:
        """Return a session's state in queues and streams with its parts merged in, as a node stores it."""
        rows = list(self.rows_of(Table.SESSION_STATE, client_id))
        if not rows:
            return None
        state: dict[str, Any] = {"subscriptions": [], "deliveries": [], "releasing": []}
        parts = []
        try:
            for _, row in rows:
                if row.values[1] == PART_ENCODING:
                    parts.append(json.loads(row.blobs[0]))
                else:
                    state.update(json.loads(row.blobs[0]))
            state["subscriptions"] = parts + state["subscriptions"]  # the first entry of a filter counts
            state["deliveries"] = [[index + len(parts), *rest] for index, *rest in state["deliveries"]]
        except (TypeError, ValueError) as error:
            raise self.damage(Table.SESSION_STATE, rows[0][0], error) from None
        return state

    # ---- messages

    def _read_message(self, row_id: int) -> Message:
        return message_of(self._row(Table.MESSAGE, row_id), self.clock_offset)

    def _read_run(self, row_id: int) -> list[Message]:
        row = self._row(Table.RUN, row_id)
        _, client_id, is_v5, *_ = row.values
        packets = decode_publishes(row.blobs[0], bool(is_v5))
        return [
            Message(packet.topic_name, packet.payload, 1, client_id=publisher)
            for packet, publisher in zip(packets, publishers_of(client_id), strict=False)
        ]

    def shared_contents(self, min_bytes: int) -> set[int]:
        """Return the IDs of the large messages and runs that are queued more than once."""
        references = {Table.DELIVERY: "message", Table.PART: "run", Table.BACKLOG: "content"}
        contents = {Table.MESSAGE: "payload", Table.RUN: "packets"}
        queued = " UNION ALL ".join(
            f"SELECT {column} AS content FROM {table.sql_name}"
            for table, column in references.items()
            if table in self._tables
        )
        large = " UNION ALL ".join(
            f"SELECT id FROM {table.sql_name} WHERE length({column}) >= {min_bytes}"
            for table, column in contents.items()
            if table in self._tables
        )
        query = f"SELECT content FROM ({queued}) WHERE content IN ({large}) GROUP BY 1 HAVING count(*) > 1"
        return {row_id for (row_id,) in self._db.execute(query)}
