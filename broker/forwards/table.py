"""Insert each message as one row of a table, in batches."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Iterable
from math import inf
from typing import Any, NamedTuple

from broker.config.destinations import MYSQL_SCHEMES
from broker.config.forward import Forward
from broker.config.urls import sqlite_path
from broker.errors import ConfigError, DestinationRefused, Reject, Unavailable
from broker.forwards.cells import CellWriter
from broker.forwards.databases import Database, Shape, TimedOut, match_name
from broker.forwards.destination import UNFILLED, Destination
from broker.forwards.mysql import MySql
from broker.forwards.own_columns import OwnColumns, find_present
from broker.forwards.postgresql import PostgreSql
from broker.forwards.sources import (
    BINARY_PAYLOAD,
    DEFAULT_COLUMNS,
    KEY,
    PAYLOAD,
    TIME,
    Absent,
    Sources,
    Values,
    is_field,
)
from broker.forwards.sqlite import Sqlite
from broker.forwards.values import NUMBERS, Kind, choose_kind, is_failed_reading, is_text
from broker.forwards.zones import find_zone
from broker.packet.message import Message
from broker.runtime.diagnostics import quote
from broker.runtime.timing import monotonic

log = logging.getLogger("broker.forwards")

BATCH_MESSAGES = 1000
SHAPE_SECONDS = 60.0  # the table is looked at again after this long, even if nothing has failed
REFUSAL_SECONDS = 1.0  # and this often while rows are refused, in case it has been altered
# The kinds of column that get these sources without a setting:
UNNAMED_SOURCES = {KEY: (Kind.TEXT, Kind.OTHER), TIME: (Kind.TIME, Kind.DATE, Kind.TEXT, Kind.OTHER)}
SOURCE_KINDS = {
    TIME: Kind.TIME,
    "retain": Kind.BOOLEAN,
    "qos": Kind.INTEGER,
}  # all but fields are otherwise text


class Plan(NamedTuple):
    """How the sources fit the table as it is."""

    shape: Shape
    writers: list[CellWriter]
    pending: dict[str, str]  # the sources of the columns that the forward has yet to add
    key: list[str]  # the columns that exclude a repeat, if any do; first the message ID
    binary_column: str | None


def _choose_dialect(forward: Forward, url: str, secret: str) -> Database:
    if sqlite_path(url):
        return Sqlite(forward, url)
    if url.lower().startswith(MYSQL_SCHEMES):
        return MySql(forward, url, secret)
    return PostgreSql(forward, url, secret)


class Table(Destination):
    def __init__(self, forward: Forward, secret: str, url: str) -> None:
        super().__init__(forward, secret)
        self._sources = Sources(forward)
        given = {column: source.strip() for column, source in forward.columns.items()}
        if len({column.lower() for column in given}) < len(given) or not all(map(str.strip, given)):
            raise ConfigError("each of the columns needs a name of its own")
        self._columns = given or {name: name for name in DEFAULT_COLUMNS}
        for column, source in self._columns.items():
            self._sources.add(source, f"the column {quote(column)}")
        for column in forward.types:
            if column not in self._columns:
                raise ConfigError(
                    f"`types` names {quote(column)}, but the columns are {', '.join(self._columns)}"
                )
        self._stated = {column.lower(): Kind[name.upper()] for column, name in forward.types.items()}
        self._zone = find_zone(forward.time_zone)
        self._known_kinds: dict[str, Kind] = {}  # of the table, as it was last seen
        self._database = _choose_dialect(forward, url, secret)
        self._place = (str(self._database), forward.table.lower().removeprefix("public."))
        self._own = OwnColumns(self._database, self._columns, self._stated, has_zone=self._zone is not None)
        self._plan: Plan | None = None
        self._planned_at = 0.0
        self._refused_at = -inf
        self._lock = threading.Lock()  # an inspection can run beside a call
        self._former_lock = threading.Lock()  # of the table that this one has replaced in a reload
        self._is_newly_loaded = True
        self._is_conversion_due = False
        self.skip_empty_calls(self._sources.read)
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

    def take_over(self, former: Destination) -> None:
        super().take_over(former)
        self._is_newly_loaded = True
        if isinstance(former, Table) and former is not self:
            self._former_lock = former._lock
            former._planned_at = -inf

    def compare_with(self, destinations: Iterable[Destination]) -> None:
        self._own.disputes = {
            name: other.forward.name
            for other in destinations
            if isinstance(other, Table) and other._place == self._place
            for name, kind in other._stated.items()
            if (own := self._stated.get(name, kind)) is not kind and not (own in NUMBERS and kind in NUMBERS)
        }

    def prepare(self) -> list[str]:
        return self._inspect(may_convert=True)

    def inspect(self) -> list[str]:
        return self._inspect(may_convert=False)

    def _inspect(self, may_convert: bool) -> list[str]:
        with self._lock:
            try:
                shape = None if self._database.is_missing() else self._read_shape()
                if may_convert:
                    shape = self._convert(shape)
                elif shape:
                    self._own.plan_conversions(shape)
                if shape is None:
                    self._design([])
                    return ["the first message will create the table"]
                self._plan = None
                plan = self._make_plan(self._own.fill_in_kinds(shape, []), [])
                notes = [f"the column {name} will be added with its first value" for name in plan.pending]
                filled = [writer.name for writer in plan.writers]
                for note in self._database.describe_misread_times(plan.shape, filled):
                    notes.append(note)
                    if may_convert:  # `check` prints the note itself
                        self.warn_once(note)
                return notes if plan.key else [*notes, self._describe_repeats()]
            except DestinationRefused as error:
                raise Unavailable(str(error)) from None
            finally:
                self._database.close()

    # ---- inserting

    def _save(self, forwarded_messages: list[Message]) -> None:
        try:
            with self.record_call(len(forwarded_messages)) as tally, self._lock:
                batch = [values for values in map(self._sources.read, forwarded_messages) if values]
                tally.saved = len(batch)
                self._insert_or_look_again(batch)
        finally:
            self._release()

    def _insert_or_look_again(self, batch: list[Values]) -> None:
        now = monotonic()
        plan = self._plan
        if plan is not None and now - self._planned_at < SHAPE_SECONDS:
            if self._choose_kinds(plan.pending, batch) or self._own.needs_change(plan.shape, batch):
                self._insert(self._renew_plan(batch), batch)
                return
            try:
                self._insert(plan, batch)
                return
            except Unavailable as error:
                if isinstance(error, TimedOut):
                    raise
            except (Reject, DestinationRefused):
                if now - self._refused_at < REFUSAL_SECONDS:
                    raise
                self._refused_at = now
        self._planned_at = now
        self._insert(self._renew_plan(batch), batch)

    def _renew_plan(self, batch: list[Values]) -> Plan:
        self._plan = None
        shape = self._extend(self._convert(self._read_shape()) or self._create(batch), batch)
        self._plan = self._make_plan(shape, batch)
        if not self._plan.key:
            self.warn_once(self._describe_repeats())
        return self._plan

    def _insert(self, plan: Plan, batch: list[Values]) -> None:
        for writer in plan.writers:
            writer.nulls = 0
        rows = [self._make_row(plan, values) for values in batch]
        self._database.save(plan.shape, plan.key, rows)
        self._record_rows(plan, rows, batch)

    def _record_rows(self, plan: Plan, rows: list[dict[str, Any]], batch: list[Values]) -> None:
        empty = self.empty_columns
        if self.latest_row is None:
            empty = [*(writer.name for writer in plan.writers), *plan.pending]
        self.empty_columns = [name for name in empty if all(row.get(name) is None for row in rows)]
        self.latest_row = rows[-1]
        for writer in plan.writers:
            if writer.nulls:
                self.record_nulls(writer.name, writer.latest_null, writer.nulls)
        for name, source in plan.pending.items():
            self.nulls += sum(is_failed_reading(values[source]) for values in batch)
            self.warn_once(f"no payload has had a value for {source} yet, so there is no column {name}")

    def _make_row(self, plan: Plan, values: Values) -> dict[str, Any]:
        row: dict[str, Any] = {}
        if plan.binary_column is not None:
            row[plan.binary_column] = None
        for writer in plan.writers:
            name = writer.name
            source = writer.source
            value = values[source]
            if value is Absent.FIELD:
                self.warn_once(f"a payload has no {source}, so its {name} is NULL; this is said only once")
                value = None
            elif source == PAYLOAD and plan.binary_column is not None and not is_text(value):
                row[plan.binary_column] = value
                value = None
            if writer.text_column is not None:
                value, row[writer.text_column] = writer.split(value)
            row[name] = None if value is None else writer.convert(value, values)
        return row

    # ---- the table

    def _read_shape(self) -> Shape | None:
        with self._database.transaction() as connection:
            return self._database.read_shape(connection)

    def _read_shape_after(self, error: Exception) -> Shape | None:
        """Read the table after a change has failed, because another node may just have made that change."""
        return None if isinstance(error, TimedOut) else self._read_shape()

    def _convert(self, shape: Shape | None) -> Shape | None:
        """Give the columns their stated types, once for each start or reload. Return the new shape."""
        if self._is_newly_loaded:
            self._is_newly_loaded = False
            self._is_conversion_due = True
            self._own.forget()
        if self._is_conversion_due and shape:
            self._plan = None
            for name in self._own.plan_conversions(shape):
                with self._former_lock:  # its last call still inserts the former type
                    self._own.convert(shape, name)
                self.doubts.pop(name, None)
                shape = self._read_shape() or shape
        self._is_conversion_due = False
        return shape

    def _extend(self, shape: Shape, batch: list[Values]) -> Shape:
        """Add the columns that the batch needs, and return the new shape."""
        shape = self._add_columns(shape, self._choose_kinds(self._find_pending(shape), batch), batch)
        text_columns = dict.fromkeys(self._own.find_text_columns(shape, batch), Kind.TEXT)
        return self._add_columns(shape, text_columns, batch)

    def _add_columns(self, shape: Shape, kinds: dict[str, Kind], batch: list[Values]) -> Shape:
        database = self._database
        for name, kind in kinds.items():
            try:
                with database.transaction() as connection:
                    database.add_column(connection, shape, name, kind)
            except (DestinationRefused, Unavailable) as error:
                if (present := self._read_shape_after(error)) and name in present.columns:
                    continue
                if isinstance(error, Unavailable):
                    raise
                raise Unavailable(f"cannot add the column {name} to {self}: {error}") from None
            log.info("forward %s has run %s", self.forward.name, database.format_addition(shape, name, kind))
        if kinds:
            shape = self._read_shape() or shape
        return self._own.fill_in_kinds(shape, batch)

    def _create(self, batch: list[Values]) -> Shape:
        database = self._database
        try:
            with database.transaction() as connection:
                self._own.forget()
                kinds, key = self._design(batch)
                types = database.create(connection, kinds, key)
                shape = database.read_shape(connection)
        except (DestinationRefused, Unavailable) as error:
            if present := self._read_shape_after(error):
                return present
            if isinstance(error, Unavailable):
                raise
            raise Unavailable(f"cannot create {self}: {error}") from None  # it is no fault of a message
        if shape is None:
            raise Unavailable(f"{self} is neither a table nor a view")
        log.info("forward %s has created %s, with the columns %s", self.forward.name, self, types)
        return shape

    def _design(self, batch: list[Values]) -> tuple[dict[str, Kind], list[str]]:
        """Return the columns of a new table, and its primary key."""
        if found := UNFILLED.search(self.forward.table + sqlite_path(self.forward.to)):
            raise Unavailable(f"{found[0]} would not be filled in {self}; put the value in `columns`")
        columns = dict(self._columns)
        for source in (TIME, KEY):
            if source not in columns.values():
                if match_name(source, list(columns)) is None:
                    columns = {source: source} | columns
                elif source == KEY:
                    raise Unavailable(f'{self} needs a key: add a column with the source "{KEY}"')
        kinds = self._choose_kinds(columns, batch)
        if self._database.HAS_UNTYPED_COLUMNS:
            kinds = dict.fromkeys(columns, Kind.OTHER) | kinds
        if PAYLOAD in columns.values():
            kinds.setdefault(BINARY_PAYLOAD, Kind.BYTES)
        # With the time first, inserts touch only the end of the index, and the table can be partitioned.
        names = {source: name for name, source in columns.items()}
        return kinds, [names[source] for source in (TIME, KEY) if source in names]

    def _choose_kinds(self, columns: dict[str, str], batch: list[Values]) -> dict[str, Kind]:
        """Leave out the columns for which neither the settings nor a value show a type."""
        kinds = {}
        for name, source in columns.items():
            if stated := self._stated.get(name.lower()):
                kinds[name] = stated
            elif not is_field(source):
                kinds[name] = SOURCE_KINDS.get(source, Kind.TEXT)
            elif seen := find_present(source, batch):
                kind = choose_kind(seen, has_zone=self._zone is not None)
                is_untyped = kind is Kind.TEXT and self._database.HAS_UNTYPED_COLUMNS
                kinds[name] = Kind.OTHER if is_untyped else kind
        return kinds

    def _find_pending(self, shape: Shape) -> dict[str, str]:
        return self._find_missing(list(shape.columns)) if shape.may_alter else {}

    def _find_missing(self, names: list[str]) -> dict[str, str]:
        return {name: source for name, source in self._columns.items() if not match_name(name, names)}

    def _describe_missing(self, shape: Shape, missing: dict[str, str], batch: list[Values]) -> str:
        kinds = self._choose_kinds(missing, batch)
        additions = (
            self._database.format_addition(shape, name, kinds.get(name, Kind.NUMBER)) for name in missing
        )
        caveat = "" if len(kinds) == len(missing) else " (with another type if the values are not numbers)"
        return (
            f"{self} has no column {' or '.join(map(quote, missing))} to write to; "
            f"change `columns`, or let the table's owner run `{'; '.join(additions)}`{caveat}"
        )

    def _make_plan(self, shape: Shape, batch: list[Values]) -> Plan:
        """Raise Unavailable if no message could fit the table."""
        columns = {name: column for name, column in shape.columns.items() if not column.is_generated}
        names = list(columns)
        pending = self._find_pending(shape)
        if (absent := self._find_missing(names)) != pending:
            raise Unavailable(self._describe_missing(shape, absent, batch))
        sources = {
            found: source for wanted, source in self._columns.items() if (found := match_name(wanted, names))
        }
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
        key = sorted(next(keys, []), key=lambda name: sources[name] != KEY)
        filled = [*sources, binary_column] if binary_column else list(sources)
        if missing := self._database.find_missing_privileges(shape, filled, key):
            raise Unavailable(f"permission denied for {self}; the user needs {', '.join(missing)}")
        self._forget_altered(shape)
        writers = [
            CellWriter(
                self._database,
                shape,
                name,
                source,
                self._stated.get(name.lower()),
                self._zone,
                self.record_doubt,
                self._own.name_text_column(name),
                self._own.advise(shape, name),
                is_unfit_null=self.forward.unfit == "null",
            )
            for name, source in sources.items()
        ]
        return Plan(shape, writers, pending, key, binary_column)

    def _forget_altered(self, shape: Shape) -> None:
        """Drop the doubts about the columns whose type has changed."""
        kinds = {name: column.kind for name, column in shape.columns.items()}
        for name, column in shape.columns.items():
            if column.is_untyped and column.kind is Kind.OTHER and name in self._known_kinds:
                kinds[name] = self._known_kinds[name]  # SQLite shows it only with the column's next value
        self.doubts = {
            name: text for name, text in self.doubts.items() if kinds.get(name) is self._known_kinds.get(name)
        }
        self._known_kinds = kinds

    def _describe_repeats(self) -> str:
        return (
            f"{self} cannot exclude repeats, so a crash or a lost connection can insert a message twice; "
            f"to prevent that, add a text column {KEY} with a unique index (in a partitioned table or a "
            f'hypertable, the index also needs the time column, so give that the source "{TIME}")'
        )
