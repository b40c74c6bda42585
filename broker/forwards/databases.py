"""Read, create and fill one table with SQLAlchemy Core, and say whose fault an error is."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import date, datetime
from decimal import Decimal
from typing import Any, ClassVar, NamedTuple

from broker.config.forward import OWN_CODE, Forward
from broker.errors import (
    ConfigError,
    DestinationRefused,
    DestinationRejected,
    DestinationSuspected,
    Unavailable,
)
from broker.forwards.values import NUMBERS, Kind
from broker.outgoing.secrets import hide
from broker.runtime.extras import needs_extra
from broker.runtime.refusals import RejectableOutage

try:
    import sqlalchemy as sa
    from sqlalchemy.dialects import postgresql
except ImportError as error:
    raise ConfigError(needs_extra("a database", "sql")) from error

KINDS: dict[type, Kind] = {
    str: Kind.TEXT,
    int: Kind.INTEGER,
    float: Kind.NUMBER,
    Decimal: Kind.NUMBER,
    bool: Kind.BOOLEAN,
    datetime: Kind.TIME,
    date: Kind.DATE,
    bytes: Kind.BYTES,
}
MAX_POSTGRESQL_NAME_BYTES = 63
# The table's comment, or in SQLite the name of the primary key. Stored tables depend on this text.
MARK = "pybroker forwards may add columns"
ONLY_INSERTS = f"; a forward only inserts, so to keep each device's latest value, {OWN_CODE}"
COMPUTED_DEFAULT = re.compile(r"[^']*(\w\(|current_)", re.IGNORECASE)


class TimedOut(Unavailable, TimeoutError):
    """An outage after which the handler tries smaller batches."""


class Busy(Unavailable):
    """Another transaction holds a lock that the forward needs."""


class Disconnected(Unavailable):
    """The connection has ended, so the server has refused nothing."""


class StatementFailed(Unavailable):
    """The server works, but has answered with an error that names no bad value. A row may be the cause."""


class ExpressionFailed(StatementFailed):
    """The error is one that a function or a subquery raises for some values."""


class Column(NamedTuple):
    kind: Kind
    is_required: bool = False  # an insert must give it a value
    is_generated: bool = False  # an insert must not
    is_nullable: bool = True
    is_untyped: bool = False  # only in SQLite
    has_computed_default: bool = False  # which, unlike a constant, can come to fail for every row


class Shape(NamedTuple):
    """A table as the database describes it."""

    name: str
    columns: dict[str, Column]
    unique_keys: list[list[str]]  # first the primary key, which may be empty
    is_marked: bool  # a forward has created it
    may_alter: bool  # it is marked, and belongs to this user


class Untyped(sa.types.UserDefinedType[Any]):
    """A SQLite column that keeps each value as it is."""

    cache_ok = True

    def get_col_spec(self, **options: Any) -> str:
        return ""


def make_refusal(text: str, *, is_bad_value: bool, is_duplicate: bool) -> DestinationRefused:
    """A bad value fails every retry. Other refusals can depend on other rows, which may yet change."""
    kind = DestinationRejected if is_bad_value else DestinationRefused
    return kind(f"the database refused the row: {text}{ONLY_INSERTS if is_duplicate else ''}")


def is_computed(default: str | None) -> bool:
    """Return True if a column's default calls a function, as `nextval('ids')` does."""
    return default is not None and COMPUTED_DEFAULT.match(default) is not None


