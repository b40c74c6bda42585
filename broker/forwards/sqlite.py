"""SQLite's dialect."""

from __future__ import annotations

import os
import re
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from decimal import Decimal
from functools import partial
from typing import Any

from broker.config.forward import Forward
from broker.config.urls import sqlite_path
from broker.errors import ConfigError, DestinationRefused, Reject, Unavailable
from broker.forwards.databases import (
    MARK,
    Busy,
    Column,
    ConvertingDatabase,
    Shape,
    StatementFailed,
    make_refusal,
    quote_name,
    quote_or_null,
)
from broker.forwards.documents import format_document
from broker.forwards.sqlite_file import ReadOnly, shared_file
from broker.forwards.values import ISO_TIME, NUMBERS, Kind, read_number, to_text
from broker.runtime.extras import needs_extra

try:
    import sqlalchemy as sa
except ImportError as error:
    raise ConfigError(needs_extra("a database", "sql")) from error

MAX_SQLITE_INTEGER = 2**63 - 1
CONSTRAINT_DATATYPE = 3091  # in a STRICT table; the module sqlite3 has no name for it
VALUE_ERRORS = (
    sqlite3.SQLITE_CONSTRAINT_CHECK,
    sqlite3.SQLITE_CONSTRAINT_NOTNULL,
    sqlite3.SQLITE_MISMATCH,
    sqlite3.SQLITE_TOOBIG,
    CONSTRAINT_DATATYPE,
)
# No row is the cause of these. The name of an extended code begins with that of its primary code.
OUTAGE_NAMES = ("SQLITE_CANTOPEN", "SQLITE_FULL", "SQLITE_IOERR", "SQLITE_PROTOCOL")
COLUMN_ERROR = re.compile(r"(?:NOT NULL constraint failed:|cannot store \w+ value in \w+ column) .*?\.(.*)")
THIS_TABLE = "WHERE type = 'table' AND name = ?"
SQLITE_NUMBER = re.compile("NUM|DEC|REAL|FLOA|DOUB")  # SQLAlchemy also takes STRING or ANY for a number


