"""`pybroker store salvage`: copy the readable rows of a damaged store into a new one."""

from __future__ import annotations

import contextlib
import json
import os
import sqlite3
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from broker.errors import StoreError
from broker.store.base import Row, Table
from broker.store.database import newer_format_error, translate_errors
from broker.store.files import take_lock
from broker.store.reopening import mark_copy
from broker.store.repair.btree import BELOW_MIN_ROW_ID, MAX_ROW_ID, TableTree
from broker.store.repair.cells import (
    INDEX_INTERIOR,
    INDEX_LEAF,
    TABLE_INTERIOR,
    TABLE_LEAF,
    LeafRow,
    header_offset,
    read_leaf,
)
from broker.store.repair.new_file import create_database
from broker.store.repair.pages import BadPage, PageFile
from broker.store.repair.rules import MISSING_RECORDS, RULES
from broker.store.repair.snapshot import require_file
from broker.store.rewind import Cause
from broker.store.schema import (
    APPLICATION_ID,
    COLUMNS,
    FORMAT,
    column_names,
    create_statements,
    tables_of,
)
from broker.store.vacuum import enable_shrinking
from broker.store.validation import find_row_problem, has_column_types, is_valid_time

SCHEMA_COLUMNS = 5  # of SQLite's schema table: type, name, table name, root page and SQL


@dataclass
class SalvageResult:
    """The number of rows copied from each table, and lines of text for the operator."""

    copied: dict[str, int] = field(default_factory=dict)
    lost: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


def salvage(path: str, new_path: str) -> SalvageResult:
    """Copy everything readable from *path*, which is not changed, to a new store.

    Raise StoreError if *path* is in use or not a store, or if *new_path* exists or cannot be written.
    """
    path = require_file(path)
    lock = take_lock(path)
    try:
        with create_database(os.path.realpath(new_path), path) as db:
            with translate_errors(path):
                pages = PageFile(path)
            with contextlib.closing(pages):
                return Salvager(path, pages, db).run()
    finally:
        os.close(lock)


def identify_table(leaf_row: LeafRow) -> Table | None:
    """Return the table whose columns match the row in number and type."""
    for table, (blobs, plain) in COLUMNS.items():
        has_same_width = len(leaf_row.cells) == 1 + len(blobs) + len(plain)
        if has_same_width and has_column_types(table, _to_row(table, leaf_row)):
            return table
    return None


def _to_row(table: Table, leaf_row: LeafRow) -> Row:
    blobs, plain = COLUMNS[table]
    cells: list[Any] = [
        float(cell) if column.endswith(" REAL") and isinstance(cell, int) else cell  # SQLite stores 1.0 as 1
        for column, cell in zip((*blobs, *plain), leaf_row.cells[1:], strict=True)
    ]
    return Row(tuple(cells[len(blobs) :]), tuple(cells[: len(blobs)]))


