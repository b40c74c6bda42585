"""Read, create and fill one table with SQLAlchemy Core, and say whose fault an error is."""

from __future__ import annotations

import math
import os
import re
import sqlite3
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from datetime import date, datetime
from decimal import Decimal
from functools import partial
from typing import Any, ClassVar, NamedTuple
from urllib.parse import parse_qsl, unquote

from broker.config.forward import OWN_CODE, Forward, sqlite_path
from broker.errors import ConfigError, DestinationRefused, DestinationSuspected, Reject, Unavailable
from broker.forwards.destination import hide, split_url
from broker.forwards.documents import format_document
from broker.forwards.sqlite_file import shared_file
from broker.forwards.values import ISO_TIME, NUMBERS, STORED_NUMBER, Kind, read_number, to_text
from broker.forwards.watchdog import Watchdog
from broker.runtime.extras import needs_extra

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
MAX_SQLITE_INTEGER = 2**63 - 1
# Data exception, constraint, a view's check option, size limit, and RAISE or ASSERT in a trigger.
MESSAGE_STATES = ("22", "23", "44", "54", "P0")
SEQUENCE_EXHAUSTED = "2200H"
UNIQUE_VIOLATION = "23505"
QUERY_CANCELED = "57014"
BUSY_STATES = ("55P03", "40P01")  # a lock's timeout, and a deadlock
LOCK_TIMEOUT_MS = 200  # all other queries on a table wait behind an ALTER that waits for its lock
INTEGER_BITS = {"smallint": 16, "integer": 32, "bigint": 64}
CANCEL_SECONDS = 1.0  # for the server to report its own timeout, before the client gives up
# A comment in PostgreSQL, and the name of the primary key in SQLite. Stored tables depend on this text.
MARK = "pybroker forwards may add columns"
ONLY_INSERTS = f"; a forward only inserts, so to keep each device's latest value, {OWN_CODE}"
SQLITE_NUMBER = re.compile("NUM|DEC|REAL|FLOA|DOUB")  # SQLAlchemy also takes STRING or ANY for a number

# What the user lacks for an insert. Row-level security without a policy would refuse every row.
MISSING_PRIVILEGES = """
WITH t AS (SELECT CAST(concat_ws('.', quote_ident(:schema), quote_ident(:name)) AS regclass)::oid AS id),
needs AS (
    SELECT 'INSERT' AS action, 'a' AS command, unnest(CAST(:columns AS text[])) AS name
    UNION ALL SELECT 'SELECT', 'r', unnest(CAST(:key AS text[]))
)
SELECT action || ' on the column ' || name FROM t, needs WHERE NOT has_column_privilege(id, name, action)
UNION
SELECT 'USAGE on the sequence ' || s.oid::regclass::text FROM t
JOIN pg_attrdef d ON d.adrelid = id
JOIN pg_attribute a ON a.attrelid = id AND a.attnum = d.adnum AND a.attname <> ALL(CAST(:columns AS text[]))
JOIN pg_depend ON classid = 'pg_attrdef'::regclass AND objid = d.oid AND refclassid = 'pg_class'::regclass
JOIN pg_class s ON s.oid = refobjid
WHERE CASE WHEN s.relkind = 'S' THEN NOT has_sequence_privilege(s.oid, 'USAGE, UPDATE') END
UNION
SELECT 'a row-level security policy for ' || action FROM t, needs
WHERE row_security_active(id) AND NOT EXISTS (
    SELECT FROM pg_policy, unnest(polroles) AS grantee
    WHERE polrelid = id AND polpermissive AND polcmd::text IN ('*', command)
    AND CASE WHEN grantee = 0 THEN true ELSE pg_has_role(grantee, 'USAGE') END
)
ORDER BY 1
"""


class TimedOut(Unavailable, TimeoutError):
    """An outage after which the handler tries smaller batches."""


class Busy(Unavailable):
    """Another transaction holds a lock that the forward needs."""


class Column(NamedTuple):
    kind: Kind
    is_required: bool = False  # an insert must give it a value
    is_generated: bool = False  # an insert must not
    is_nullable: bool = True
    is_untyped: bool = False  # only in SQLite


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


