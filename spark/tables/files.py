"""Read and write Parquet files through Spark, for the tables that list their own files.

A session without a connector for `s3://` cannot open those files, so its tasks use pyarrow instead.
"""

from __future__ import annotations

import hashlib
import json
import uuid
from abc import abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from inspect import signature
from itertools import groupby
from typing import Any

import pyarrow as pa
from pyarrow import parquet
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.pandas.types import from_arrow_schema, to_arrow_schema
from pyspark.sql.types import StructField, StructType

from spark.hadoop import HadoopPath
from spark.hours import days_of, folder_of, is_within, key_of, values_of
from spark.s3 import S3Path
from spark.schema import quoted
from spark.session import parallelism
from spark.storage import Location, hadoop_path, hadoop_pattern, list_files
from spark.tables.base import Definition, Partition, Table
from spark.tables.staging import Staging

BATCH_BYTES = 8 << 20
MAX_BATCH_ROWS = 8192
SMALL_BYTES = 1 << 20
FILE_COST_BYTES = 16 << 10  # opening a file takes as long as reading this much
READ_OPTIONS = {"datetimeRebaseMode": "CORRECTED", "int96RebaseMode": "CORRECTED"}
WRITE_OPTIONS = {
    "compression": "zstd",
    # By default Parquet buffers 100 rows before it looks at their size, however large the payloads are.
    "parquet.page.size.row.check.min": "1",
    "parquet.page.size.row.check.max": "100",
    # Without its native library, Hadoop starts a process for each local file, so write no needless ones.
    "mapreduce.fileoutputcommitter.marksuccessfuljobs": "false",
    "fs.file.impl": "org.apache.hadoop.fs.RawLocalFileSystem",
    "fs.file.impl.disable.cache": "true",
}

Files = dict[str, dict[str, int]]  # by partition, the size of each file by its name


class FileTable(Table):
    """A table in the folder *path*, whose writes pass through the staging folder of the caller's lock."""

    def __init__(
        self, session: SparkSession, definition: Definition, path: Location, staging: Callable[[], Staging]
    ) -> None:
        super().__init__(session, definition)
        self.path = path
        self._staging = staging

    def partitions(self, since: str | None = None, until: str | None = None) -> dict[str, Partition]:
        found = {}
        for key, sizes in self._list(lambda key: is_within(key, since, until)).items():
            digest = hashlib.sha256(json.dumps(sorted(sizes.items())).encode()).hexdigest()
            found[key] = Partition(len(sizes), sum(sizes.values()), digest)
        return found

    def find(self, keys: Collection[str] | None = None) -> DataFrame | None:
        if not (files := self._files(keys)):
            return None
        rows = self._read(files, self.schema())
        cost = sum(size + FILE_COST_BYTES for sizes in files.values() for size in sizes.values())
        # Spark groups, joins and sorts a single partition without a shuffle.
        return rows.coalesce(1) if cost <= SMALL_BYTES else rows

    def _files(self, keys: Collection[str] | None) -> Files:
        if keys is None:
            return self._list(lambda key: True)
        return self._list({*keys, *days_of(keys)}.__contains__)

    @abstractmethod
    def _list(self, is_wanted: Callable[[str], bool]) -> Files:
        """Return the files of the wanted partitions. *is_wanted* may also be asked about whole days."""

    @abstractmethod
    def _read(self, files: Files, schema: StructType) -> DataFrame: ...


def arrow_schema(schema: StructType) -> pa.Schema:
    # Newer PySpark versions require the zone. Older ones assume UTC and lack the parameter.
    zone: dict[str, Any] = {"timezone": "UTC"} if "timezone" in signature(to_arrow_schema).parameters else {}
    return to_arrow_schema(schema, **zone)


def read_files(
    session: SparkSession, files: Mapping[Location, str], schema: StructType, base: Location | None = None
) -> DataFrame:
    """Return the rows of *files*, which maps each to its partition.

    With *base*, the folders below it name the partitions.
    """
    if isinstance(next(iter(files)), S3Path):
        return _read_with_arrow(session, list(files.items()), schema)
    reader = session.read.options(**READ_OPTIONS)
    paths = [hadoop_pattern(file) for file in files]
    names = [quoted(name) for name in schema.names]
    if base is not None:
        return reader.schema(schema).option("basePath", hadoop_path(base)).parquet(*paths).selectExpr(*names)
    values = {key: values_of(key) for key in set(files.values())}
    partitions = list(next(iter(values.values())))
    inside = StructType([field for field in schema if field.name not in partitions])
    rows = reader.schema(inside).option("recursiveFileLookup", "true").parquet(*paths)
    if len(values) == 1:
        constants = {name: f"'{value}'" for name, value in values.popitem()[1].items()}
    else:
        path = "regexp_replace(url_decode(replace(_metadata.file_path, '+', '%2B')), '^file:/+', '/')"
        places = _text_rows(session, [{"_file": file, **values[key]} for file, key in files.items()])
        rows = rows.selectExpr("*", f"{path} AS _file").join(places.hint("broadcast"), "_file")
        constants = {name: name for name in partitions}
    casts = {
        quoted(name): f"cast({value} AS {schema[name].dataType.simpleString()}) AS {name}"
        for name, value in constants.items()
    }
    return rows.selectExpr(*(casts.get(name, name) for name in names))


