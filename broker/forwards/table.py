"""Insert each message as one row of a table, in batches."""

from __future__ import annotations

import asyncio
import logging
import threading
from math import inf
from typing import Any, NamedTuple

from broker.config.forward import Forward, sqlite_path
from broker.embedding.scalars import SCALAR_ERRORS
from broker.errors import Reject, Unavailable
from broker.forwards.databases import Database, PostgreSql, Shape, Sqlite, match_name
from broker.forwards.destination import Destination
from broker.forwards.sources import BINARY_PAYLOAD, KEY, PAYLOAD, TIME, Absent, Sources, is_field
from broker.forwards.values import CONVERTERS, Kind, choose_kind, is_text
from broker.packet.message import Message
from broker.runtime.diagnostics import quote
from broker.runtime.timing import monotonic

log = logging.getLogger("broker.forwards")

BATCH_MESSAGES = 1000
SHAPE_SECONDS = 60.0  # the table is looked at again after this long, even if nothing has failed
REFUSAL_SECONDS = 1.0  # and this often while rows are refused, in case it has been altered
# The kinds of column that get these sources without a setting:
UNNAMED_SOURCES = {KEY: (Kind.TEXT, Kind.OTHER), TIME: (Kind.TIME, Kind.DATE, Kind.TEXT, Kind.OTHER)}

Values = dict[str, Any]  # those of one message, by source


class Plan(NamedTuple):
    """How the sources fit the table as it is."""

    shape: Shape
    sources: dict[str, str]  # by the table's spelling of each column
    key: list[str]  # the columns that exclude a repeat, if any do
    binary_column: str | None


