"""Read, create and fill one table with SQLAlchemy Core, and say whose fault an error is."""

from __future__ import annotations

import math
import os
import re
import sqlite3
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import date, datetime
from decimal import Decimal
from functools import partial
from typing import Any, ClassVar, NamedTuple
from urllib.parse import parse_qsl, unquote

from broker.config.forward import Forward, sqlite_path
from broker.errors import ConfigError, Reject, Unavailable
from broker.forwards.destination import hide, split_url
from broker.forwards.documents import format_document
from broker.forwards.sqlite_file import shared_file
from broker.forwards.values import Kind, to_text
from broker.runtime.extras import needs_extra

try:
    import sqlalchemy as sa
    from sqlalchemy.dialects import postgresql, sqlite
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


class Column(NamedTuple):
    kind: Kind
    is_required: bool = False  # an insert must give it a value
    is_generated: bool = False  # an insert must not


class Shape(NamedTuple):
    """A table as the database describes it."""

    name: str
    columns: dict[str, Column]
    unique_keys: list[list[str]]  # first the primary key, which may be empty


class Untyped(sa.types.UserDefinedType[Any]):
    """A SQLite column that keeps each value as it is."""

    cache_ok = True

    def get_col_spec(self, **options: Any) -> str:
        return ""


def match_name(wanted: str, names: Sequence[str]) -> str | None:
    """Return the name that is spelled like *wanted*, or else the only one that differs just in case."""
    similar = [name for name in names if name.lower() == wanted.lower()]
    return wanted if wanted in similar else similar[0] if len(similar) == 1 else None


class Database(ABC):
    """The methods block. Use them inside `transaction`."""

    TYPES: ClassVar[dict[Kind, sa.types.TypeEngine[Any]]] = {
        Kind.TEXT: sa.Text(),
        Kind.NUMBER: sa.Numeric(),  # exact for whole numbers of any size, and for fractions
        Kind.BOOLEAN: sa.Boolean(),
        Kind.TIME: sa.DateTime(timezone=True),
        Kind.JSON: sa.JSON().with_variant(postgresql.JSONB(), "postgresql"),
        Kind.BYTES: sa.LargeBinary(),
        Kind.OTHER: sa.Text().with_variant(Untyped(), "sqlite"),
    }
    TEXT_FIELD: ClassVar[Kind] = Kind.TEXT  # the new column for a field whose first values are text

    def __init__(self, forward: Forward, engine: sa.Engine, secrets: Sequence[str]) -> None:
        schema, _, self._table_name = (each.strip('"') for each in forward.table.rpartition("."))
        self._schema = schema or None
        self._engine = engine
        self._secrets = secrets

    @contextmanager
    def transaction(self) -> Iterator[sa.Connection]:
        """Raise Reject if the database refuses a row, and Unavailable for its other errors."""
        try:
            with self._engine.begin() as connection:
                yield connection
        except (sa.exc.SQLAlchemyError, OSError, UnicodeError) as error:
            cause = getattr(error, "orig", None) or error  # the wrapper would add the whole statement
            text = hide(str(cause).partition("\n")[0], *self._secrets)
            if self._is_about_row(cause):
                raise Reject(f"the database refused the row: {text}") from None
            raise Unavailable(f"{self}: {text}") from None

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
            columns[each["name"]] = Column(kind, not (each["nullable"] or has_default), is_generated)
        unique_keys = [
            [column or "" for column in index["column_names"]]
            for index in inspector.get_indexes(name, schema, include_auto_indexes=True)
            if index["unique"] and not any(key.endswith("_where") for key in index.get("dialect_options", ()))
        ]
        return Shape(name, columns, [primary_key, *unique_keys])

    def create(self, connection: sa.Connection, kinds: Mapping[str, Kind], key: str) -> str:
        """Return the names and types of the columns, for the log."""
        columns = (sa.Column(name, self.TYPES[kind], primary_key=name == key) for name, kind in kinds.items())
        table = sa.Table(self._table_name, sa.MetaData(), *columns, schema=self._schema)
        connection.execute(sa.schema.CreateTable(table, if_not_exists=True))
        types = {each.name: each.type.compile(connection.dialect) for each in table.columns}
        return ", ".join(f"{name} {declared or '(any type)'}" for name, declared in types.items())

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

    def _table(self, shape: Shape, names: Sequence[str]) -> sa.TableClause:
        return sa.table(shape.name, *map(sa.column, names), schema=self._schema)

    @abstractmethod
    def _is_about_row(self, error: BaseException) -> bool: ...


