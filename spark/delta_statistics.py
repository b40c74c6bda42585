"""The statistics that a Delta table keeps for each file. Readers skip files by them, so they must be exact.

Executors write the files, and delta-rs computes statistics only for files that it writes itself.
"""

from __future__ import annotations

import datetime as dt
import json
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import parquet

from spark.storage import Location

if TYPE_CHECKING:
    from deltalake import DeltaTable

MAX_BOUNDS_CHARACTERS = 256


def statistics(file: Location) -> str:
    """Return the row count of a Parquet file, and null counts and bounds of its simple columns, as JSON."""
    with file.open("rb") as stream:
        footer = parquet.read_metadata(stream)
    found: dict[str, Any] = {"numRecords": footer.num_rows, "minValues": {}, "maxValues": {}, "nullCount": {}}
    groups = [footer.row_group(number) for number in range(footer.num_row_groups)]
    for index in range(footer.num_columns):
        name = footer.schema.column(index).path
        parts = [group.column(index).statistics for group in groups]
        # Readers take a column that has bounds but no null count to have no nulls.
        if "." in name or not parts or not all(part and part.has_null_count for part in parts):
            continue
        found["nullCount"][name] = sum(part.null_count for part in parts)
        if bounds := _bounds(parts):
            found["minValues"][name], found["maxValues"][name] = bounds
    return json.dumps(found)


def _bounds(parts: list[parquet.Statistics]) -> tuple[int | str, int | str] | None:
    if not all(part.has_min_max for part in parts):
        return None
    try:
        low = min(part.min for part in parts)
        high = max(part.max for part in parts)
        if isinstance(low, dt.datetime):  # Delta keeps milliseconds, so round outwards
            low = _timestamp(low)
            high = _timestamp(high + dt.timedelta(microseconds=999))
    except (OverflowError, ValueError):  # a year that Python cannot represent
        return None
    is_short = len(f"{low}{high}") <= MAX_BOUNDS_CHARACTERS
    return (low, high) if type(low) in (int, str) and is_short else None


def _timestamp(moment: dt.datetime) -> str:
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def files_without_null_counts(table: DeltaTable) -> list[str]:
    """Return the paths of files whose statistics mislead readers, as those of 0.1.0 and 0.2.0 do."""
    actions = pa.table(table.get_add_actions(flatten=True))
    if "min.offset" not in actions.column_names:
        return []
    is_wrong = pc.is_valid(actions["min.offset"])
    if "null_count.offset" in actions.column_names:
        is_wrong = pc.and_(is_wrong, pc.is_null(actions["null_count.offset"]))
    paths: list[str] = actions["path"].cast(pa.string()).filter(is_wrong).to_pylist()
    return paths