def quote_name(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def _list_names(names: Sequence[str]) -> str:
    return ", ".join(map(quote_name, names))


def _quote_or_null(shape: Shape, name: str | None) -> str:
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
    CREATE: ClassVar[str]
    HAS_UNTYPED_COLUMNS: ClassVar[bool]  # for the kind OTHER

    def __init__(self, forward: Forward, engine: sa.Engine, secrets: Sequence[str]) -> None:
        schema, _, self._table_name = (each.strip('"') for each in forward.table.rpartition("."))
        self._schema = schema or None
        self._engine = engine
        self._secrets = secrets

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

    def read_shape(self, connection: sa.Connection) -> Shape | None:
        """Return None if there is no such table."""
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
                kind, not (each["nullable"] or has_default), is_generated, each["nullable"]
            )
        unique_keys = [
            [column or "" for column in index["column_names"]]
            for index in inspector.get_indexes(name, schema, include_auto_indexes=True)
            if index["unique"] and not any(key.endswith("_where") for key in index.get("dialect_options", ()))
        ]
        is_marked = self._is_marked(inspector, name)
        return Shape(name, columns, [primary_key, *unique_keys], is_marked, may_alter=is_marked)

    def create(self, connection: sa.Connection, kinds: Mapping[str, Kind], key: Sequence[str]) -> str:
        """Create and mark the table. Return the names and types of the columns, for the log."""
        columns = ", ".join(self._define(name, kind) for name, kind in kinds.items())
        names = {"table": self._qualify(self._table_name), "key": _list_names(key), "mark": MARK}
        self.execute(connection, self.CREATE.format(columns=columns, **names))
        return ", ".join(f"{name} {self._spell(kind) or '(any type)'}" for name, kind in kinds.items())

    def add_column(self, connection: sa.Connection, shape: Shape, name: str, kind: Kind) -> None:
        self._alter(connection, self.format_addition(shape, name, kind))

    def _alter(self, connection: sa.Connection, statement: str) -> None:
        self.execute(connection, statement)

    def _has_row(self, connection: sa.Connection, shape: Shape, condition: str) -> bool:
        query = f"SELECT 1 FROM {self._qualify(shape.name)} WHERE {condition} LIMIT 1"
        return bool(self.execute(connection, query).scalar())

    def read_stored_kind(self, connection: sa.Connection, shape: Shape, name: str) -> Kind | None:
        """Return the kind of the values in a column, or None if it has neither a type nor a value."""
        return shape.columns[name].kind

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

    @abstractmethod
    def is_too_large(self, name: str, value: Any) -> bool:
        """Return True if a whole number or a text exceeds its column. This needs no transaction."""

    def execute(self, connection: sa.Connection, statement: str) -> sa.CursorResult[Any]:
        return connection.exec_driver_sql(statement, execution_options={"no_parameters": True})

    def format_addition(self, shape: Shape, name: str, kind: Kind) -> str:
        return f"ALTER TABLE {self._qualify(shape.name)} ADD COLUMN {self._define(name, kind)}"

    def advise_conversion(self, shape: Shape, name: str, kind: Kind) -> str:
        return f"replace it with a {self._spell(kind)} column"

    def _spell(self, kind: Kind) -> str:
        return self.TYPES[kind].compile(self._engine.dialect)

    def _define(self, name: str, kind: Kind) -> str:
        return f"{quote_name(name)} {self._spell(kind)}".rstrip()

    def find_missing_privileges(self, shape: Shape, columns: Sequence[str], key: Sequence[str]) -> list[str]:
        """Return what the user lacks to insert these columns. This has a transaction of its own."""
        return []

    @abstractmethod
    def insert(
        self, connection: sa.Connection, shape: Shape, key: Sequence[str], rows: list[dict[str, Any]]
    ) -> None:
        """Insert the rows, except those whose *key* is there already. They all have the same columns."""

    def is_missing(self) -> bool:
        """Return True if connecting would create the database. Raise Unavailable if it could not."""
        return False

    def close(self) -> None:
        self._engine.dispose()

    def _qualify(self, table_name: str) -> str:
        return ".".join(quote_name(each) for each in (self._schema, table_name) if each)

    def _format_insert(self, shape: Shape, names: Sequence[str], rows: str, key: Sequence[str]) -> str:
        conflict = f" ON CONFLICT ({_list_names(key)}) DO NOTHING" if key else ""
        return f"INSERT INTO {self._qualify(shape.name)} ({_list_names(names)}) {rows}{conflict}"

    @abstractmethod
    def _is_marked(self, inspector: sa.Inspector, table_name: str) -> bool: ...

    @abstractmethod
    def _translate(self, error: BaseException, text: str) -> Exception: ...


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


