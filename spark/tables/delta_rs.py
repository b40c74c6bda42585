"""Delta tables in a session without Delta's jar.

Spark reads the files that the log lists. For a write, Spark stages the rows and the driver streams them
through delta-rs, which enforces the table's constraints and keeps its statistics and its change feed.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection
from typing import Any
from urllib.parse import unquote

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.types import StructField, StructType

from spark.errors import Refused
from spark.hadoop import HadoopPath
from spark.hours import condition, key_of, values_of
from spark.s3 import S3Path
from spark.session import crash_point
from spark.status_line import show_table
from spark.storage import ANY_URL, Location, list_names, locate
from spark.tables.base import MARK_PROPERTY, TARGET_FILE_BYTES, Definition, Partition, struct_type
from spark.tables.files import Files, FileTable, arrow_schema, read_batches, read_files, write_files
from spark.tables.staging import Staging

# With any other feature, the rows of a table are more than its Parquet files say.
SUPPORTED_FEATURES = {
    *("timestampNtz", "v2Checkpoint", "vacuumProtocolCheck"),
    *("appendOnly", "invariants", "checkConstraints", "changeDataFeed", "generatedColumns"),
}
USE_THE_JAR = "run the pipeline in a session that has Delta's jar"


def deltalake() -> Any:
    try:
        import deltalake
    except ImportError as error:
        raise Refused(f"Delta tables need pip install deltalake; or {USE_THE_JAR}") from error
    return deltalake


class DeltaRsTable(FileTable):
    format = "delta"

    def __init__(
        self, session: SparkSession, definition: Definition, path: Location, staging: Callable[[], Staging]
    ) -> None:
        if isinstance(path, HadoopPath):
            raise Refused(f"without Delta's jar, tables need a folder or s3://, not {path}: {USE_THE_JAR}")
        if set(str(path)) & set("[]|\\") or unquote(str(path)) != str(path):  # delta-rs reads it as a URL
            raise Refused(
                f"delta-rs cannot write to a path with [, ], |, a backslash or an escape such as %20: "
                f"rename {path}, or {USE_THE_JAR}"
            )
        deltalake()
        super().__init__(session, definition, path, staging)
        self._options = path.settings.delta_options() if isinstance(path, S3Path) else None
        self._opened: Any = None
        self._listing: tuple[int, Files] = (-1, {})  # of one version

    def open(self) -> Any:
        """Return the current `deltalake.DeltaTable`, or None. Raise Refused if it cannot be honoured."""
        if self._opened is not None:
            self._opened.update_incremental()
        elif any(name.endswith(".json") for name in list_names(self.path / "_delta_log")):
            self._opened = deltalake().DeltaTable(str(self.path), storage_options=self._options)
        else:
            return None
        protocol = self._opened.protocol()
        features = {*(protocol.reader_features or ()), *(protocol.writer_features or ())}
        if self._opened.metadata().configuration.get("delta.columnMapping.mode", "none") != "none":
            features.add("columnMapping")
        if unknown := ", ".join(sorted(features - SUPPORTED_FEATURES)):
            raise Refused(f"{self.path} uses the Delta feature {unknown}: {USE_THE_JAR}")
        return self._opened

    def exists(self) -> bool:
        return self.open() is not None

    def create(self) -> None:
        if not self.exists():
            # deltalake 1.6 cannot compact a table that keeps statistics for an array inside a struct.
            simple = ",".join(field.name for field in self.schema() if field.name not in ("value", "extra"))
            limit = {"delta.dataSkippingStatsColumns": simple} if "value" in self.schema().names else {}
            deltalake().DeltaTable.create(
                str(self.path),
                deltalake().Schema.from_json(self.schema().json()),
                mode="ignore",
                partition_by=list(self.definition.partitions),
                configuration=limit | {MARK_PROPERTY: self.name},
                raise_if_key_not_exists=False,
                storage_options=self._options,
            )

    def schema(self) -> StructType:
        if (table := self.open()) is None:
            return struct_type(self.session, self.definition.columns)
        return StructType.fromJson(json.loads(table.schema().to_json()))

    def is_marked(self) -> bool:
        return MARK_PROPERTY in self.open().metadata().configuration

    def mark(self) -> None:
        self.open().alter.set_table_properties({MARK_PROPERTY: self.name}, raise_if_not_exists=False)

    def append(self, rows: DataFrame, label: str) -> None:
        self.create()
        self._write(self._conformed(rows), mode="append")

    def overwrite(self, keys: Collection[str], rows: DataFrame | None) -> None:
        if rows is not None:
            self.create()
            self._write(self._conformed(rows), mode="overwrite", predicate=condition(keys))
        elif self._files(keys):
            self.open().delete(condition(keys))

    def add_fields(self, column: StructField) -> None:
        self._add_columns([column])

    def _add_columns(self, columns: list[StructField]) -> None:
        self.open().alter.add_columns(deltalake().Schema.from_json(StructType(columns).json()).fields)

    def replace(self, rows: DataFrame) -> None:
        self.create()
        table = self.open()
        features = table.protocol().reader_features or ()
        if "timestamp_ntz" in rows.schema.simpleString() and "timestampNtz" not in features:
            feature = deltalake().TableFeatures.TimestampWithoutTimezone
            table.alter.add_feature(feature, allow_protocol_versions_increase=True)
        self._write(rows, mode="overwrite", schema_mode="overwrite")

    def compact(self, key: str, partition: Partition) -> None:
        filters = [(name, "=", value) for name, value in values_of(key).items()]
        self.open().optimize.compact(partition_filters=filters, target_size=TARGET_FILE_BYTES)

    def vacuum(self) -> None:
        self.open().vacuum(dry_run=False, full=True)

    def is_append_only(self) -> bool:
        table = self.open()
        return table is not None and table.metadata().configuration.get("delta.appendOnly") == "true"

    def _list(self, is_wanted: Callable[[str], bool]) -> Files:
        """Only the log says which partition a file is in."""
        if (table := self.open()) is None:
            return {}
        if self._listing[0] != table.version():
            self._listing = (table.version(), self._all_files(table))
        return {key: sizes for key, sizes in self._listing[1].items() if is_wanted(key)}

    def _all_files(self, table: Any) -> Files:
        actions = pa.table(table.get_add_actions(flatten=True))
        names = ["path", "size_bytes", *(f"partition.{name}" for name in self.definition.partitions)]
        files: Files = {}
        for path, size, *place in zip(*(actions[name].to_pylist() for name in names if actions), strict=True):
            files.setdefault(key_of(*place), {})[path] = size
        return files

    def _read(self, files: Files, schema: StructType) -> DataFrame:
        places = {self._locate(name): key for key, names in files.items() for name in names}
        return read_files(self.session, places, schema)

    def _locate(self, name: str) -> Location:
        return locate(name) if ANY_URL.match(name) else self.path / unquote(name)

    def _write(self, rows: DataFrame, **options: str) -> None:
        show_table(self.name)
        staging = self._staging()
        folder = staging.empty_folder()
        names = write_files(rows, folder, ())
        metadata = {
            each.name: {key: str(item) for key, item in each.metadata.items()} for each in self.schema()
        }
        fields = arrow_schema(rows.schema)
        schema = pa.schema(
            pa.field(each.name, each.type, metadata=metadata.get(each.name)) for each in fields
        )
        batches = (batch for name in names for batch in read_batches(folder / name, schema))
        crash_point("before commit")
        try:
            deltalake().write_deltalake(
                self.open(),
                pa.RecordBatchReader.from_batches(schema, batches),
                partition_by=list(self.definition.partitions) or None,
                writer_properties=deltalake().WriterProperties(compression="ZSTD"),
                **options,
            )
        except deltalake().exceptions.DeltaError as error:
            raise OSError(f"cannot write {self.path}: {error}") from error
        crash_point("after commit")
        staging.recover()
