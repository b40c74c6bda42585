"""Convert the values of one column, and notice those that a query would misread."""

from __future__ import annotations

from collections.abc import Callable
from datetime import tzinfo
from functools import partial
from typing import Any

from broker.embedding.scalars import SCALAR_ERRORS
from broker.errors import Reject
from broker.forwards.databases import ConvertingDatabase, Database, Shape
from broker.forwards.documents import without_failed_readings
from broker.forwards.sources import TIME, Values, is_field
from broker.forwards.values import (
    CONVERTERS,
    NUMBER_TYPES,
    NUMBERS,
    QUOTED_NUMBER,
    Kind,
    is_failed_reading,
    place_in_zone,
    read_local_time,
    read_number,
    show_value,
    to_date,
    to_text,
)
from broker.forwards.zones import describe_missing_zone

TEXTS = (Kind.TEXT, Kind.OTHER)
# The other kinds of column that keep the values and the order of a stated type:
SUBSTITUTES = {
    Kind.INTEGER: NUMBERS,
    Kind.BOOLEAN: NUMBERS,
    Kind.TIME: TEXTS,
    Kind.DATE: TEXTS,
    Kind.JSON: TEXTS,
}


class CellWriter:
    """*on_doubt* gets the column's name, and a text for the problem list. *advice* names the remedy.

    Attributes:
        nulls: Counts the values that have become NULL. The caller resets it.
        latest_null: The reason for the latest of them.
        text_column: Takes the text that arrives for a column of numbers, if the table has such a column.
    """

    def __init__(
        self,
        database: Database,
        shape: Shape,
        name: str,
        source: str,
        stated: Kind | None,
        zone: tzinfo | None,
        on_doubt: Callable[[str, str], None],
        text_name: str | None,
        advice: str,
        is_unfit_null: bool,
    ) -> None:
        self.name = name
        self.source = source
        self.nulls = 0
        self.latest_null = ""
        self._database = database
        self._column = shape.columns[name]
        self._is_marked = shape.is_marked
        self._zone = zone
        self._on_doubt = on_doubt
        self._advice = advice
        self._is_unfit_null = is_unfit_null and self._column.is_nullable
        actual = self._column.kind
        has_text_column = shape.is_marked and actual is Kind.NUMBER and text_name in shape.columns
        self.text_column = text_name if has_text_column and is_field(source) else None
        self._kind = actual
        if stated and actual in (stated, Kind.OTHER, *SUBSTITUTES.get(stated, ())):
            self._kind = stated
        elif stated:
            self._doubt(f"takes {actual.value}, but `types` says {stated.name.lower()}; {self._advice}")
        self._convert = CONVERTERS[self._kind]
        if self._kind is Kind.DATE and zone is not None:
            self._convert = partial(to_date, zone)
        self._adapt = None if self._kind is actual else CONVERTERS[actual]
        self._may_be_local = self._kind is Kind.TIME and source != TIME
        self._is_watched = stated is None and is_field(source)
        if self._is_watched and self.text_column:
            fact = f"has had numbers and text, and keeps the text in {self.text_column}"
            remedy = "give the field a new column of text"
            if isinstance(database, ConvertingDatabase):
                remedy = 'state "text", which joins the two columns'
            self._ask_for_type(fact, "number", remedy)

    def split(self, value: Any) -> tuple[Any, str | None]:
        """Return the values for this column and for `text_column`. A quoted number goes to both."""
        if type(value) not in (str, dict, list) or is_failed_reading(value):
            return value, None
        try:
            text = to_text(value)
        except (ValueError, RecursionError):
            return value, None  # `convert` rejects it
        try:
            return self._convert(text), text
        except SCALAR_ERRORS:
            return read_number(text), text

    def convert(self, value: Any, values: Values) -> Any:
        """Raise Reject."""
        try:
            try:
                result = self._convert(self._add_zone(value, values) if self._may_be_local else value)
            except SCALAR_ERRORS:
                if not isinstance(value, dict | list):
                    raise
                result = self._convert(without_failed_readings(value))
                self._count_null(f"{self.source} contains nan or inf")
            if self._is_watched:
                self._compare(value)
            if self._adapt is not None:
                result = self._adapt(result)
        except (*SCALAR_ERRORS, RecursionError):
            shown = show_value(value)
            reason = f"{self.source} must be {self._kind.value} for the column {self.name}, got {shown}"
            if not (self._is_unfit_null or (self._column.is_nullable and is_failed_reading(value))):
                raise Reject(reason) from None
            self._count_null(reason)
            return None
        if self._is_unfit_null and self._database.is_too_large(self.name, result):
            self._count_null(
                f"{self.source} is too large for the column {self.name}, got {show_value(value)}"
            )
            return None
        return result

    def _count_null(self, reason: str) -> None:
        self.nulls += 1
        self.latest_null = reason

    def _add_zone(self, value: Any, values: Values) -> Any:
        if (local := read_local_time(value)) is None:
            return value
        if self._zone is None:
            raise Reject(f"the column {self.name} {describe_missing_zone(local)}")
        return place_in_zone(local, self._zone, values[TIME])

    def _compare(self, value: Any) -> None:
        """Look for a value that fits the column, but suggests another type."""
        kind = self._kind
        if kind in NUMBERS:
            if type(value) is str:
                self._ask_for_type(f"stores the text {value!r:.40} as a number", "number", "make it TEXT")
        elif kind is Kind.TEXT or (kind is Kind.OTHER and self._column.is_untyped):
            is_guess = self._is_marked or self._column.is_untyped
            is_quoted = is_guess and type(value) is str and QUOTED_NUMBER.fullmatch(value)
            if is_quoted or (type(value) in NUMBER_TYPES and kind is Kind.TEXT):
                fact = f"is for text, so max and ORDER BY can be wrong for numbers such as {value!s:.40}"
                self._ask_for_type(fact, "text", self._advice)

    def _ask_for_type(self, fact: str, type_name: str, remedy: str) -> None:
        self._is_watched = False
        self._doubt(
            f'{fact}; if that is intended, set types = {{ {self.name} = "{type_name}" }}, '
            f"and otherwise {remedy}"
        )

    def _doubt(self, text: str) -> None:
        self._on_doubt(self.name, f"the column {self.name} {text}")