class Sqlite(Database):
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
        shape = super().read_shape(connection)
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
            return self._has_row(connection, shape, self._match_unconverted(shape, name, kind, text_name))
        return super().needs_conversion(connection, shape, name, kind, text_name)

    def _match_unconverted(self, shape: Shape, name: str, kind: Kind, text_name: str | None) -> str:
        column = quote_name(name)
        if kind in NUMBERS:
            return f"typeof({column}) = 'text'"
        text = _quote_or_null(shape, text_name)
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
            changes = f"{column} = restore_text({column}, {_quote_or_null(shape, text_name)})"
        else:
            text = self._prepare_text_column(connection, shape, name, text_name)
            changes = f"{text} = {column}, {column} = read_number({column})"
        if not shape.columns[name].is_untyped:
            self._remove_type(connection, shape, name)
        condition = self._match_unconverted(shape, name, kind, text_name)
        self.execute(connection, f"UPDATE {self._qualify(shape.name)} SET {changes} WHERE {condition}")

    def _remove_type(self, connection: sa.Connection, shape: Shape, name: str) -> None:
        """Edit the table's definition, because SQLite has no ALTER COLUMN.

        SQLite's manual of ALTER TABLE gives these steps for a change that leaves the stored rows valid.
        Unlike a copy of the table, they keep its views, indexes and triggers.
        """
        place = "WHERE type = 'table' AND name = ?"
        query = f"SELECT sql FROM sqlite_master {place}"
        old = connection.exec_driver_sql(query, (shape.name,)).scalar_one()
        definition = re.escape(self._define(name, shape.columns[name].kind))
        new, count = re.subn(f"(?<=[ (]){definition}(?=[,)])", lambda _: quote_name(name), old)
        if count != 1:
            raise DestinationRefused("no forward has defined this column")
        with closing(sqlite3.connect(":memory:")) as trial:
            try:
                trial.execute(new)  # an invalid definition would make the file unreadable
            except sqlite3.Error as error:
                raise DestinationRefused(str(error)) from None
        version = self.execute(connection, "PRAGMA schema_version").scalar_one()
        self.execute(connection, "PRAGMA writable_schema = ON")
        try:
            connection.exec_driver_sql(f"UPDATE sqlite_master SET sql = ? {place}", (new, shape.name))
            self.execute(connection, f"PRAGMA schema_version = {version + 1}")
        finally:
            self.execute(connection, "PRAGMA writable_schema = RESET")
        if not (self.read_shape(connection) or shape).columns[name].is_untyped:
            raise DestinationRefused(f"SQLite {sqlite3.sqlite_version} is too old to change a column's type")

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
        is_from_expression = text in ("malformed JSON", "integer overflow")  # in a check or a trigger
        if is_from_expression or isinstance(error, sqlite3.IntegrityError | sqlite3.DataError):
            advice = ONLY_INSERTS if text.startswith("UNIQUE") else ""
            return DestinationRefused(f"the database refused the row: {text}{advice}")
        if getattr(error, "sqlite_errorname", "").startswith("SQLITE_BUSY"):
            return Busy(f"{self}: {text}")
        return Unavailable(f"{self}: {text}")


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


def _format_number(column: str) -> str:
    """Return PostgreSQL's expression for `read_number`."""
    return (
        f"CASE WHEN {column} IN ('true', 'false') THEN {column}::boolean::int "
        f"WHEN {column} ~ '^({STORED_NUMBER.pattern})$' THEN {column}::numeric END"
    )


def _read_url(url: str) -> tuple[str, dict[str, Any]]:
    """Return the hosts with the database, and the options for libpq. Raise ConfigError."""
    start, hosts, rest = re.findall(r"^([^/]*//(?:[^/?#]*@)?)([^/?#]*)(.*)", url)[0]
    servers = [split_url(start + host + rest) for host in hosts.split(",")]
    first = servers[0]
    parts = {
        "host": ",".join(each.hostname or "" for each in servers),
        "port": ",".join(str(each.port or "") for each in servers),
        "user": first.username,
        "password": first.password,
        "dbname": first.path[1:],
    }
    options = {name: unquote(text) for name, text in parts.items() if text}
    options.update(parse_qsl(first.query.replace("+", "%2B")))
    if "," in options.get("host", ""):  # or libpq would settle for a standby
        options.setdefault("target_session_attrs", "read-write")
    return (hosts or options.get("host", "")) + first.path, options