class Salvager:
    """Walks each table's tree as far as possible, then searches the unreachable pages.

    A row on an unreachable page is copied only if its ID falls in a gap of its table. Any other such row
    was deleted or replaced.
    """

    def __init__(self, path: str, pages: PageFile, target: sqlite3.Connection) -> None:
        self._path = path
        self._pages = pages
        self._target = target
        self._used_pages: set[int] = set()
        self._trees: dict[Table, TableTree] = {}
        self._invalid_rows: Counter[Table] = Counter()
        self._unreachable_rows: Counter[Table] = Counter()
        self._result = SalvageResult()

    def run(self) -> SalvageResult:
        db = self._target
        enable_shrinking(db)
        db.execute("PRAGMA journal_mode = OFF")  # an unfinished file is deleted anyway
        db.execute("PRAGMA synchronous = OFF")
        db.execute("BEGIN")
        for statement in create_statements():
            db.execute(statement)
        roots = self._find_roots()
        self._copy_meta(roots["meta"])
        for table in Table:
            if table.sql_name in roots:
                self._copy_table(table, roots[table.sql_name])
        has_gaps = any(tree.gaps for tree in self._trees.values())
        self._report_gaps(self._search_unreachable_pages() if has_gaps else 0)
        self._limit_cursors()
        self._apply_rules()
        self._report_missing_records()
        db.execute("COMMIT")
        for table in Table:
            (count,) = db.execute(f"SELECT count(*) FROM {table.sql_name}").fetchone()
            self._result.copied[table.sql_name] = count
        return self._result

    def _has_application_id(self) -> bool:
        return int.from_bytes(self._pages.header[68:72], "big") == APPLICATION_ID

    def _read_format(self) -> int:
        """Return the file's store format, or the current one if the header is damaged."""
        header = self._pages.header
        version = int.from_bytes(header[60:64], "big")
        if self._has_application_id() and version > FORMAT:
            raise newer_format_error(self._path, version)
        return version if 1 <= version <= FORMAT else FORMAT

    def _find_roots(self) -> dict[str, int]:
        """Return each table's root page. If the schema is lost, assume the layout of a new store."""
        expected = {"meta", *(table.sql_name for table in tables_of(self._read_format()))}
        schema = TableTree(self._pages, self._used_pages, 1, SCHEMA_COLUMNS)
        listed = {row.cells[1]: row.cells[3] for row in schema.rows() if row.cells[0] == "table"}
        names = ["meta", *(table.sql_name for table in Table)]
        # Other programs have a table `session` or `message` too.
        lacks_tables = not schema.gaps and any(table.sql_name not in listed for table in tables_of(1))
        if listed and (listed.keys().isdisjoint(names) or (lacks_tables and not self._has_application_id())):
            raise StoreError(f"{self._path}: this SQLite file is not a pybroker store")
        if schema.gaps or not self._pages.header:
            self._result.notes.append("page 1 is damaged: assuming the default table locations")
        return {
            name: listed[name] if isinstance(listed.get(name), int) else default
            for default, name in enumerate(names, 3 if self._pages.has_pointer_maps else 2)
            if name in expected or name in listed
        }

    def _copy_meta(self, root: int) -> None:
        problems: list[str] = []
        meta: dict[Any, Any] = {}
        try:
            rows = list(read_leaf(self._pages, root, self._used_pages, problems))
            meta = dict(row.cells for row in rows if len(row.cells) == 2)
            self._used_pages.update({root}, *(row.overflow_pages for row in rows))
        except BadPage as error:
            problems.append(str(error))
        for key in ("created", "time", "wall"):
            if is_valid_time(meta.get(key)):
                self._target.execute("REPLACE INTO meta VALUES (?, ?)", (key, float(meta[key])))
            elif problems and key == "time":
                self._result.lost.append(f"meta: the store clock ({problems[0]})")
        mark_copy(self._target, Cause.SALVAGE)  # the last commits can vanish without a trace, as with the WAL

    def _copy_table(self, table: Table, root: int) -> None:
        tree = TableTree(self._pages, self._used_pages, root, 1 + len(column_names(table)))
        self._trees[table] = tree
        for row in tree.rows():
            self._copy_row(table, row)

    def _copy_row(self, table: Table, leaf_row: LeafRow) -> bool:
        """Copy a row unless its ID was copied before. Return False if it is invalid."""
        row = _to_row(table, leaf_row)
        if find_row_problem(table, leaf_row.id, row):
            self._invalid_rows[table] += 1
            return False
        cells = (leaf_row.id, *row.blobs, *row.values)
        placeholders = ", ".join("?" * len(cells))
        self._target.execute(f"INSERT OR IGNORE INTO {table.sql_name} VALUES ({placeholders})", cells)
        return True

    def _search_unreachable_pages(self) -> int:
        """Recover rows from pages that no tree reached. Return the number of pages left unexplained."""
        free = self._pages.free_pages()
        unexplained = set()
        for number in range(1, self._pages.count + 1):
            if number in self._used_pages or number in free or self._pages.is_pointer_map(number):
                continue
            try:
                kind = self._pages.page(number)[header_offset(number)]
            except BadPage:
                continue
            # An overflow page starts with the high byte of a page number, which is 0 below 64 GiB.
            if kind in (TABLE_INTERIOR, INDEX_INTERIOR, INDEX_LEAF):
                continue
            if kind != TABLE_LEAF or not self._recover_leaf(number):
                unexplained.add(number)
        unexplained -= self._used_pages | {gap.page for tree in self._trees.values() for gap in tree.gaps}
        unexplained.discard(self._pages.lock_page)
        return len(unexplained)

    def _recover_leaf(self, number: int) -> bool:
        """Copy the rows of an unreachable leaf that fill a gap. Return True if there were any."""
        problems: list[str] = []
        recovered = False
        for row in read_leaf(self._pages, number, self._used_pages, problems):
            table = identify_table(row)
            if table is None or table not in self._trees:
                problems.append(f"row {row.id} matches no table")
                continue
            fills_gap = any(gap.low < row.id <= gap.high for gap in self._trees[table].gaps)
            if fills_gap and self._copy_row(table, row):
                self._unreachable_rows[table] += 1
                self._used_pages |= row.overflow_pages
                recovered = True
        if recovered:
            self._used_pages.add(number)
            self._result.lost += [f"page {number}: {problem}" for problem in problems]
        return recovered

    def _report_gaps(self, unexplained_pages: int) -> None:
        notes = self._result.notes
        lost = self._result.lost
        for table, tree in self._trees.items():
            name = table.sql_name
            recovered = self._unreachable_rows[table]
            for gap in tree.gaps:
                text = f"{name}: page {gap.page} cannot be read ({gap.reason})"
                was_interior = gap.depth < tree.depth or (gap.depth == 0 and recovered)
                if was_interior and not unexplained_pages:
                    notes.append(f"{text}; it held no rows, and all its child pages were found")
                    continue
                first = "the first" if gap.low == BELOW_MIN_ROW_ID else gap.low + 1
                last = "the last" if gap.high == MAX_ROW_ID else gap.high
                lost.append(f"{text}: rows from {first} to {last} may be missing")
            if recovered:
                notes.append(f"{name}: {recovered} rows were recovered from unreachable pages")
            if self._invalid_rows[table]:
                lost.append(f"{name}: {self._invalid_rows[table]} invalid rows")
        if self._pages.missing:
            lost.append(f"the file is truncated by {self._pages.missing} pages")
        if frames := self._pages.uncommitted_frames:
            notes.append(f"ignored {frames} uncommitted pages at the end of the WAL")

    def _limit_cursors(self) -> None:
        """Keep the cursors whose pages are newer than those of their logs, up to each log's end."""
        query = """
            SELECT cursor.id, acked, outstanding, max(newest) FROM cursor
            JOIN log ON name = log_name AND log.epoch = cursor.epoch GROUP BY cursor.id
        """
        for row_id, acked, outstanding, newest in self._target.execute(query).fetchall():
            with contextlib.suppress(ValueError, TypeError):  # damaged lanes
                limited, entries = _limit_cursor(json.loads(outstanding), acked, newest)
                values = (limited, json.dumps(entries, separators=(",", ":")), row_id)
                self._target.execute("UPDATE cursor SET acked = ?, outstanding = ? WHERE id = ?", values)
                if limited < acked:
                    self._result.lost.append(
                        f"cursor {row_id}: moved back, because it is past the end of its log"
                    )

    def _apply_rules(self) -> None:
        """Remove duplicates and the rows that depend on lost ones."""
        for rule in RULES:
            name = rule.table.sql_name
            statement = f"UPDATE {name} SET {rule.update}" if rule.update else f"DELETE FROM {name}"
            if count := self._target.execute(f"{statement} WHERE {rule.where}").rowcount:
                action = "changed" if rule.update else "dropped"
                self._result.lost.append(f"{name}: {count} rows {action} because each {rule.problem}")

    def _report_missing_records(self) -> None:
        for name, missing in self._target.execute(MISSING_RECORDS):
            self._result.lost.append(f"log {name!r}: {missing:.0f} records")


def _limit_cursor(entries: list[Any], acked: int, newest: int) -> tuple[int, list[Any]]:
    """Return a cursor's `acked` and `outstanding` without the offsets above *newest*."""
    lanes = entries.pop() if entries and isinstance(entries[-1], dict) else {}
    outstanding = {offset: count for offset, count in entries if offset <= newest}
    above = [offset for offset in lanes.get("above", ()) if offset <= newest]
    acked = min(acked, newest)
    while outstanding.pop(acked, None):
        above.append(acked)
        acked -= 1
    if "next" in lanes:
        lanes["next"] = min(lanes["next"], newest + 1)
        lanes["above"] = sorted(above)
        lanes["parked"] = [
            (key, first, min(last, newest), min(records, newest + 1 - first))
            for key, first, last, records in lanes.get("parked", ())
            if first <= newest
        ]
    if "crashes" in lanes:
        lanes["crashes"] = [(offset, count) for offset, count in lanes["crashes"] if offset <= newest]
    return acked, [*outstanding.items(), lanes] if lanes else list(outstanding.items())
