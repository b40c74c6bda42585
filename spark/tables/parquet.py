"""Parquet tables: folders of files by `date` and `hour`, which may also be registered in a catalog."""

from __future__ import annotations

import json
import uuid
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress

from pyarrow import ArrowInvalid
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.types import StructField, StructType

from spark.hours import days_of, folder_of, key_in, values_of
from spark.s3 import S3Path
from spark.status_line import show_table
from spark.storage import (
    Location,
    hadoop_path,
    is_marked,
    list_files,
    list_names,
    make_folder,
    mark,
    write_durably,
)
from spark.tables.base import Definition, Partition, column_ddl, literal, struct_type
from spark.tables.files import Files, FileTable, columns_in, is_data_file, read_files, write_files
from spark.tables.guest import refresh_in_host
from spark.tables.ownership import visible_files
from spark.tables.staging import Staging

SCHEMA_FILE = "_schema.json"  # exists once the schema has changed
MERGED_FILE_ROWS = 10_000  # in a table with an order, so that a merge copies few rows
SMALL_FILE_BYTES = 64 << 10
SORT_ORDER = ("date", "hour", "topic", "client_id", "node", "epoch", "offset")


class ParquetTable(FileTable):
    format = "parquet"
    can_add_fields = False  # pandas and DuckDB expect the same columns in all files

    @property
    def _has_batches(self) -> bool:
        """True if each write has a folder `batch=...` in its partitions."""
        return not self.name.startswith("gold/")

    def exists(self) -> bool:
        return self.path.is_dir()

    def create(self) -> None:
        make_folder(self.path)

    def schema(self) -> StructType:
        with suppress(FileNotFoundError):
            return StructType.fromJson(json.loads((self.path / SCHEMA_FILE).read_bytes()))
        return struct_type(self.session, self.definition.columns)

    def is_marked(self) -> bool:
        return is_marked(self.path)

    def mark(self) -> None:
        mark(self.path)

    def identifying_columns(self) -> Collection[str] | None:
        """Sample the first and the last file. A mark is enough, because replacing the folder removes it."""
        if self.is_marked() or not (names := visible_files(self.path)):
            return None
        files = list(filter(is_data_file, names))
        samples = []
        for name in {*files[:1], *files[-1:]}:
            with suppress(ArrowInvalid):
                inside = (field.name for field in columns_in(self.session, [self.path / name]))
                samples.append({*inside, *values_of(key_in(name))})
        return set.intersection(*samples) if samples else ()

    def find_whole(self, keys: Collection[str] | None = None) -> DataFrame | None:
        """Include the columns that other programs have added to some files."""
        if not (files := self._files(keys)):
            return None
        schema = self.schema()
        stored = columns_in(self.session, [self.path / name for names in files.values() for name in names])
        added = [field for field in stored if field.name not in schema.names]
        return self._read(files, StructType([*schema, *added]))

    def append(self, rows: DataFrame, label: str) -> None:
        self._write(self._conformed(rows), label, {})

    def overwrite(self, keys: Collection[str], rows: DataFrame | None) -> None:
        old = self._files(keys)
        if rows is not None or old:
            self._write(rows and self._conformed(rows, keeps_others=True), "", old)

    def merge(self, keys: Collection[str], rows: DataFrame, identity: Sequence[str]) -> None:
        old = self._files_near(self._files(keys), rows)
        stored = self._read(old, self.schema()) if any(old.values()) else None
        self._write(self._conformed(self._merged(stored, rows, identity)), "", old, is_partial=True)

    def _files_near(self, files: Files, rows: DataFrame) -> Files:
        """Return those of *files* that share a time with *rows*, and the small ones, which would pile up."""
        order = self.definition.order
        if not order or isinstance(self.path, S3Path) or all(len(sizes) == 1 for sizes in files.values()):
            return files
        schema = self.schema()
        kind = schema[order].dataType.simpleString()
        # As numbers, because a local time may be ambiguous.
        seconds = rows.selectExpr(f"bigint(timestamp({order}))").distinct().collect()
        times = ", ".join(f"{kind}(timestamp_seconds({second}L))" for (second,) in seconds)
        near = self._read(files, schema).where(f"{order} IN ({times or 'NULL'})")
        found = {name for (name,) in near.select("_metadata.file_name").distinct().collect()}
        chosen: Files = {}
        for key, sizes in files.items():
            small = max(*sizes.values(), 2 * SMALL_FILE_BYTES) / 2
            chosen[key] = {name: size for name, size in sizes.items() if name.rpartition("/")[2] in found}
            smallest = min(sizes, key=sizes.__getitem__)
            if sizes[smallest] < small:
                chosen[key][smallest] = sizes[smallest]
        return chosen

    def _add_columns(self, columns: list[StructField]) -> None:
        write_durably(self.path / SCHEMA_FILE, StructType([*self.schema(), *columns]).json())

    def add_fields(self, column: StructField) -> None:
        schema = StructType([column if field.name == column.name else field for field in self.schema()])
        write_durably(self.path / SCHEMA_FILE, schema.json())

    def replace(self, rows: DataFrame) -> None:
        self._write(rows, "", self._files(None), rows.schema)

    def compact(self, key: str, partition: Partition) -> None:
        if (rows := self.find_whole([key])) is None:
            return
        order = [name for name in SORT_ORDER if name in rows.columns]
        count = partition.wanted_files
        rows = rows.repartition(1) if count == 1 else rows.repartitionByRange(count, *order)
        self.overwrite([key], rows.sortWithinPartitions(*order))

    def _read(self, files: Files, schema: StructType) -> DataFrame:
        places = {self.path / name: key for key, names in files.items() for name in names}
        return read_files(self.session, places, schema, self.path)

    def _list(self, is_wanted: Callable[[str], bool]) -> Files:
        """Enter only the folders of wanted days and hours."""
        folders = [""]
        for column in self.definition.partitions:
            inside = (f"{folder}{name}/" for folder in folders for name in list_names(self.path / folder))
            named = (each for each in inside if each.split("/")[-2].startswith(f"{column}="))
            folders = [folder for folder in named if key_in(folder) and is_wanted(key_in(folder))]
        files: Files = {}
        for folder in folders:
            for name, size in list_files(self.path / folder.rstrip("/")).items():
                if is_data_file(name):
                    files.setdefault(key_in(folder), {})[folder + name] = size
        return files

    def _write(
        self,
        rows: DataFrame | None,
        label: str,
        old: Files,
        schema: StructType | None = None,
        is_partial: bool = False,
    ) -> None:
        """Replace the files *old*. With *is_partial*, their partitions have further files."""
        show_table(self.name)
        staging = self._staging()
        folder = staging.empty_folder()
        _, _, partitions, order = self.definition
        names = []
        if rows is not None:
            rows = rows.sortWithinPartitions(*partitions, order) if order else rows
            names = write_files(rows, folder, partitions, MERGED_FILE_ROWS if order else 0)
        batch = f"batch={label or f'c{uuid.uuid4().hex[:12]}'}" if self._has_batches else ""
        moves = {name: self.path / folder_of(key_in(name)) / batch / (folder / name).name for name in names}
        if schema is not None:
            write_durably(folder / SCHEMA_FILE, schema.json())
            moves[SCHEMA_FILE] = self.path / SCHEMA_FILE
        written = {key_in(name) for name in names}
        emptied = set() if is_partial else old.keys() - written
        removed = set()
        for key, sizes in old.items():
            if key and key in emptied:
                removed.add(self.path / folder_of(key))
            else:
                files = (self.path / name for name in sizes)
                removed |= {file.parent if self._has_batches else file for file in files}
        if written:
            self.mark()
        self._prepare(written)
        staging.commit(moves, removed)
        for day in days_of(emptied):
            if day and not list_names(self.path / folder_of(day)):
                staging.commit({}, [self.path / folder_of(day)])
        self._finish(emptied)

    def _prepare(self, written: Iterable[str]) -> None:
        """Called before files enter the partitions *written*."""

    def _finish(self, emptied: Iterable[str]) -> None:
        """Called after a write."""