class PostgreSql(Database):
    CREATE = "CREATE TABLE {table} ({columns}, PRIMARY KEY ({key})); COMMENT ON TABLE {table} IS '{mark}'"
    HAS_UNTYPED_COLUMNS = False

    def __init__(self, forward: Forward, url: str, secret: str) -> None:
        try:
            import psycopg
        except ImportError as error:
            raise ConfigError(needs_extra("PostgreSQL", "sql")) from error
        for name in (*forward.table.split("."), *forward.columns):
            if len(name.encode()) > MAX_POSTGRESQL_NAME_BYTES:
                raise ConfigError(
                    f"PostgreSQL would cut the name {name} to {MAX_POSTGRESQL_NAME_BYTES} bytes"
                )
        place, given = _read_url(url)
        self._name = "postgresql://" + hide(place, secret)
        self._timeout_ms = math.ceil(1000 * forward.timeout)
        self._types: dict[str, str] = {}  # as the server spells them, by column
        self._watchdog = Watchdog(forward.timeout + CANCEL_SECONDS)
        self._connection: psycopg.Connection[Any] | None = None  # the only one in the engine's pool
        options: dict[str, Any] = {
            "application_name": "pybroker",
            "client_encoding": "utf8",
            "connect_timeout": math.ceil(forward.timeout),
            "keepalives_idle": math.ceil(forward.timeout),
            "tcp_user_timeout": self._timeout_ms,
            **given,
            "prepare_threshold": None,  # a pooler may hand each transaction to another session
        }

        def connect() -> psycopg.Connection[Any]:
            self._watchdog.stop()
            self._connection = psycopg.connect(**options)
            self._watchdog.start(self._connection.fileno())
            return self._connection

        engine = sa.create_engine(
            "postgresql+psycopg://", creator=connect, use_native_hstore=False, pool_pre_ping=True
        )
        super().__init__(forward, engine, (secret, options.get("password", "")))

    def __str__(self) -> str:
        return self._name

    @contextmanager
    def transaction(self) -> Iterator[sa.Connection]:
        try:
            if self._connection is not None and not self._connection.closed:
                self._watchdog.start(self._connection.fileno())
            with super().transaction() as connection:
                connection.exec_driver_sql(f"SET LOCAL statement_timeout = {self._timeout_ms}")
                yield connection
        except (Unavailable, DestinationSuspected):
            self.close()  # the session may be read-only, or belong to a former primary
            raise
        finally:
            self._watchdog.stop()

    def advise_conversion(self, shape: Shape, name: str, kind: Kind) -> str:
        if shape.columns[name].kind in NUMBERS and kind in (Kind.TIME, Kind.DATE):  # the unit is unknown
            return super().advise_conversion(shape, name, kind)
        column = quote_name(name)
        step = "::int" if shape.columns[name].kind is Kind.BOOLEAN else ""
        change = f"TYPE {self._spell(kind)} USING {column}{step}::{self._spell(kind)}"
        return f"run `ALTER TABLE {self._qualify(shape.name)} ALTER {column} {change}`"

    def _alter(self, connection: sa.Connection, statement: str) -> None:
        self.execute(connection, f"SET LOCAL lock_timeout = {min(LOCK_TIMEOUT_MS, self._timeout_ms // 2)}")
        self.execute(connection, statement)

    def _is_empty(self, connection: sa.Connection, shape: Shape, name: str) -> bool:
        return not self._has_row(connection, shape, f"{quote_name(name)} IS NOT NULL")

    def needs_conversion(
        self, connection: sa.Connection, shape: Shape, name: str, kind: Kind, text_name: str | None
    ) -> bool:
        if shape.columns[name].kind is Kind.TEXT and kind not in (Kind.TEXT, *NUMBERS):
            return self._is_empty(connection, shape, name)  # 0.6.0 made such columns before their first value
        return super().needs_conversion(connection, shape, name, kind, text_name)

    def convert(
        self, connection: sa.Connection, shape: Shape, name: str, kind: Kind, text_name: str | None
    ) -> None:
        """Change all values in one ALTER, which PostgreSQL checks before it rewrites any row."""
        column = quote_name(name)
        if kind is Kind.TEXT:
            text = _quote_or_null(shape, text_name)
            is_original = f"{column} IS NULL OR {column} = {_format_number(text)}"
            change = f"text USING CASE WHEN {is_original} THEN {text} ELSE {column}::text END"
        elif kind in NUMBERS and not self._is_empty(connection, shape, name):
            text = self._prepare_text_column(connection, shape, name, text_name)
            copy = f"ALTER {text} TYPE text USING coalesce({column}, {text})"
            change = f"numeric USING {_format_number(column)}, {copy}"
        else:
            change = f"{self._spell(kind)} USING {column}::{self._spell(kind)}"
        self._alter(connection, f"ALTER TABLE {self._qualify(shape.name)} ALTER {column} TYPE {change}")

    def is_too_large(self, name: str, value: Any) -> bool:
        spelled = self._types[name]
        if bits := INTEGER_BITS.get(spelled):
            return not -(1 << bits - 1) <= value < 1 << bits - 1
        if spelled.startswith("character") and spelled.endswith(")"):
            return len(value) > int(spelled[:-1].partition("(")[2])
        return False

    def _is_marked(self, inspector: sa.Inspector, table_name: str) -> bool:
        return MARK in (inspector.get_table_comment(table_name, self._schema)["text"] or "")

    def read_shape(self, connection: sa.Connection) -> Shape | None:
        if connection.scalar(sa.text("SHOW transaction_read_only")) == "on":
            raise Unavailable(f"{self} is read-only, as a standby or a database in maintenance is")
        shape = super().read_shape(connection)
        if shape is None:
            self._check_schema(connection)
        else:
            query = sa.text(
                "SELECT attname, format_type(atttypid, atttypmod) FROM pg_attribute "
                "WHERE attrelid = CAST(:name AS regclass)"
            )
            rows = connection.execute(query, {"name": self._qualify(shape.name)})
            self._types = {row[0]: row[1] for row in rows}
            query = sa.text(
                "SELECT pg_has_role(relowner, 'USAGE') FROM pg_class WHERE oid = CAST(:name AS regclass)"
            )
            if shape.is_marked and not connection.scalar(query, {"name": self._qualify(shape.name)}):
                return shape._replace(may_alter=False)
        return shape

    def _check_schema(self, connection: sa.Connection) -> None:
        """Raise Unavailable if the user could not create the table."""
        schema = self._schema or connection.scalar(sa.select(sa.func.current_schema()))
        if schema is None:
            path = connection.scalar(sa.select(sa.func.current_setting("search_path")))
            raise Unavailable(
                f"{self}: permission denied to look for the table {self._table_name}; "
                f"the user needs USAGE on a schema of its search path ({path})"
            )
        for privilege in ("USAGE", "CREATE"):
            if not connection.scalar(sa.select(sa.func.has_schema_privilege(schema, privilege))):
                raise Unavailable(
                    f"{self}: permission denied to create the missing table {self._table_name}; "
                    f"the user needs {privilege} on the schema {schema}"
                )

    def find_missing_privileges(self, shape: Shape, columns: Sequence[str], key: Sequence[str]) -> list[str]:
        names = {"schema": self._schema, "name": shape.name, "columns": list(columns), "key": list(key)}
        with self.transaction() as connection:
            return list(connection.scalars(sa.text(MISSING_PRIVILEGES), names))

    def insert(
        self, connection: sa.Connection, shape: Shape, key: Sequence[str], rows: list[dict[str, Any]]
    ) -> None:
        """Send the batch as one document."""
        names = list(rows[0])
        types = ", ".join(f"{quote_name(name)} {self._types[name]}" for name in names)
        records = f"SELECT * FROM json_to_recordset(CAST(\0 AS json)) AS batch ({types})"  # no name has a NUL
        statement = self._format_insert(shape, names, records, key).replace("%", "%%").replace("\0", "%s")
        connection.exec_driver_sql(statement, (format_document(rows),))

    def _translate(self, error: BaseException, text: str) -> Exception:
        state = getattr(error, "sqlstate", None) or ""
        if self._watchdog.has_fired or state == QUERY_CANCELED:
            return TimedOut(f"{self} has not finished within the timeout of {self._timeout_ms / 1000:g} s")
        if state in BUSY_STATES:
            return Busy(
                f"{self}: the table {self._table_name} is busy until another transaction ends ({text})"
            )
        # A policy's refusal has the state of a missing privilege, and its text may be translated.
        source = getattr(getattr(error, "diag", None), "source_function", None)
        if not (state.startswith(MESSAGE_STATES) or source == "ExecWithCheckOptions"):
            return Unavailable(f"{self}: {text}")
        if source == "ExecFindPartition" or state == SEQUENCE_EXHAUSTED:
            return DestinationSuspected(f"{self}: {text}")
        advice = ONLY_INSERTS if state == UNIQUE_VIOLATION else ""
        return DestinationRefused(f"the database refused the row: {text}{advice}")
