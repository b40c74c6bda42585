"""PostgreSQL's dialect."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from broker.config.forward import Forward
from broker.errors import ConfigError, DestinationSuspected, Unavailable
from broker.forwards.databases import (
    MARK,
    MAX_POSTGRESQL_NAME_BYTES,
    Busy,
    ConvertingDatabase,
    Disconnected,
    ExpressionFailed,
    Shape,
    StatementFailed,
    TimedOut,
    exceeds_precision,
    make_refusal,
    quote_name,
    quote_or_null,
)
from broker.forwards.documents import format_document
from broker.forwards.values import NUMBERS, STORED_NUMBER, Kind
from broker.outgoing.databases import MAX_KEEPALIVE_SECONDS, PostgreSqlServer
from broker.outgoing.watchdog import Watchdog
from broker.runtime.extras import needs_extra

try:
    import sqlalchemy as sa
except ImportError as error:
    raise ConfigError(needs_extra("a database", "sql")) from error

# Data exception, constraint, a view's check option, size limit, and RAISE or ASSERT in a trigger.
MESSAGE_STATES = ("22", "23", "44", "54", "P0")
VALUE_STATES = ("22", "23502", "23514", "44", "54")  # of the constraints, only NOT NULL and CHECK
# A lookup with several results, a CASE without a match, and a value that ltree or hstore cannot read.
EXPRESSION_STATES = ("21000", "20000", "42601")
# This is the code of every error that names no other. Only in PostGIS is it known to mean a bad value.
INTERNAL_ERROR = "XX000"
POSTGIS_FILE_PREFIX = "lwgeom"
# No row is the cause of these: a read-only server, the two limits on a transaction's time, a conflict
# between transactions, and a full or failing disk.
OUTAGE_STATES = ("25006", "25P03", "25P04", "40001", "53100", "58030")
SEQUENCE_EXHAUSTED = "2200H"
NOT_NULL_VIOLATION = "23502"
LIMIT_EXCEEDED = "54000"
# The server's own limits have the same state as a value that is too long for an index. These source files
# raise it before a wraparound of transaction or multixact IDs, and for a table or index of the largest size.
SERVER_LIMIT_FILES = ("varsup.c", "multixact.c", "md.c", "bufmgr.c", "hashovfl.c")
PARTITION_FUNCTIONS = ("ExecFindPartition", "ExecPartitionCheckEmitError")
# By type, the function that fits a default, such as a sequence's number. Other functions read the batch.
CAST_FUNCTIONS = {
    "integer": "int84",
    "smallint": "int82",
    "character varying": "varchar",
    "character": "bpchar",
}
UNIQUE_VIOLATION = "23505"
QUERY_CANCELED = "57014"
DISCONNECTED_STATES = ("08", "57P")  # a pooler has lost the server, or the server has ended the session
BUSY_STATES = ("55P03", "40P01")  # a lock's timeout, and a deadlock
LOCK_TIMEOUT_MS = 200  # all other queries on a table wait behind an ALTER that waits for its lock
VACUUM_TIMEOUT_MS = 3000  # autovacuum yields its lock after deadlock_timeout, by default one second
FIXED_POINT = re.compile(r"numeric\((\d+),(-?\d+)\)")
INTEGER_BITS = {"smallint": 16, "integer": 32, "bigint": 64}
CANCEL_SECONDS = 1.0  # for the server to report its own timeout, before the client gives up

# The settings that take effect. One that the server's system or kind of socket lacks reads as 0.
TRY_SETTINGS = """
SELECT key FROM json_each_text(CAST(%s AS json))
WHERE CASE WHEN current_setting(key, true) IS NOT NULL THEN set_config(key, value, true) <> '0' END
"""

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


def _format_number(column: str) -> str:
    """Return PostgreSQL's expression for `read_number`."""
    return (
        f"CASE WHEN {column} IN ('true', 'false') THEN {column}::boolean::int "
        f"WHEN {column} ~ '^({STORED_NUMBER.pattern})$' THEN {column}::numeric END"
    )


