"""`pybroker store verify`: summarize a store and find damage."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime

from broker.store.base import Table
from broker.store.database import check_format, format_of, read_meta, read_rows, run_check, tables_in
from broker.store.repair.rules import EMPTY_BACKLOG, MISSING_RECORDS, RULES, WRONG_BACKLOG_TOTALS
from broker.store.repair.snapshot import open_read_only
from broker.store.validation import find_row_problem, is_valid_time

MAX_REPORTED_PROBLEMS = 20  # for each kind of check


@dataclass
class VerifyResult:
    """Lines of text for the operator. The store is intact if there are no problems."""

    facts: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)


def verify(path: str) -> VerifyResult:
    """Check the file's structure, each row and the references. Raise StoreError if it is not a store."""
    result = VerifyResult()
    with open_read_only(path) as db:
        check_format(db, path)
        for describe in (_describe_file, _count_rows, _describe_holes):
            try:
                result.facts += describe(db)
            except sqlite3.Error as error:
                result.problems.append(str(error))
        for check in (_check_structure, _check_rows, _check_references):
            try:
                for count, problem in enumerate(check(db)):
                    if count == MAX_REPORTED_PROBLEMS:
                        result.problems.append("further problems of this kind are not shown")
                        break
                    result.problems.append(problem)
            except sqlite3.Error as error:
                result.problems.append(f"the check could not finish: {error}")
    return result


def _describe_file(db: sqlite3.Connection) -> Iterator[str]:
    meta = read_meta(db)
    yield f"format {format_of(db)}"
    for key, label in (("created", "created"), ("wall", "last written")):
        if is_valid_time(meta.get(key)):
            yield f"{label} {datetime.fromtimestamp(meta[key], UTC):%Y-%m-%d %H:%M:%S} UTC"
    yield "closed properly" if meta.get("clean") == 1 else "in use, or not closed properly"


def _count_rows(db: sqlite3.Connection) -> Iterator[str]:
    for table in tables_in(db):
        (count,) = db.execute(f"SELECT count(*) FROM {table.sql_name}").fetchone()
        yield f"{table.sql_name}: {count} rows"


def _describe_holes(db: sqlite3.Connection) -> Iterator[str]:
    """Holes are not reported as damage: a salvage leaves them, and readers skip them."""
    if Table.LOG in tables_in(db):
        for name, missing in db.execute(MISSING_RECORDS):
            yield f"log {name!r}: {missing:.0f} records are missing and will be skipped"


def _check_structure(db: sqlite3.Connection) -> Iterator[str]:
    yield from run_check(db, f"integrity_check({MAX_REPORTED_PROBLEMS})")


def _check_rows(db: sqlite3.Connection) -> Iterator[str]:
    meta = read_meta(db)
    for key in ("time", "wall"):
        if key in meta and not is_valid_time(meta[key]):
            yield f"meta {key} is not a valid time"
    for table in tables_in(db):
        for row_id, row in read_rows(db, table):
            if problem := find_row_problem(table, row_id, row):
                yield f"{table.sql_name} {row_id}: {problem}"


def _check_references(db: sqlite3.Connection) -> Iterator[str]:
    tables = tables_in(db)
    prefix = "" if Table.BACKLOG in tables else EMPTY_BACKLOG
    for rule in RULES:
        if rule.table in tables:
            name = rule.table.sql_name
            for (row_id,) in db.execute(f"{prefix} SELECT id FROM {name} WHERE {rule.where} ORDER BY id"):
                yield f"{name} {row_id} {rule.problem}"
    if Table.BACKLOG in tables:
        for (session_id,) in db.execute(WRONG_BACKLOG_TOTALS):
            yield f"backlog_total {session_id} does not match the rows of that session"