def _text_rows(session: SparkSession, rows: Sequence[Mapping[str, object]]) -> DataFrame:
    """Return *rows* as strings. `createDataFrame` would make a guest the program's active session."""
    columns = ", ".join(f"{name} STRING" for name in rows[0])
    parsed = F.from_json(F.lit(json.dumps(rows, default=str)), f"ARRAY<STRUCT<{columns}>>")
    return session.range(0, 1, numPartitions=1).select(F.inline(parsed))


def columns_in(session: SparkSession, files: Collection[Any]) -> list[StructField]:
    """Return the columns that any of *files* has, other than those of the partitions."""
    # Spark trusts the schema that it stored in a file, which pyarrow copies when it adds a column.
    if isinstance(next(iter(files)), HadoopPath):
        reader = session.read.options(mergeSchema="true", recursiveFileLookup="true")
        return list(reader.parquet(*map(hadoop_pattern, files)).schema)
    fields: dict[str, pa.Field] = {}
    for file in files:
        with file.open("rb") as stream:
            fields |= {field.name: field for field in parquet.read_schema(stream)}
    return list(from_arrow_schema(pa.schema(fields.values()), prefer_timestamp_ntz=True))


def write_files(rows: DataFrame, folder: Location, partitions: Sequence[str], max_rows: int = 0) -> list[str]:
    """Write *rows* into a new *folder*, and return the relative names of the files.

    *max_rows* limits each file that Spark writes itself.
    """
    if isinstance(folder, S3Path):
        return _write_with_arrow(rows, folder, partitions)
    limit = {"maxRecordsPerFile": str(max_rows)} if max_rows else {}
    rows.write.options(**WRITE_OPTIONS, **limit).partitionBy(*partitions).parquet(hadoop_path(folder))
    return [name for name in list_files(folder) if is_data_file(name)]


def is_data_file(name: str) -> bool:
    return name.endswith(".parquet") and not any(part.startswith((".", "_")) for part in name.split("/"))


def read_batches(file: Any, schema: pa.Schema, key: str = "") -> Iterator[pa.RecordBatch]:
    """Yield the rows of one file with *schema*. Columns that the file lacks are null."""
    constants = values_of(key)
    with file.open("rb") as stream:
        reader = parquet.ParquetFile(stream, coerce_int96_timestamp_unit="us", pre_buffer=False)
        stored = [name for name in reader.schema_arrow.names if name in schema.names]
        for number in range(reader.num_row_groups):
            group = reader.metadata.row_group(number)
            count = min(MAX_BATCH_ROWS, 1 + BATCH_BYTES * group.num_rows // (group.total_byte_size + 1))
            for batch in reader.iter_batches(count, [number], stored, use_threads=False):
                columns = [
                    batch[field.name].cast(field.type)
                    if field.name in stored
                    else pa.repeat(pa.scalar(constants.get(field.name)), len(batch)).cast(field.type)
                    for field in schema
                ]
                yield pa.RecordBatch.from_arrays(columns, schema=schema)


def _read_with_arrow(
    session: SparkSession, files: list[tuple[Location, str]], schema: StructType
) -> DataFrame:
    wanted = arrow_schema(schema)

    def read(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in batches:
            for index in batch["id"].to_pylist():
                yield from read_batches(files[index][0], wanted, files[index][1])

    return session.range(0, len(files), 1, min(len(files), parallelism(session))).mapInArrow(read, schema)


def _write_with_arrow(rows: DataFrame, folder: S3Path, partitions: Sequence[str]) -> list[str]:
    """Only the files that tasks return count, so a failed attempt leaves nothing behind in the table."""

    def parts(batches: Iterable[pa.RecordBatch]) -> Iterator[tuple[str, pa.RecordBatch]]:
        for batch in batches:
            places = zip(*(batch[name].to_pylist() for name in partitions), strict=True)
            start = 0
            for place, same in groupby(places if partitions else [()] * len(batch)):
                count = sum(1 for _ in same)
                yield key_of(*place), batch.slice(start, count).drop_columns(partitions)
                start += count

    def write(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for key, same in groupby(parts(batches), lambda part: part[0]):
            name = f"{folder_of(key)}/part-{uuid.uuid4()}.parquet".lstrip("/")
            with ExitStack() as files:
                stream = files.enter_context((folder / name).open("wb"))
                writer = None
                for _, batch in same:
                    writer = writer or files.enter_context(
                        parquet.ParquetWriter(stream, batch.schema, compression="zstd", store_schema=False)
                    )
                    writer.write_batch(batch)
            yield pa.RecordBatch.from_pydict({"name": [name]})

    ordered = rows.sortWithinPartitions(*partitions) if partitions else rows
    return [row["name"] for row in ordered.mapInArrow(write, "name string").collect()]