class RegisteredParquetTable(ParquetTable):
    """A folder that a catalog knows as an external table. A catalog that has forgotten it is told again."""

    can_add_fields = True  # readers take the schema from the catalog
    _has_batches = False

    def __init__(
        self,
        session: SparkSession,
        definition: Definition,
        path: Location,
        staging: Callable[[], Staging],
        identifier: str,
    ) -> None:
        super().__init__(session, definition, path, staging)
        self.identifier = identifier
        self._registered: dict[str, StructType] = {}  # by the folder's schema, which other jobs may change

    def create(self) -> None:
        super().create()
        self.schema()

    def schema(self) -> StructType:
        schema = super().schema()
        if schema.json() not in self._registered and self.exists():
            self._registered = {schema.json(): self._register(schema)}
        return self._registered.get(schema.json(), schema)

    def add_fields(self, column: StructField) -> None:
        super().add_fields(column)
        self.create()

    def replace(self, rows: DataFrame) -> None:
        super().replace(rows)
        self.create()

    def _add_columns(self, columns: list[StructField]) -> None:
        self.session.sql(f"ALTER TABLE {self.identifier} ADD COLUMNS ({', '.join(map(column_ddl, columns))})")
        self._registered = {}
        refresh_in_host(self.session, self.identifier)

    def _register(self, schema: StructType) -> StructType:
        """Make the catalog agree with *schema*, and keep the columns and comments that users have added."""
        if self.session.catalog.tableExists(self.identifier):
            self.session.catalog.refreshTable(self.identifier)
            listed = self.session.table(self.identifier).schema
            types = {field.name: field.dataType for field in schema}
            schema = StructType(
                [
                    StructField(each.name, types.get(each.name, each.dataType), True, each.metadata)
                    for each in listed
                ]
            )
            if schema.simpleString() == listed.simpleString():
                return listed
            self.session.sql(f"DROP TABLE {self.identifier}")  # Spark cannot alter the type of a column
        location = literal(hadoop_path(self.path))
        self.session.sql(f"CREATE TABLE {self.identifier} {self._layout_clause(schema)} LOCATION {location}")
        self._add_partitions(self.partitions())  # Spark's own recovery would warn about the mark
        refresh_in_host(self.session, self.identifier)
        return schema

    def _prepare(self, written: Iterable[str]) -> None:
        self.create()
        self._add_partitions(written)

    def _add_partitions(self, keys: Iterable[str]) -> None:
        if added := [_partition_clause(key) for key in keys if key]:
            self.session.sql(f"ALTER TABLE {self.identifier} ADD IF NOT EXISTS {' '.join(added)}")

    def _finish(self, emptied: Iterable[str]) -> None:
        if dropped := [_partition_clause(key) for key in emptied if key]:
            self.session.sql(f"ALTER TABLE {self.identifier} DROP IF EXISTS {', '.join(dropped)}")
        self.session.catalog.refreshTable(self.identifier)
        refresh_in_host(self.session, self.identifier)


def _partition_clause(key: str) -> str:
    return f"PARTITION ({', '.join(f'{name} = {literal(value)}' for name, value in values_of(key).items())})"
