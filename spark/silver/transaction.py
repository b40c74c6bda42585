"""Change several tables together, so that a crash never loses or repeats a row.

Tasks write files into OUT/_staging/decode. The transaction commits by writing a journal, which says where
the files go and what they replace. Before that nothing is visible, and the batch can be decoded again with
other rules. After that `recover` finishes the job; each of its steps can be repeated.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Literal

import pyarrow as pa
from pyspark.sql import SparkSession
from pyspark.sql.pandas.types import from_arrow_schema

from spark.session import crash_point, wait_for_compaction
from spark.silver.ddl import Type
from spark.silver.scan import files_of_hour, pack, row_groups
from spark.silver.staging import POINTS_TABLE, SHARED_TABLES, StagedFile, file_schema
from spark.silver.tables import wide_table
from spark.silver.tasks import Rewrite, rewrite
from spark.storage import Location, move, remove_tree, sync, write_whole
from spark.tables import Batch, DeltaLakeTable, Hour, ParquetTable, Staged, Table, delta_lake, open_table
from spark.tasks import run_tasks

JOURNAL = "silver/_journal.json"
STAGING = "_staging/decode"
LOCAL_TIMESTAMP = re.compile(r'"(type|elementType|valueType)":"timestamp_ntz"')  # in a Spark schema as JSON


class Catalog:
    """The output tables of decode. They stay open, because opening a Delta table replays its log."""

    def __init__(self, out: Location, layout: str | None) -> None:
        self.out = out
        self.tables = {POINTS_TABLE: open_table(out, POINTS_TABLE, layout)}
        self.layout = self.tables[POINTS_TABLE].layout

    def __getitem__(self, key: str) -> Table:
        """Return a shared table or the table of a rule. A new table gets the layout of silver/points."""
        if key not in self.tables:
            table = open_table(self.out, key) if key in SHARED_TABLES else wide_table(self.out, key)
            self.tables[key] = table if table.exists() else open_table(self.out, table.name, self.layout)
        return self.tables[key]


class Transaction(ExitStack):
    """Collects changes until `commit`. Use it in a `with` statement, which releases its lock."""

    def __init__(self, catalog: Catalog, batch: Batch) -> None:
        super().__init__()
        self.catalog = catalog
        self.batch = batch
        self.folder = catalog.out / STAGING
        self.files: list[StagedFile] = []
        self.kinds: dict[str, Type] = {}  # the `value` type of each rule afterwards
        self.replaced: dict[str, Hour | Literal["all"]] = {}
        self.extended: set[str] = set()  # Delta tables whose `value` gains fields without a rewrite
        self.texts: dict[str, str] = {}  # small files to write, by path below OUT
        self.obsolete: list[str] = []  # folders to remove
        self.is_locked = False
        remove_tree(self.folder)
        self.folder.mkdir(parents=True, exist_ok=True)

    def lock_compaction(self) -> None:
        """Call this before listing files that the transaction will replace."""
        if not self.is_locked:
            wait_for_compaction(self, self.catalog.out)
            self.is_locked = True

    def rewrite(self, session: SparkSession | None, jobs: Iterable[Rewrite]) -> None:
        packed = pack(jobs, lambda job: sum(group.rows for group in row_groups(job.files, ())))
        for files in run_tasks(session, [partial(rewrite, self.folder, jobs) for jobs in packed]):
            self.files += files

    def commit(self) -> None:
        # silver/points goes last: its progress tells other jobs which messages are decoded.
        keys = sorted({*(file.table for file in self.files), *self.replaced} - {POINTS_TABLE})
        journal = {
            "batch": self.batch,
            "tables": [self._entry(key) for key in [*keys, POINTS_TABLE]],
            "texts": self.texts,
            "obsolete": self.obsolete,
        }
        sync(self.folder)
        crash_point("before journal")
        text = json.dumps(journal)
        write_text(self.catalog.out / JOURNAL, text)
        apply(self.catalog, json.loads(text))

    def _entry(self, key: str) -> dict[str, Any]:
        table = self.catalog[key]
        schema = pa.schema(
            [*file_schema(key, self.kinds.get(key)), ("date", pa.date32()), ("hour", pa.int32())]
        )
        return {
            "key": key,
            "name": table.name,
            "layout": table.layout,
            "place": table.new_place(self.batch),
            "schema": from_arrow_schema(schema, prefer_timestamp_ntz=True).json(),
            "extends": key in self.extended,
            "replace": self.replaced.get(key),
            "files": [(*file.hour, file.file.name) for file in self.files if file.table == key],
        }


def repair(catalog: Catalog, keys: Iterable[str]) -> None:
    """Correct the tables that earlier versions wrote."""
    for key in keys:
        if catalog[key].needs_repair():
            with ExitStack() as locks:
                wait_for_compaction(locks, catalog.out)
                catalog[key].repair()


def recover(catalog: Catalog) -> None:
    """Finish the transaction that an earlier run committed, if there is one."""
    if (catalog.out / JOURNAL).exists():
        journal = json.loads((catalog.out / JOURNAL).read_bytes())
        for entry in journal["tables"]:
            catalog.tables[entry["key"]] = open_table(catalog.out, entry["name"], entry["layout"])
        catalog.layout = catalog[POINTS_TABLE].layout
        with ExitStack() as locks:
            wait_for_compaction(locks, catalog.out)
            apply(catalog, journal)


def apply(catalog: Catalog, journal: dict[str, Any]) -> None:
    batch = Batch(*journal["batch"])
    out = catalog.out
    *others, points = journal["tables"]
    for name in journal["obsolete"]:
        remove_tree(out / name)
    for entry in others:
        publish(catalog, entry, batch)
    for name, text in journal["texts"].items():
        write_text(out / name, text)
    crash_point("after wide")
    publish(catalog, points, batch)
    crash_point("after points")
    (out / JOURNAL).unlink()
    remove_tree(out / STAGING)


def publish(catalog: Catalog, entry: dict[str, Any], batch: Batch) -> None:
    table = catalog[entry["key"]]
    if table.is_done(batch):
        return
    replace: Any = tuple(entry["replace"]) if isinstance(entry["replace"], list) else entry["replace"]
    changed = set()
    if replace and isinstance(table, ParquetTable):
        old = table.files() if replace == "all" else files_of_hour(table, replace)
        for folder in {file.parent for file in old}:
            if folder.name != f"batch={entry['place']}":
                remove_tree(folder)
                changed.add(folder.parent)
                crash_point("after one is removed")
    for date, hour, name in entry["files"]:
        folder = table.folder(entry["place"], (date, hour))
        changed.add(folder)
        created = folder
        while isinstance(created, Path) and not created.exists():
            created = created.parent
            changed.add(created)
        folder.mkdir(parents=True, exist_ok=True)
        if not (folder / name).exists():
            move(catalog.out / STAGING / name, folder / name)
            crash_point("after one is moved")
    for folder in changed:
        sync(folder)
    if replace and isinstance(table, DeltaLakeTable) and LOCAL_TIMESTAMP.search(entry["schema"]):
        allow_local_timestamps(table)
    if entry.get("extends") and isinstance(table, DeltaLakeTable):
        add_fields(table, entry["schema"])
    table.commit(Staged(entry["place"], entry["schema"]), batch, replace=replace)
    if isinstance(table, DeltaLakeTable) and entry["key"] not in SHARED_TABLES:
        limit_statistics(table)


def add_fields(table: DeltaLakeTable, schema: str) -> None:
    """Let delta-rs merge the new fields of `value` into the table's schema. Old files read them as null."""
    delta = table.table()
    if delta is not None:
        fields = delta_lake().Schema.from_json(schema).fields
        delta.alter.add_columns([field for field in fields if field.name == "value"])


def limit_statistics(table: DeltaLakeTable) -> None:
    """Keep no statistics for `value`: with them, deltalake 1.6 cannot compact an array inside a struct."""
    setting = "delta.dataSkippingStatsColumns"
    delta = table.table()
    if delta is not None and setting not in delta.metadata().configuration:
        delta.alter.set_table_properties(
            {setting: "node,epoch,offset,received_at,event_time,topic,client_id"}
        )


def allow_local_timestamps(table: DeltaLakeTable) -> None:
    """deltalake enables TIMESTAMP_NTZ when it creates a table, but not when it changes the schema."""
    delta = table.table()
    if delta is not None and "timestampNtz" not in (delta.protocol().reader_features or ()):
        feature = delta_lake().TableFeatures.TimestampWithoutTimezone
        delta.alter.add_feature(feature, allow_protocol_versions_increase=True)


def write_text(file: Location, text: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    write_whole(file, text)
    sync(file.parent)