class Sqlite(ConvertingDatabase):
    CREATE = 'CREATE TABLE IF NOT EXISTS {table} ({columns}, CONSTRAINT "{mark}" PRIMARY KEY ({key}))'
    HAS_UNTYPED_COLUMNS = True

    def __init__(self, forward: Forward, url: str) -> None:
        self._path = os.path.abspath(sqlite_path(url))
        self._file = shared_file(self._path)
        connect = partial(self._file.connect, forward.timeout)
        super().__init__(forward, sa.create_engine("sqlite://", creator=connect, poolclass=sa.NullPool), ())

    def __str__(self) -> str:
        return self._path

    def is_missing(self) -> bool:
        return self._file.is_missing()

    def close(self) -> None:
        self._file.close()

    @contextmanager
    def transaction(self) -> Iterator[sa.Connection]:
        with self._file.use(), super().transaction() as connection:
            yield connection

    def read_shape(self, connection: sa.Connection) -> Shape | None:
        shape = self._reflect_shape(connection, self._is_marked)
        if shape is not None:
            query = sa.text("SELECT name, upper(type) FROM pragma_table_info(:name)")
            for name, declared in connection.execute(query, {"name": shape.name}):
                if declared == "INTEGER" and shape.unique_keys[0] == [name]:  # it numbers the rows
                    shape.columns[name] = Column(Kind.INTEGER)
                elif not declared:
                    shape.columns[name] = shape.columns[name]._replace(is_untyped=True)
                elif shape.columns[name].kind is Kind.NUMBER and not SQLITE_NUMBER.search(declared):
                    shape.columns[name] = shape.columns[name]._replace(kind=Kind.OTHER)
        return shape

    def read_stored_kind(self, connection: sa.Connection, shape: Shape, name: str) -> Kind | None:
        column = quote_name(name)
        query = f"SELECT {column} FROM {self._qualify(shape.name)} WHERE {column} IS NOT NULL"
        value = self.execute(connection, f"{query} ORDER BY _rowid_ LIMIT 1").scalar()
        if isinstance(value, str):
            return Kind.TIME if ISO_TIME.match(value) and value.endswith("+00:00") else Kind.TEXT
        return None if value is None else Kind.NUMBER

    def needs_conversion(
        self, connection: sa.Connection, shape: Shape, name: str, kind: Kind, text_name: str | None
    ) -> bool:
        if shape.columns[name].is_untyped and kind in (Kind.TEXT, *NUMBERS):
            if kind is Kind.TEXT and self._redefine(connection, shape, name, kind):
                return True  # without the type, `WHERE code = 7` does not find '7'
            return self._has_row(connection, shape, self._match_unconverted(shape, name, kind, text_name))
        return super().needs_conversion(connection, shape, name, kind, text_name)

    def _match_unconverted(self, shape: Shape, name: str, kind: Kind, text_name: str | None) -> str:
        column = quote_name(name)
        if kind in NUMBERS:
            return f"typeof({column}) = 'text'"
        text = quote_or_null(shape, text_name)
        return f"typeof({column}) IN ('integer', 'real') OR ({column} IS NULL AND {text} IS NOT NULL)"

    def convert(
        self, connection: sa.Connection, shape: Shape, name: str, kind: Kind, text_name: str | None
    ) -> None:
        column = quote_name(name)
        connection.connection.create_function("read_number", 1, _read_sqlite_number)
        connection.connection.create_function("restore_text", 2, _restore_sqlite_text)
        self._file.note_insert()
        self.execute(connection, "BEGIN IMMEDIATE")  # the driver would begin only at the UPDATE
        if kind is Kind.TEXT:
            changes = f"{column} = restore_text({column}, {quote_or_null(shape, text_name)})"
        else:
            text = self._prepare_text_column(connection, shape, name, text_name)
            changes = f"{text} = {column}, {column} = read_number({column})"
        declared = kind if kind is Kind.TEXT else Kind.OTHER
        if definition := self._redefine(connection, shape, name, declared):
            self._replace_definition(connection, shape, definition)
            if (self.read_shape(connection) or shape).columns[name].kind is not declared:
                raise DestinationRefused(
                    f"SQLite {sqlite3.sqlite_version} is too old to change a column's type"
                )
        elif not shape.columns[name].is_untyped:
            raise DestinationRefused("no forward has defined this column")
        condition = self._match_unconverted(shape, name, kind, text_name)
        self.execute(connection, f"UPDATE {self._qualify(shape.name)} SET {changes} WHERE {condition}")

    def _redefine(self, connection: sa.Connection, shape: Shape, name: str, kind: Kind) -> str | None:
        """Return the table's definition with a new type, or None if no forward has defined the column."""
        query = f"SELECT sql FROM sqlite_master {THIS_TABLE}"
        old = connection.exec_driver_sql(query, (shape.name,)).scalar_one()
        definition = re.escape(self._define(name, shape.columns[name].kind))
        new, count = re.subn(f"(?<=[ (]){definition}(?=[,)])", lambda _: self._define(name, kind), old)
        return new if count == 1 else None

    def _replace_definition(self, connection: sa.Connection, shape: Shape, new: str) -> None:
        """Edit the table's definition, because SQLite has no ALTER COLUMN.

        SQLite's manual of ALTER TABLE gives these steps for a change that leaves the stored rows valid.
        Unlike a copy of the table, they keep its views, indexes and triggers.
        """
        with closing(sqlite3.connect(":memory:")) as trial:
            try:
                trial.execute(new)  # an invalid definition would make the file unreadable
            except sqlite3.Error as error:
                raise DestinationRefused(str(error)) from None
        version = self.execute(connection, "PRAGMA schema_version").scalar_one()
        self.execute(connection, "PRAGMA writable_schema = ON")
        try:
            connection.exec_driver_sql(f"UPDATE sqlite_master SET sql = ? {THIS_TABLE}", (new, shape.name))
            self.execute(connection, f"PRAGMA schema_version = {version + 1}")
        finally:
            self.execute(connection, "PRAGMA writable_schema = RESET")
        # The type decides which rows match the condition of a partial index.
        self.execute(connection, f"REINDEX main.{quote_name(shape.name)}")

    def is_too_large(self, name: str, value: Any) -> bool:
        return type(value) is int and abs(value) > MAX_SQLITE_INTEGER

    def insert(
        self, connection: sa.Connection, shape: Shape, key: Sequence[str], rows: list[dict[str, Any]]
    ) -> None:
        names = list(rows[0])
        columns = [_adapt_to_sqlite(name, shape.columns[name], [row[name] for row in rows]) for name in names]
        statement = self._format_insert(shape, names, f"VALUES ({', '.join('?' * len(names))})", key)
        self._file.note_insert()
        connection.exec_driver_sql(statement, list(zip(*columns, strict=True)))

    def _is_marked(self, inspector: sa.Inspector, table_name: str) -> bool:
        assert isinstance(inspector.bind, sa.Connection)
        query = sa.text("SELECT instr(sql, :mark) FROM sqlite_master WHERE name = :name")
        return bool(inspector.bind.scalar(query, {"mark": MARK, "name": table_name}))

    def _translate(self, error: BaseException, text: str) -> Exception:
        if isinstance(error, sqlite3.IntegrityError) and (found := COLUMN_ERROR.fullmatch(text)):
            return self._blame_column(found[1], text)
        is_from_expression = text in ("malformed JSON", "integer overflow")  # in a check or a trigger
        if is_from_expression or isinstance(error, sqlite3.IntegrityError | sqlite3.DataError):
            is_bad_value = is_from_expression or getattr(error, "sqlite_errorcode", 0) in VALUE_ERRORS
            return make_refusal(text, is_bad_value=is_bad_value, is_duplicate=text.startswith("UNIQUE"))
        name = getattr(error, "sqlite_errorname", "")
        if name.startswith("SQLITE_BUSY"):
            return Busy(f"{self}: {text}")
        if name.startswith("SQLITE_READONLY"):
            return ReadOnly(f"{self}: {text}")
        if isinstance(error, OSError) or name.startswith(OUTAGE_NAMES):
            return Unavailable(f"{self}: {text}")
        return StatementFailed(f"{self}: {text}")


def _read_sqlite_number(text: str) -> float | None:
    number = read_number(text)
    return float(number) if isinstance(number, Decimal) else number


def _restore_sqlite_text(number: float | None, text: object) -> object:
    if number is None or (isinstance(text, str) and _read_sqlite_number(text) == number):
        return text
    return str(number)  # SQLite's own cast would round to 15 digits


def _adapt_to_sqlite(name: str, column: Column, values: list[Any]) -> list[Any]:
    if column.kind is Kind.JSON:
        return [None if value is None else format_document(value) for value in values]
    if column.kind in (Kind.NUMBER, Kind.INTEGER, Kind.OTHER):
        for index, value in enumerate(values):
            if type(value) in (dict, list):
                values[index] = to_text(value)
            elif type(value) is Decimal:
                values[index] = float(value)  # SQLite has no exact fractions
            elif type(value) is int and abs(value) > MAX_SQLITE_INTEGER:
                raise Reject(f"the number for the column {name} is too large for SQLite")
    return values
