"""The statistics that a Delta table keeps for each file. Readers skip files by them, so they must be exact.

Executors write the files, and delta-rs computes statistics only for files that it writes itself.
"""

from __future__ import annotations

import datetime as dt
import json
import math
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import parquet

from spark.storage import Location

if TYPE_CHECKING:
    from deltalake import DeltaTable

MAX_BOUNDS_CHARACTERS = 256


def statistics(file: Location) -> str:
    """Return the row count of a Parquet file, and null counts and bounds of its simple columns, as JSON.

    A file gets bounds for all its columns or for none. Where only some have them, a filter on another
    finds no rows if delta-rs reads the table with pyarrow 26 or earlier.
    """
    with file.open("rb") as stream, parquet.ParquetFile(stream) as content:
        columns = _column_statistics(content.metadata)
        null_counts = {name: sum(part.null_count for part in parts) for name, parts in columns.items()}
        rows = content.metadata.num_rows
        found: dict[str, Any] = {"numRecords": rows, "nullCount": null_counts}
        bounds = {
            field.name: _bounds(columns.get(field.name, []))
            for field in content.schema_arrow
            if _is_ordered(field.type) and null_counts.get(field.name) != rows
        }
        known = {name: pair for name, pair in bounds.items() if pair}
        if known and known == bounds and not _has_nan(content):
            found["minValues"] = {name: low for name, (low, _) in known.items()}
            found["maxValues"] = {name: high for name, (_, high) in known.items()}
    return json.dumps(found)


def _column_statistics(footer: parquet.FileMetaData) -> dict[str, list[parquet.Statistics]]:
    """Return the statistics of each row group for the simple columns whose nulls are counted."""
    groups = [footer.row_group(number) for number in range(footer.num_row_groups)]
    columns = {}
    for index in range(footer.num_columns):
        column = footer.schema.column(index)
        parts = [group.column(index).statistics for group in groups]
        # Readers take a column that has bounds but no null count to have no nulls.
        if column.path == column.name and parts and all(part and part.has_null_count for part in parts):
            columns[column.name] = parts
    return columns


def _is_ordered(kind: pa.DataType) -> bool:
    """Return whether readers expect bounds for a column of this type."""
    is_collection = pa.types.is_nested(kind) and not pa.types.is_struct(kind)
    return not (is_collection or pa.types.is_binary(kind) or pa.types.is_large_binary(kind))


def _has_nan(content: parquet.ParquetFile) -> bool:
    """Look at the values, because the bounds in the footer leave NaN out."""
    names = [field.name for field in content.schema_arrow if pa.types.is_floating(field.type)]
    batches = content.iter_batches(columns=names) if names else ()
    return any(pc.any(pc.is_nan(column)).as_py() for batch in batches for column in batch.columns)


def _bounds(parts: list[parquet.Statistics]) -> tuple[float | str, float | str] | None:
    parts = [part for part in parts if part.num_values]
    if not parts or not all(part.has_min_max for part in parts):
        return None
    try:
        low = min(part.min for part in parts)
        high = max(part.max for part in parts)
        if isinstance(low, dt.datetime):  # Delta keeps milliseconds, so round outwards
            return _timestamp(low), _timestamp(high + dt.timedelta(microseconds=999))
    except (OverflowError, ValueError):  # a year that Python cannot represent
        return None
    if isinstance(low, dt.date):
        return low.isoformat(), high.isoformat()
    is_number = isinstance(low, int | float) and math.isfinite(low) and math.isfinite(high)
    is_short_text = isinstance(low, str) and len(low) + len(high) <= MAX_BOUNDS_CHARACTERS
    return (low, high) if is_number or is_short_text else None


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
