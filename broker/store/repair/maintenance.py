"""Verify, dump and compact a store file."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import sqlite3
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import NamedTuple

from broker.errors import StoreError
from broker.store.base import Table
from broker.store.rows import fault
from broker.store.schema import names, tables_of
from broker.store.sqlite import (
    check_format,
    connect,
    damaged,
    explained,
    meta,
    rows_of,
    take_lock,
    wrong,
)

MAX_REPORTED_PROBLEMS = 20  # lines about one kind of fault


class Rule(NamedTuple):
    """Rows that must not be: those of *table* for which *where* holds."""

    table: Table
    says: str
    where: str


def newest(table: str, columns: str, among: str = "1") -> str:
    """All but the last of those that are alike in *columns*."""
    return f"{among} AND id NOT IN (SELECT max(id) FROM {table} WHERE {among} GROUP BY {columns})"


NO_SESSION = "session NOT IN (SELECT id FROM session)"
NO_MESSAGE = "message NOT IN (SELECT id FROM message)"
HOLDERS = " UNION ".join(f"SELECT message FROM {table}" for table in ("delivery", "held", "retained"))
HOLDERS += " UNION SELECT will FROM session WHERE will IS NOT NULL"
RETAINED_TWICE = (
    "message IN (SELECT id FROM message) AND id NOT IN (SELECT max(retained.id) FROM retained "
    "JOIN message ON message.id = retained.message GROUP BY topic_name)"
)
NO_RUN = "NOT EXISTS (SELECT 1 FROM run WHERE run.id = part.run AND part.first + part.count <= run.count)"
IDENTIFIER_TWICE = (
    "packet_id > 0 AND (EXISTS (SELECT 1 FROM delivery AS other WHERE other.session = part.session AND "
    "other.packet_id BETWEEN part.packet_id AND part.packet_id + part.count - 1) OR EXISTS (SELECT 1 FROM "
    "part AS other WHERE other.session = part.session AND other.id > part.id AND other.packet_id > 0 AND "
    "other.packet_id < part.packet_id + part.count AND part.packet_id < other.packet_id + other.count))"
)

# In an order in which one pass removes everything: what goes early leaves others behind.
WILL_LOST = Rule(
    Table.SESSION,
    "has a will without a message",
    "will IS NOT NULL AND will NOT IN (SELECT id FROM message)",
)
RULES = (
    WILL_LOST,
    Rule(Table.SESSION, "is no session and has no will", "whole = 0 AND will IS NULL"),
    Rule(Table.SESSION, "has the client_id of a later one", newest("session", "client_id")),
    Rule(Table.SUBSCRIPTION, "belongs to no session", NO_SESSION),
    Rule(Table.SUBSCRIPTION, "is there twice", newest("subscription", "session, topic_filter")),
    Rule(Table.DELIVERY, "belongs to no session", NO_SESSION),
    Rule(Table.DELIVERY, "has no message", NO_MESSAGE),
    Rule(
        Table.DELIVERY,
        "has the packet identifier of a later one",
        newest("delivery", "session, packet_id", "packet_id > 0"),
    ),
    Rule(Table.HELD, "belongs to no session", NO_SESSION),
    Rule(Table.HELD, "has no message", NO_MESSAGE),
    Rule(Table.HELD, "has the packet identifier of a later one", newest("held", "session, packet_id")),
    Rule(Table.RETAINED, "has no message", NO_MESSAGE),
    Rule(Table.RETAINED, "has the topic of a later one", RETAINED_TWICE),
    Rule(Table.NOTE, "has the key of a later one", newest("note", "key")),
    Rule(Table.PART, "belongs to no session", NO_SESSION),
    Rule(Table.PART, "has no run with so many messages", NO_RUN),
    Rule(Table.PART, "has the packet identifier of another delivery", IDENTIFIER_TWICE),
    Rule(Table.RUN, "is held by nothing", "id NOT IN (SELECT run FROM part)"),
    Rule(Table.MESSAGE, "is held by nothing", f"id NOT IN ({HOLDERS})"),
)


# ---- verify and dump: beside a broker that has it open


@contextlib.contextmanager
def open_read_only(path: str) -> Iterator[sqlite3.Connection]:
    """A connection that changes nothing and sees one moment. Raises StoreError."""
    path = os.path.realpath(path)
    if not os.path.isfile(path):
        raise StoreError(f"{path}: there is no such file")
    # Without a WAL nobody has it open. SQLite would make one to read with it, and leave it there.
    closed = not os.path.exists(path + "-wal")
    before = os.stat(path)
    with explained(path), contextlib.closing(connect(path, "ro&immutable=1" if closed else "ro")) as db:
        db.execute("BEGIN")
        yield db
    after = os.stat(path)
    if closed and (before.st_mtime_ns, before.st_size) != (after.st_mtime_ns, after.st_size):
        raise StoreError(f"{path}: a broker has changed it meanwhile; try again")


@dataclass
class VerifyResult:
    """What a store is, and what is wrong with it; lines of text."""

    facts: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)


def verify(path: str) -> VerifyResult:
    """Is the file whole, and do its rows belong together? Raises StoreError if it is no store at all."""
    verdict = VerifyResult()
    with open_read_only(path) as db:
        check_format(db, path)
        for look in (about, counts):
            try:
                verdict.facts += look(db)
            except sqlite3.Error as error:
                verdict.problems.append(str(error))
        for check in (integrity, contents, references):
            try:
                for number, problem in enumerate(check(db)):
                    if number == MAX_REPORTED_PROBLEMS:
                        verdict.problems.append("and more of these")
                        break
                    verdict.problems.append(problem)
            except sqlite3.Error as error:
                verdict.problems.append(f"the rest cannot be read: {error}")
    return verdict


def about(db: sqlite3.Connection) -> Iterator[str]:
    noted = meta(db)
    yield f"format {db.execute('PRAGMA user_version').fetchone()[0]}"
    for key in ("created", "wall"):
        if is_time(noted.get(key)):
            moment = datetime.fromtimestamp(noted[key], UTC)
            yield f"{'made' if key == 'created' else 'last written'} {moment:%Y-%m-%d %H:%M:%S} UTC"
    yield "closed properly" if noted.get("clean") == 1 else "in use, or not closed properly"


def is_time(value: object) -> bool:
    """Seconds that a calendar has."""
    return isinstance(value, int | float) and 0 <= value < 1e11


def tables_in(db: sqlite3.Connection) -> list[Table]:
    """The tables of a file that may be of an older format."""
    return tables_of(db.execute("PRAGMA user_version").fetchone()[0])


def counts(db: sqlite3.Connection) -> Iterator[str]:
    for table in tables_in(db):
        name = table.name.lower()
        yield f"{name}: {db.execute(f'SELECT count(*) FROM {name}').fetchone()[0]} rows"


def integrity(db: sqlite3.Connection) -> Iterator[str]:
    """What SQLite finds."""
    yield from wrong(db, f"integrity_check({MAX_REPORTED_PROBLEMS})")


def contents(db: sqlite3.Connection) -> Iterator[str]:
    """Rows that say nothing to the broker."""
    noted = meta(db)
    for key in ("time", "wall"):
        if key in noted and not is_time(noted[key]):
            yield f"meta {key} is no time"
    for table in tables_in(db):
        for number, row in rows_of(db, table):
            if says := fault(table, number, row):
                yield f"{table.name.lower()} {number}: {says}"


def references(db: sqlite3.Connection) -> Iterator[str]:
    """Rows that do not belong to others as they should."""
    there = tables_in(db)
    for table, says, where in RULES:
        if table not in there:
            continue
        name = table.name.lower()
        for (number,) in db.execute(f"SELECT id FROM {name} WHERE {where} ORDER BY id"):
            yield f"{name} {number} {says}"


def dump(path: str) -> Iterator[str]:
    """Everything as JSON Lines: an object for each row, `table` and `id` first.

    A BLOB that is UTF-8 is a text, another one {"base64": text}.
    """
    with open_read_only(path) as db:
        check_format(db, path)
        for key, value in meta(db).items():
            yield json.dumps({"table": "meta", "key": key, "value": value})
        for table in tables_in(db):
            columns = names(table)
            for number, row in rows_of(db, table):
                cells = (*map(shown, row.blobs), *row.values)
                line = {"table": table.name.lower(), "id": number, **dict(zip(columns, cells, strict=True))}
                yield json.dumps(line)


def shown(blob: bytes) -> str | dict[str, str]:
    """*blob* as JSON can have it."""
    try:
        return blob.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(blob).decode()}


# ---- compact and salvage: nobody else may have it


def compact(path: str) -> tuple[int, int]:
    """Write the file anew without what is free in it: bytes before and after. Needs as much room again."""
    path = os.path.realpath(path)
    with open_read_only(path) as db:
        check_format(db, path)
    lock = take_lock(path)
    try:
        before = bytes_of(path)
        with explained(path), contextlib.closing(connect(path, "rw")) as db:
            if found := wrong(db, "quick_check(1)"):
                raise damaged(path, found[0])
            db.execute("VACUUM")
            db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        return before, bytes_of(path)
    finally:
        os.close(lock)


def bytes_of(path: str) -> int:
    return sum(os.path.getsize(name) for name in (path, path + "-wal") if os.path.exists(name))