def _find_kind(column_type: sa.types.TypeEngine[Any]) -> Kind:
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
    TEXT_FIELD = Kind.OTHER  # TEXT would turn the numbers that follow "unavailable" into text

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
                elif shape.columns[name].kind is Kind.NUMBER and not SQLITE_NUMBER.search(declared):
                    shape.columns[name] = shape.columns[name]._replace(kind=Kind.OTHER)
        return shape

    def insert(
        self, connection: sa.Connection, shape: Shape, key: Sequence[str], rows: list[dict[str, Any]]
    ) -> None:
        statement = sqlite.insert(self._table(shape, list(rows[0])))
        for row in rows:
            for name, value in row.items():
                if value is not None and shape.columns[name].kind is Kind.JSON:
                    row[name] = format_document(value)
                elif isinstance(value, dict | list):
                    row[name] = to_text(value)
                elif isinstance(value, Decimal):
                    row[name] = float(value)  # SQLite has no exact fractions
                elif type(value) is int and abs(value) > MAX_SQLITE_INTEGER:
                    raise Reject(f"the number for the column {name} is too large for SQLite")
        self._file.note_insert()
        connection.execute(statement.on_conflict_do_nothing(key) if key else statement, rows)

    def _is_about_row(self, error: BaseException) -> bool:
        is_from_expression = str(error) in ("malformed JSON", "integer overflow")  # in a check or a trigger
        return is_from_expression or isinstance(error, sqlite3.IntegrityError | sqlite3.DataError)


class PostgreSql(Database):
    def __init__(self, forward: Forward, url: str, secret: str) -> None:
        try:
            import psycopg  # noqa: F401
        except ImportError as error:
            raise ConfigError(needs_extra("PostgreSQL", "sql")) from error
        for name in (*forward.table.split("."), *forward.columns):
            if len(name.encode()) > MAX_POSTGRESQL_NAME_BYTES:
                raise ConfigError(
                    f"PostgreSQL would cut the name {name} to {MAX_POSTGRESQL_NAME_BYTES} bytes"
                )
        parts = split_url(url)
        self._name = "postgresql://" + hide(parts.netloc.rpartition("@")[2] + parts.path, secret)
        self._timeout_ms = math.ceil(1000 * forward.timeout)
        self._row_type = ""
        login = {"host": parts.hostname, "user": parts.username, "password": parts.password}
        options: dict[str, Any] = {
            "application_name": "pybroker",
            "client_encoding": "utf8",
            "connect_timeout": math.ceil(forward.timeout),
            "keepalives_idle": math.ceil(forward.timeout),
            "tcp_user_timeout": self._timeout_ms,
            "port": parts.port,
            **{name: unquote(text) for name, text in (login | {"dbname": parts.path[1:]}).items() if text},
            **dict(parse_qsl(parts.query.replace("+", "%2B"))),
            "prepare_threshold": None,  # a pooler may hand each transaction to another session
        }
        engine = sa.create_engine("postgresql+psycopg://", connect_args=options, pool_pre_ping=True)
        super().__init__(forward, engine, (secret, options.get("password", "")))

    def __str__(self) -> str:
        return self._name

    @contextmanager
    def transaction(self) -> Iterator[sa.Connection]:
        with super().transaction() as connection:
            connection.exec_driver_sql(f"SET LOCAL statement_timeout = {self._timeout_ms}")
            yield connection

    def read_shape(self, connection: sa.Connection) -> Shape | None:
        shape = super().read_shape(connection)
        if shape is None:
            self._check_schema(connection)
        else:
            # The name of a table, such as `line`, can also be that of a built-in type.
            query = sa.text(
                "SELECT reltype::regtype::text FROM pg_class "
                "WHERE oid = concat_ws('.', quote_ident(:schema), quote_ident(:name))::regclass"
            )
            names = {"schema": self._schema, "name": shape.name}
            self._row_type = connection.execute(query, names).scalar_one()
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
        """Send the batch as one document, which the server reads with the table's present types."""
        names = list(rows[0])
        document = format_document(rows)
        records = sa.func.json_populate_recordset(
            sa.literal_column(f"NULL::{self._row_type}"), sa.cast(sa.literal(document, sa.Text), sa.JSON)
        )
        statement = postgresql.insert(self._table(shape, names))
        statement = statement.from_select(names, sa.select(records.table_valued(*names)))
        connection.execute(statement.on_conflict_do_nothing(index_elements=key) if key else statement)

    def _is_about_row(self, error: BaseException) -> bool:
        """A policy's refusal has the state of a missing privilege, and its text may be translated."""
        source = getattr(getattr(error, "diag", None), "source_function", None)
        state = getattr(error, "sqlstate", None) or ""
        return state.startswith(MESSAGE_STATES) or source == "ExecWithCheckOptions"
