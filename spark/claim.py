"""Check all places that the jobs write to before the first write, and mark them as the pipeline's."""

from __future__ import annotations

from pathlib import Path

from spark.errors import Foreign, Refused
from spark.gold.tables import GOLD_TABLES
from spark.schema import KINDS
from spark.silver.tables import Silver
from spark.storage import FOLDER_MODE, is_marked, list_files, make_folder, mark
from spark.tables import BRONZE_TABLES, GAPS_TABLE, LINES_TABLE
from spark.tables.base import Table
from spark.tables.lake import BRONZE, DERIVED, Lake
from spark.tables.ownership import foreign

STATE_FOLDERS = (
    *(f"_checkpoints/ingest-{kind}" for kind in KINDS),
    *(f"bronze/_deleted-{kind}" for kind in KINDS),
    *("_checkpoints/report-live", "_staging", "_schemas", "silver/_decoded", "gold/_computed", "gold/_days"),
    *("gold/_sensors", "gold/_facts", "_checkpoints/compact"),
)


def check_places(lake: Lake) -> None:
    """Raise Foreign if other data has the place of a table, or of the jobs' state."""
    if lake.root.exists() and not lake.root.is_dir():
        raise foreign(lake.root, "it is a file")
    if not is_marked(lake.root) and not lake.predates_marks():
        for folder in (lake.root / name for name in STATE_FOLDERS):
            if (files := list_files(folder)) and not is_marked(lake.root):  # another job may just have begun
                raise foreign(folder, f"it contains {min(files)}")
    _open_tables(lake)


def mark_places(lake: Lake) -> None:
    """Mark the tables of an earlier release, and then the root, after which tables need their mark."""
    if lake.predates_marks():
        with lake.locked(DERIVED, BRONZE):
            if (tables := _open_tables(lake)) is None:
                return
            for table in tables:
                if table.identifying_columns() is not None and not table.is_marked():
                    table.mark()
    if isinstance(lake.root, Path):
        make_folder(lake.root, FOLDER_MODE)
    mark(lake.root)


def _open_tables(lake: Lake) -> list[Table] | None:
    """Return None if this session cannot open them all. That stops only the jobs that need such a table."""
    try:
        definitions = (*GOLD_TABLES.values(), *BRONZE_TABLES.values(), LINES_TABLE, GAPS_TABLE)
        return [*map(lake.table, definitions), *Silver(lake).all_tables()]
    except Foreign:
        raise
    except Refused:
        return None