class Table(Destination):
    def __init__(self, forward: Forward, secret: str, url: str) -> None:
        super().__init__(forward, secret)
        self._sources = Sources(forward)
        self._database: Database = (
            Sqlite(forward, url) if sqlite_path(url) else PostgreSql(forward, url, secret)
        )
        self._plan: Plan | None = None
        self._planned_at = 0.0
        self._refused_at = -inf
        self._warned: set[str] = set()
        self._lock = threading.Lock()  # an inspection can run beside a call
        self.add_handler(self._save, batch=BATCH_MESSAGES, concurrency=1, keep_expired=True)

    def __str__(self) -> str:
        return f"the table {self.forward.table} in {self._database}"

    async def close(self) -> None:
        self.is_closed = True
        await asyncio.to_thread(self._release)

    def _release(self) -> None:
        if self.is_closed and self._lock.acquire(blocking=False):
            try:
                self._database.close()
            finally:
                self._lock.release()

    def inspect(self) -> list[str]:
        shape = None
        with self._lock:
            try:
                if not self._database.is_missing():
                    with self._database.transaction() as connection:
                        shape = self._database.read_shape(connection)
                if shape is None:
                    self._design([])
                    return ["the first message will create the table"]
                return [] if self._make_plan(shape).key else [self._describe_repeats()]
            except Reject as error:
                raise Unavailable(str(error)) from None
            finally:
                self._database.close()

    # ---- inserting

    def _save(self, forwarded_messages: list[Message]) -> None:
        self.is_used = True
        batch = [self._sources.read(message) for message in forwarded_messages]
        try:
            with self._lock:
                self._insert_or_look_again(batch)
        finally:
            self._release()

    def _insert_or_look_again(self, batch: list[Values]) -> None:
        now = monotonic()
        if self._plan is not None and now - self._planned_at < SHAPE_SECONDS:
            try:
                self._insert(self._plan, batch)
                return
            except Unavailable:
                pass
            except Reject:
                if now - self._refused_at < REFUSAL_SECONDS:
                    raise
                self._refused_at = now
        self._plan = None
        self._plan = self._make_plan(self._find_or_create(batch))
        self._planned_at = now
        if not self._plan.key:
            self._warn_once(self._describe_repeats())
        self._insert(self._plan, batch)

    def _insert(self, plan: Plan, batch: list[Values]) -> None:
        rows = [self._make_row(plan, values) for values in batch]
        with self._database.transaction() as connection:
            self._database.insert(connection, plan.shape, plan.key, rows)

    def _make_row(self, plan: Plan, values: Values) -> dict[str, Any]:
        row: dict[str, Any] = {}
        if plan.binary_column is not None:
            row[plan.binary_column] = None
        for name, source in plan.sources.items():
            value = values[source]
            kind = plan.shape.columns[name].kind
            if value is Absent.FIELD:
                self._warn_once(f"a payload has no {source}, so its {name} is NULL; this is said only once")
                value = None
            elif source == PAYLOAD and plan.binary_column is not None and not is_text(value):
                row[plan.binary_column] = value
                value = None
            try:
                row[name] = None if value is None else CONVERTERS[kind](value)
            except (*SCALAR_ERRORS, RecursionError):
                shown = "an object or a list" if isinstance(value, dict | list) else f"{value!r:.60}"
                raise Reject(f"{source} must be {kind.value} for the column {name}, got {shown}") from None
        return row

    def _warn_once(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            log.warning("forward %s: %s", self.forward.name, text)

    # ---- the table

    def _find_or_create(self, batch: list[Values]) -> Shape:
        database = self._database
        try:
            with database.transaction() as connection:
                if shape := database.read_shape(connection):
                    return shape
                kinds, key = self._design(batch)
                types = database.create(connection, kinds, key)
                shape = database.read_shape(connection)
        except Reject as error:  # another node may be creating it too, which is no fault of a message
            raise Unavailable(f"cannot create {self}: {error}") from None
        if shape is None:
            raise Unavailable(f"{self} is neither a table nor a view")
        log.info("forward %s has created %s, with the columns %s", self.forward.name, self, types)
        return shape

    def _design(self, batch: list[Values]) -> tuple[dict[str, Kind], str]:
        """Return the columns of a new table, and its primary key."""
        columns = dict(self._sources.columns)
        for source in (TIME, KEY):
            if source not in columns.values():
                if match_name(source, list(columns)) is None:
                    columns = {source: source} | columns
                elif source == KEY:
                    raise Unavailable(f'{self} needs a key: add a column with the source "{KEY}"')
        kinds = {}
        for name, source in columns.items():
            kinds[name] = Kind.TIME if source == TIME else Kind.TEXT
            if is_field(source):
                seen = (values[source] for values in batch)
                kinds[name] = choose_kind([each for each in seen if each not in (None, Absent.FIELD)])
                if kinds[name] is Kind.TEXT:
                    kinds[name] = self._database.TEXT_FIELD
        if PAYLOAD in columns.values():
            kinds.setdefault(BINARY_PAYLOAD, Kind.BYTES)
        return kinds, next(name for name, source in columns.items() if source == KEY)

    def _make_plan(self, shape: Shape) -> Plan:
        """Raise Unavailable if no message could fit the table."""
        columns = {name: column for name, column in shape.columns.items() if not column.is_generated}
        names = list(columns)
        sources = {}
        for wanted, source in self._sources.columns.items():
            if (name := match_name(wanted, names)) is None:
                raise Unavailable(
                    f"{self} has no column {quote(wanted)} to write to, only {', '.join(names)}; "
                    "add it, or change `columns`"
                )
            sources[name] = source
        for source, kinds in UNNAMED_SOURCES.items():
            name = match_name(source, names)
            if name and source not in sources.values() and columns[name].kind in kinds:
                sources.setdefault(name, source)
        for name, column in columns.items():
            if column.is_required and name not in sources:
                raise Unavailable(
                    f"{self} needs a value for {quote(name)}; add it to `columns`, or give it a default"
                )
            if sources.get(name) in (KEY, "topic") and column.kind not in (Kind.TEXT, Kind.OTHER, Kind.BYTES):
                raise Unavailable(f"{self} needs {column.kind.value} in {quote(name)}, which would get text")
        binary_column = match_name(BINARY_PAYLOAD, names) if PAYLOAD in sources.values() else None
        if binary_column in sources:
            binary_column = None
        keys = (
            key for key in shape.unique_keys if sources.keys() >= set(key) and KEY in map(sources.get, key)
        )
        key = next(keys, [])
        filled = [*sources, binary_column] if binary_column else list(sources)
        if missing := self._database.find_missing_privileges(shape, filled, key):
            raise Unavailable(f"permission denied for {self}; the user needs {', '.join(missing)}")
        return Plan(shape, sources, key, binary_column)

    def _describe_repeats(self) -> str:
        return (
            f"{self} cannot exclude repeats, so a crash or a lost connection can insert a message twice; "
            f"to prevent that, add a text column {KEY} with a unique index"
        )