def _choose_limits(connection: Any, seconds: float) -> dict[str, int]:
    """Return the settings with which this server ends a transaction that the client has abandoned.

    After a link has died, the transaction's locks would block its own repeat, and perhaps every reader.
    """
    limits = {
        "idle_in_transaction_session_timeout": math.ceil(1000 * seconds),
        # A session that has received only a part of a statement does not count as idle.
        "transaction_timeout": math.ceil(1000 * seconds),  # since PostgreSQL 17
        "tcp_keepalives_idle": min(math.ceil(seconds), MAX_KEEPALIVE_SECONDS),
        "tcp_keepalives_interval": 1,
        "tcp_keepalives_count": 3,
    }
    connection.autocommit = True
    try:
        rows = connection.execute(TRY_SETTINGS, [json.dumps(limits)]).fetchall()
    except connection.Error:
        if connection.closed:
            raise
        rows = []  # the server only resembles PostgreSQL
    connection.autocommit = False
    return {name: limits[name] for (name,) in rows}


class PostgreSql(ConvertingDatabase):
    CREATE = "CREATE TABLE {table} ({columns}, PRIMARY KEY ({key})); COMMENT ON TABLE {table} IS '{mark}'"
    HAS_UNTYPED_COLUMNS = False

    def __init__(self, forward: Forward, url: str, secret: str) -> None:
        server = PostgreSqlServer(url, secret, forward.timeout)
        for name in (*forward.table.split("."), *forward.columns):
            if len(name.encode()) > MAX_POSTGRESQL_NAME_BYTES:
                raise ConfigError(
                    f"PostgreSQL would cut the name {name} to {MAX_POSTGRESQL_NAME_BYTES} bytes"
                )
        self._name = server.name
        self._timeout_ms = math.ceil(1000 * forward.timeout)
        self._types: dict[str, str] = {}  # as the server spells them, by column
        self._watchdog = Watchdog(forward.timeout + CANCEL_SECONDS)
        self._connection: Any = None  # psycopg's, and the only one in the engine's pool
        self._limits: dict[str, int] = {}

        def connect() -> Any:
            self._watchdog.stop()
            self._connection = server.connect()
            self._watchdog.start(self._connection.fileno())
            self._limits = _choose_limits(self._connection, forward.timeout + CANCEL_SECONDS)
            self._watchdog.start(self._connection.fileno())  # the transaction gets its whole time
            return self._connection

        engine = sa.create_engine(
            "postgresql+psycopg://", creator=connect, use_native_hstore=False, pool_pre_ping=True
        )
        super().__init__(forward, engine, (secret, server.password))

    def __str__(self) -> str:
        return self._name

    @contextmanager
    def transaction(self) -> Iterator[sa.Connection]:
        try:
            if self._connection is not None and not self._connection.closed:
                self._watchdog.start(self._connection.fileno())
            with super().transaction() as connection:
                # Only for this transaction, because a pooler hands the session on to other programs.
                limits = {"statement_timeout": self._timeout_ms, **self._limits}
                self.execute(connection, "; ".join(f"SET LOCAL {name} = {limits[name]}" for name in limits))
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

    def _alter(self, connection: sa.Connection, shape: Shape, statement: str) -> None:
        """First displace autovacuum, with a lock that blocks neither queries nor inserts."""
        lock = f"LOCK TABLE {self._qualify(shape.name)} IN SHARE UPDATE EXCLUSIVE MODE"
        for step, patience_ms in ((lock, VACUUM_TIMEOUT_MS), (statement, LOCK_TIMEOUT_MS)):
            self.execute(connection, f"SET LOCAL lock_timeout = {min(patience_ms, self._timeout_ms // 2)}")
            self.execute(connection, step)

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
            text = quote_or_null(shape, text_name)
            is_original = f"{column} IS NULL OR {column} = {_format_number(text)}"
            change = f"text USING CASE WHEN {is_original} THEN {text} ELSE {column}::text END"
        elif kind in NUMBERS and not self._is_empty(connection, shape, name):
            text = self._prepare_text_column(connection, shape, name, text_name)
            copy = f"ALTER {text} TYPE text USING coalesce({column}, {text})"
            change = f"numeric USING {_format_number(column)}, {copy}"
        else:
            change = f"{self._spell(kind)} USING {column}::{self._spell(kind)}"
        self._alter(
            connection, shape, f"ALTER TABLE {self._qualify(shape.name)} ALTER {column} TYPE {change}"
        )

    def is_too_large(self, name: str, value: Any) -> bool:
        spelled = self._types[name]
        if bits := INTEGER_BITS.get(spelled):
            return not -(1 << bits - 1) <= value < 1 << bits - 1
        if found := FIXED_POINT.fullmatch(spelled):
            return exceeds_precision(value, *map(int, found.groups()))
        if spelled.startswith("character") and spelled.endswith(")"):
            return len(value) > int(spelled[:-1].partition("(")[2])
        return False

    def _is_marked(self, inspector: sa.Inspector, table_name: str) -> bool:
        return MARK in (inspector.get_table_comment(table_name, self._schema)["text"] or "")

    def read_shape(self, connection: sa.Connection) -> Shape | None:
        if connection.scalar(sa.text("SHOW transaction_read_only")) == "on":
            raise Unavailable(f"{self} is read-only, as a standby or a database in maintenance is")
        shape = self._reflect_shape(connection, self._is_marked)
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
        if not state or state.startswith(DISCONNECTED_STATES):
            return Disconnected(f"{self}: {text}")
        if state in BUSY_STATES:
            return Busy(
                f"{self}: the table {self._table_name} is busy until another transaction ends ({text})"
            )
        # A policy's refusal has the state of a missing privilege, and its text may be translated.
        details = getattr(error, "diag", None)
        source = getattr(details, "source_function", None)
        if not (state.startswith(MESSAGE_STATES) or source == "ExecWithCheckOptions"):
            has_ended = getattr(details, "severity_nonlocalized", None) in ("FATAL", "PANIC")
            is_from_pooler = state == INTERNAL_ERROR and not source
            if has_ended or is_from_pooler or state in OUTAGE_STATES:
                return Unavailable(f"{self}: {text}")
            source_file = getattr(details, "source_file", None) or ""
            is_from_postgis = state == INTERNAL_ERROR and source_file.startswith(POSTGIS_FILE_PREFIX)
            kind = ExpressionFailed if state in EXPRESSION_STATES or is_from_postgis else StatementFailed
            return kind(f"{self}: {text}")
        if state == LIMIT_EXCEEDED and getattr(details, "source_file", None) in SERVER_LIMIT_FILES:
            return Unavailable(f"{self}: {text}")
        if source in PARTITION_FUNCTIONS or state == SEQUENCE_EXHAUSTED:
            return DestinationSuspected(f"{self}: {text}")
        is_from_trigger = "PL/pgSQL" in (getattr(details, "context", None) or "")
        is_bad_value = state.startswith(VALUE_STATES) and not is_from_trigger
        if is_bad_value and self._is_cast_of_default(source):
            return DestinationSuspected(f"{self}: {text}")
        if is_bad_value and state == NOT_NULL_VIOLATION and (name := getattr(details, "column_name", None)):
            return self._blame_column(name, text)
        return make_refusal(text, is_bad_value=is_bad_value, is_duplicate=state == UNIQUE_VIOLATION)

    def _is_cast_of_default(self, function: str | None) -> bool:
        """The error of a cast names no column, so look for a column of that type among the defaults."""
        types = (self._types.get(name, "").partition("(")[0] for name in self._default_columns)
        return any(function == CAST_FUNCTIONS.get(each, "") for each in types)
