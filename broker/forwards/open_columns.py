"""Give a column its type when the values show it, so that the order of the devices does not matter.

A column is *open* if a forward has created it for a field that had no value yet, or only text. While it is
empty, it can take any type. Later only a number changes it, and its text then moves to a second column.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from broker.errors import DestinationRefused, Unavailable
from broker.forwards.databases import MAX_POSTGRESQL_NAME_BYTES, Database, Shape, match_name
from broker.forwards.sources import Absent, Values, is_field
from broker.forwards.values import NUMBER_TYPES, Kind, choose_kind, is_failed_reading
from broker.runtime.timing import monotonic

log = logging.getLogger("broker.forwards")


class Evidence(NamedTuple):
    """What one batch shows about a column."""

    name: str
    kind: Kind
    displaces_text: bool


class Refusal(NamedTuple):
    """When the database refused a change. Each attempt locks the table, so the pauses double."""

    first_at: float
    latest_at: float

    @property
    def retry_at(self) -> float:
        return 2 * self.latest_at - self.first_at


def find_present(source: str, batch: list[Values]) -> list[Any]:
    values = (each[source] for each in batch)
    return [each for each in values if not (each is None or each is Absent.FIELD or is_failed_reading(each))]


class OpenColumns:
    """*columns* has the sources by column, and *stated* the types by lower-case name."""

    def __init__(
        self, database: Database, columns: Mapping[str, str], stated: Mapping[str, Kind], has_zone: bool
    ) -> None:
        self._database = database
        self._columns = columns
        self._stated = stated
        self._has_zone = has_zone
        self._examined: set[Evidence] = set()
        self._refused: dict[Evidence, Refusal] = {}
        self._kinds: dict[str, Kind] = {}  # of the open columns, whose type SQLite cannot declare afterwards

    def forget(self) -> None:
        """Call this if the table may have changed."""
        now = monotonic()
        self._examined = {evidence for evidence, refusal in self._refused.items() if now < refusal.retry_at}
        self._kinds.clear()

    def name_text_column(self, name: str) -> str | None:
        """Return the name for the text of a column of numbers, or None if that is taken or too long."""
        text_name = f"{name}_text"
        is_taken = match_name(text_name, list(self._columns))
        return None if is_taken or len(text_name.encode()) > MAX_POSTGRESQL_NAME_BYTES else text_name

    def needs_change(self, shape: Shape, batch: list[Values]) -> bool:
        return any(self._find_evidence(shape, batch))

    def settle(self, shape: Shape, batch: list[Values]) -> Shape:
        """Prepare the table for the batch, and return its new shape. Raise Unavailable."""
        shape = self._apply_kinds(shape)
        while evidence := next(self._find_evidence(shape, batch), None):
            failure = None
            try:
                self._change(shape, evidence)
            except (Unavailable, DestinationRefused) as error:
                if isinstance(error, Unavailable) and not self._database.DECLARES_LATE_TYPES:
                    raise
                failure = error
            with self._database.transaction() as connection:  # in an outage, this fails too
                shape = self._apply_kinds(self._database.read_shape(connection) or shape)
            self._examined.add(evidence)
            if failure:
                now = monotonic()
                first_at, _ = self._refused.get(evidence, (now, now))
                self._refused[evidence] = Refusal(first_at, now)
                log.warning("cannot change the column %s of %s yet: %s", evidence.name, shape.name, failure)
            else:
                self._refused.pop(evidence, None)
        return shape

    def _apply_kinds(self, shape: Shape) -> Shape:
        for name, column in shape.columns.items():
            if column.is_open and name in self._kinds:
                shape.columns[name] = column._replace(kind=self._kinds[name], is_open=False)
        return shape

    def _find_evidence(self, shape: Shape, batch: list[Values]) -> Iterator[Evidence]:
        for wanted, source in self._columns.items():
            if shape.is_marked and is_field(source) and (name := match_name(wanted, list(shape.columns))):
                evidence = self._read_evidence(shape, name, source, batch)
                if evidence and evidence not in self._examined:
                    yield evidence

    def _read_evidence(self, shape: Shape, name: str, source: str, batch: list[Values]) -> Evidence | None:
        column = shape.columns[name]
        stated = self._stated.get(name.lower())
        if column.is_open and stated is not Kind.TEXT and (seen := find_present(source, batch)):
            kind = stated or choose_kind(seen, self._has_zone)
            is_certain = stated is not None or any(type(each) in NUMBER_TYPES for each in seen)
            return Evidence(name, kind, displaces_text=kind is Kind.NUMBER and is_certain)
        if column.kind is Kind.NUMBER and stated is None:
            text_name = self.name_text_column(name)
            texts = (each[source] for each in batch if type(each[source]) in (str, dict, list))
            if text_name and text_name not in shape.columns and not all(map(is_failed_reading, texts)):
                return Evidence(text_name, Kind.TEXT, displaces_text=False)
        return None

    def _change(self, shape: Shape, evidence: Evidence) -> None:
        database = self._database
        name, kind, displaces_text = evidence
        if name in shape.columns and kind is Kind.TEXT and database.DECLARES_LATE_TYPES:
            return
        with database.transaction() as connection:
            if name not in shape.columns:
                database.add_column(connection, shape, name, kind)
                return
            stored = database.read_stored_kind(connection, shape, name)
            if stored is None:
                database.declare_type(connection, shape, name, kind)
            elif stored is Kind.TEXT and displaces_text and (text_name := self.name_text_column(name)):
                if text_name not in shape.columns:
                    database.add_column(connection, shape, text_name, Kind.TEXT)
                elif database.would_overwrite(connection, shape, name, text_name):
                    raise DestinationRefused(f"{text_name} holds other values")
                log.warning("moving the text in the column %s of %s to %s", name, shape.name, text_name)
                database.move_text(connection, shape, name, text_name)
                database.declare_type(connection, shape, name, kind)
            else:
                kind = stored
        if kind is Kind.NUMBER or (kind is Kind.TIME and self._has_zone):
            self._kinds[name] = kind