def quote_name(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def exceeds_precision(number: Any, precision: int, scale: int) -> bool:
    limit = Decimal(f"{'9' * precision}5e{-scale - 1}")  # numeric(4,1) rounds 999.95 up
    return Decimal(str(number)).copy_abs() >= limit


def quote_or_null(shape: Shape, name: str | None) -> str:
    return quote_name(name) if name and name in shape.columns else "CAST(NULL AS text)"


def match_name(wanted: str, names: Sequence[str]) -> str | None:
    """Return the name that is spelled like *wanted*, or else the only one that differs just in case."""
    similar = [name for name in names if name.lower() == wanted.lower()]
    return wanted if wanted in similar else similar[0] if len(similar) == 1 else None


class Database(ABC):
    """The methods block. Use them inside `transaction`."""

    TYPES: ClassVar[dict[Kind, sa.types.TypeEngine[Any]]] = {
        Kind.TEXT: sa.Text(),
        Kind.INTEGER: sa.BigInteger(),
        Kind.DATE: sa.Date(),
        Kind.NUMBER: sa.Numeric(),  # exact for whole numbers of any size, and for fractions
        Kind.BOOLEAN: sa.Boolean(),
        Kind.TIME: sa.DateTime(timezone=True),
        Kind.JSON: sa.JSON().with_variant(postgresql.JSONB(), "postgresql"),
        Kind.BYTES: sa.LargeBinary(),
        Kind.OTHER: Untyped(),
    }
    KEY_TYPES: ClassVar[dict[Kind, str]] = {}  # where the usual type cannot be in a primary key
    CREATE: ClassVar[str]
    HAS_UNTYPED_COLUMNS: ClassVar[bool]  # for the kind OTHER

    def __init__(self, forward: Forward, engine: sa.Engine, secrets: Sequence[str]) -> None:
        schema, _, self._table_name = (each.strip('"') for each in forward.table.rpartition("."))
        self._schema = schema or None
        self._engine = engine
        self._secrets = secrets
        self._default_columns: set[str] = set()  # those that the latest insert left to a computed default

    @contextmanager
    def transaction(self) -> Iterator[sa.Connection]:
        """Raise DestinationRefused if the database refuses a row, and Unavailable for its other errors."""
        try:
            with self._engine.begin() as connection:
                yield connection
        except (sa.exc.SQLAlchemyError, OSError, UnicodeError) as error:
            cause = getattr(error, "orig", None) or error  # the wrapper would add the whole statement
            text = hide(str(cause).partition("\n")[0], *self._secrets)
            raise self._translate(cause, text) from None

    @abstractmethod
    def read_shape(self, connection: sa.Connection) -> Shape | None:
        """Return None if there is no such table."""

    def _reflect_shape(
        self, connection: sa.Connection, has_mark: Callable[[sa.Inspector, str], bool]
    ) -> Shape | None:
        inspector = sa.inspect(connection)
        schema = self._schema
        name = match_name(
            self._table_name, inspector.get_table_names(schema) + inspector.get_view_names(schema)
        )
        if name is None:
            return None
        primary_key = inspector.get_pk_constraint(name, schema)["constrained_columns"]
        columns = {}
        for each in inspector.get_columns(name, schema):
            kind = _find_kind(each["type"])
            is_generated = "computed" in each or bool(each.get("identity", {}).get("always"))
            has_default = each["default"] is not None or "identity" in each or is_generated
            columns[each["name"]] = Column(
                kind,
                not (each["nullable"] or has_default),
                is_generated,
                each["nullable"],
                has_computed_default=is_computed(each["default"]),
            )
        unique_keys = [
            [column or "" for column in index["column_names"]]
            for index in inspector.get_indexes(name, schema, include_auto_indexes=True)
            if index["unique"] and not any(key.endswith("_where") for key in index.get("dialect_options", ()))
        ]
        is_marked = has_mark(inspector, name)
        return Shape(name, columns, [primary_key, *unique_keys], is_marked, may_alter=is_marked)

    def create(self, connection: sa.Connection, kinds: Mapping[str, Kind], key: Sequence[str]) -> str:
        """Create and mark the table. Return the names and types of the columns, for the log."""
        key_types = {name: self.KEY_TYPES[kinds[name]] for name in key if kinds[name] in self.KEY_TYPES}
        columns = ", ".join(
            f"{self._quote(name)} {key_types[name]}" if name in key_types else self._define(name, kind)
            for name, kind in kinds.items()
        )
        names = {"table": self._qualify(self._table_name), "key": self._list_names(key), "mark": MARK}
        self.execute(connection, self.CREATE.format(columns=columns, **names))
        types = {name: self._spell(kind) or "(any type)" for name, kind in kinds.items()} | key_types
        return ", ".join(f"{name} {spelled}" for name, spelled in types.items())

    def add_column(self, connection: sa.Connection, shape: Shape, name: str, kind: Kind) -> None:
        self._alter(connection, shape, self.format_addition(shape, name, kind))

    def _alter(self, connection: sa.Connection, shape: Shape, statement: str) -> None:
        self.execute(connection, statement)

    def read_stored_kind(self, connection: sa.Connection, shape: Shape, name: str) -> Kind | None:
        """Return the kind of the values in a column, or None if it has neither a type nor a value."""
        return shape.columns[name].kind

    @abstractmethod
    def is_too_large(self, name: str, value: Any) -> bool:
        """Return True if a number or a text exceeds its column. This needs no transaction."""

    def execute(self, connection: sa.Connection, statement: str) -> sa.CursorResult[Any]:
        return connection.exec_driver_sql(statement, execution_options={"no_parameters": True})

    def format_addition(self, shape: Shape, name: str, kind: Kind) -> str:
        return f"ALTER TABLE {self._qualify(shape.name)} ADD COLUMN {self._define(name, kind)}"

    def advise_conversion(self, shape: Shape, name: str, kind: Kind) -> str:
        return f"replace it with a {self._spell(kind)} column"

    def _spell(self, kind: Kind) -> str:
        return self.TYPES[kind].compile(self._engine.dialect)

    def _define(self, name: str, kind: Kind) -> str:
        return f"{self._quote(name)} {self._spell(kind)}".rstrip()

    def find_missing_privileges(self, shape: Shape, columns: Sequence[str], key: Sequence[str]) -> list[str]:
        """Return what the user lacks to insert these columns. This has a transaction of its own."""
        return []

    def describe_misread_times(self, shape: Shape, columns: Sequence[str]) -> list[str]:
        """Return a note for each column whose times the server may shift. This has its own transaction."""
        return []

    def save(self, shape: Shape, key: Sequence[str], rows: list[dict[str, Any]]) -> None:
        """Call `insert` in a transaction of its own. Only the insert and its commit can blame a row."""
        self._default_columns = {
            name
            for name, column in shape.columns.items()
            if column.has_computed_default and name not in rows[0]
        }
        has_begun = False
        try:
            with self.transaction() as connection:
                has_begun = True
                self.insert(connection, shape, key, rows)
        except StatementFailed as error:
            if not has_begun:
                raise
            kind = DestinationSuspected if isinstance(error, ExpressionFailed) else RejectableOutage
            raise kind(str(error)) from None

    def _blame_column(self, name: str, text: str) -> DestinationRefused:
        """Return the error for a value that does not fit this column, which may be in a trigger's table."""
        if name in self._default_columns:
            return DestinationSuspected(f"{self}: {text}")
        return make_refusal(text, is_bad_value=True, is_duplicate=False)

    @abstractmethod
    def insert(
        self, connection: sa.Connection, shape: Shape, key: Sequence[str], rows: list[dict[str, Any]]
    ) -> None:
        """Insert the rows, except those whose *key* is there already.

        All rows have the same columns. A key begins with the column of the message ID.
        """

    def is_missing(self) -> bool:
        """Return True if connecting would create the database. Raise Unavailable if it could not."""
        return False

    def close(self) -> None:
        self._engine.dispose()

    def _quote(self, name: str) -> str:
        return quote_name(name)

    def _list_names(self, names: Sequence[str]) -> str:
        return ", ".join(map(self._quote, names))

    def _qualify(self, table_name: str) -> str:
        return ".".join(self._quote(each) for each in (self._schema, table_name) if each)

    def _format_insert(self, shape: Shape, names: Sequence[str], rows: str, key: Sequence[str]) -> str:
        conflict = f" ON CONFLICT ({self._list_names(key)}) DO NOTHING" if key else ""
        return f"INSERT INTO {self._qualify(shape.name)} ({self._list_names(names)}) {rows}{conflict}"

    @abstractmethod
    def _translate(self, error: BaseException, text: str) -> Exception: ...


class ConvertingDatabase(Database):
    """A database that can change the type of a column within a transaction."""

    def _has_row(self, connection: sa.Connection, shape: Shape, condition: str) -> bool:
        query = f"SELECT 1 FROM {self._qualify(shape.name)} WHERE {condition} LIMIT 1"
        return bool(self.execute(connection, query).scalar())

    def needs_conversion(
        self, connection: sa.Connection, shape: Shape, name: str, kind: Kind, text_name: str | None
    ) -> bool:
        """Return True if the column does not have this kind, and `convert` can change that."""
        actual = shape.columns[name].kind
        return (actual is Kind.TEXT and kind in NUMBERS) or (actual in NUMBERS and kind is Kind.TEXT)

    @abstractmethod
    def convert(
        self, connection: sa.Connection, shape: Shape, name: str, kind: Kind, text_name: str | None
    ) -> None:
        """Turn text into numbers and copy it to the column *text_name*, or bring it back from there."""

    def _prepare_text_column(
        self, connection: sa.Connection, shape: Shape, name: str, text_name: str | None
    ) -> str:
        """Return the quoted *text_name*. Raise DestinationRefused if a copy to it would lose a value."""
        if text_name is None:
            raise DestinationRefused(f"the name {name}_text, for its text, is taken or too long")
        column = quote_name(name)
        text = quote_name(text_name)
        if text_name not in shape.columns:
            self.add_column(connection, shape, text_name, Kind.TEXT)
        elif self._has_row(connection, shape, f"{column} >= '' AND {column} <> {text}"):  # numbers sort first
            raise DestinationRefused(f"{text_name} holds other values")
        return text


def _find_kind(column_type: sa.types.TypeEngine[Any]) -> Kind:
    if isinstance(column_type, postgresql.DOMAIN):
        return _find_kind(column_type.data_type)
    if isinstance(column_type, sa.JSON):
        return Kind.JSON
    if isinstance(column_type, sa.Uuid):
        return Kind.TEXT
    if isinstance(column_type, postgresql.NUMERIC) and column_type.precision and column_type.scale == 0:
        return Kind.INTEGER  # PostgreSQL would round a fraction
    try:
        return KINDS.get(column_type.python_type, Kind.OTHER)
    except NotImplementedError:
        return Kind.OTHER
