"""Tell the pipeline's tables from other data that has the same name.

A Parquet table is marked by a file, and a Delta or Iceberg table by a property. Releases up to 0.4.0 marked
nothing, so their tables are recognized by their columns.
"""

from __future__ import annotations

import re
from collections.abc import Collection

from spark.errors import Foreign
from spark.storage import MARK_FILE, Location, list_files
from spark.tables.base import MARK_PROPERTY, Table, struct_type

_OF_SERIES = {"topic", "tags", "meter", "assumed_resets", "ignored_readings", "unexplained"}
_OF_METERS = _OF_SERIES | {"numbers", "hash_before", "hash_after", "steady_increase", "small_falls"}
_OF_METERS |= {"last_nonzero", "unexpected_fall", "excess_rise", "max_per_hour", "zero_second"}
# Columns that an unmarked table may lack, by the start of its name. List here each column that a table gains.
LATER_COLUMNS = {
    "silver/": {"extra", "record_checksum"},
    "gold/audit": {"deleted"},
    "gold/blocks/": {"deleted"},
    "gold/readings": {"tags", "meter", "record", "keeps_repeats", "max_per_hour"},
    "gold/quality": {"least_lag", "most_lag", "candidates"},
    "gold/intervals": _OF_METERS
    | {"carried", "carried_unexplained", "misread"}
    | {"zeros", "doubtful_step", "mean_by_time", "area", "area_seconds", "lead_seconds"},
    "gold/sensor_days": _OF_METERS | {"pauses", "doubtful", "usual_step", "largest_excess", "increase"},
    "gold/values": {"misread"},
    "gold/facts": {"misread"},
    "gold/field_": {"recent", "oldest", "stalled"},
    "gold/latest": _OF_SERIES
    | {"doubtful_step", "doubtful_at", "usual_step", "increase", "steady_increase", "small_falls"},
}
# Up to 0.3.0, a killed job could leave the first files of a Delta table without a log.
UNCOMMITTED_FILE = re.compile(r"data/[0-9a-f]{8}-\d+-[0-9a-f-]{36}/")


def foreign(place: object, reason: str) -> Foreign:
    return Foreign(
        f"{place} does not belong to this pipeline: {reason}. "
        "Move it away, or choose another `out` or `database`"
    )


def visible_files(folder: Location) -> list[str]:
    """Return the files below *folder* that readers of a table do not skip."""
    return sorted(name for name in list_files(folder) if "/." not in f"/{name}" and "/_" not in f"/{name}")


def check_vacant(folder: Location) -> None:
    """Raise Foreign unless a new table can have *folder* to itself."""
    if folder.exists() and not folder.is_dir():
        raise foreign(folder, "it is a file")
    if files := [name for name in visible_files(folder) if not UNCOMMITTED_FILE.match(name)]:
        raise foreign(folder, f"it contains {files[0]}")


def check_columns(table: Table, place: object, stored: Collection[str], is_marked: bool) -> None:
    """Raise Foreign unless *stored* are the columns of *table*.

    A mark can outlast CREATE OR REPLACE, so a marked table must still have most of its columns.
    """
    expected = set(struct_type(table.session, table.definition.columns).names)
    expected -= {
        name for start, later in LATER_COLUMNS.items() if table.name.startswith(start) for name in later
    }
    missing = sorted(expected - set(stored))
    if len(missing) > (len(expected) // 2 if is_marked else 0):
        raise foreign(place, f"it lacks the columns {', '.join(missing)}")


def check_table(table: Table, place: object, may_be_unmarked: bool) -> None:
    """Raise Foreign unless the stored *table* is the pipeline's."""
    if (columns := table.identifying_columns()) is None:
        return
    is_marked = table.is_marked()
    check_columns(table, place, columns, is_marked)
    if not is_marked and not may_be_unmarked:
        mark = f"file {MARK_FILE}" if table.format == "parquet" else f"property {MARK_PROPERTY}"
        raise foreign(place, f"it lacks the {mark}, which lets the pipeline overwrite it")
