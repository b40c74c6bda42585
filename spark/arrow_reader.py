"""Read Parquet files into a DataFrame with pyarrow, so that the JVM needs no S3 connector."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from inspect import signature
from typing import TYPE_CHECKING, Any

import pyarrow as pa
from pyarrow import parquet
from pyspark.sql.pandas.types import to_arrow_schema

from spark.storage import Location

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession

BATCH_ROWS = 8192
NULL_PARTITION = "__HIVE_DEFAULT_PARTITION__"


def read_parquet(
    session: SparkSession, files: Sequence[Location], ddl: str, partitions: Collection[str]
) -> DataFrame:
    """Return the columns *ddl* of *files*. Those in *partitions* come from folder names."""
    schema = session.createDataFrame([], ddl).schema
    # Newer PySpark versions require the zone. Older ones assume UTC and lack the parameter.
    zone: dict[str, Any] = {"timezone": "UTC"} if "timezone" in signature(to_arrow_schema).parameters else {}
    arrow_schema = to_arrow_schema(schema, **zone)

    def read(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in batches:
            for index in batch.column(0).to_pylist():
                yield from read_batches(files[index], arrow_schema, partitions)

    return session.range(len(files)).mapInArrow(read, schema)


def read_batches(file: Location, schema: pa.Schema, partitions: Collection[str]) -> Iterator[pa.RecordBatch]:
    """Yield the rows of *file* with *schema*. Columns that the file lacks are null."""
    folders = dict(part.split("=", 1) for part in file.parts[:-1] if "=" in part)
    constants = {name: folders.get(name) for name in partitions if folders.get(name) != NULL_PARTITION}
    with file.open("rb") as stream:
        reader = parquet.ParquetFile(stream, pre_buffer=True)
        stored = [name for name in reader.schema_arrow.names if name in schema.names]
        for batch in reader.iter_batches(BATCH_ROWS, columns=stored, use_threads=False):
            columns = [
                batch.column(field.name).cast(field.type)
                if field.name in stored
                else pa.repeat(_scalar(constants.get(field.name), field.type), batch.num_rows)
                for field in schema
            ]
            yield pa.RecordBatch.from_arrays(columns, schema=schema)


def _scalar(text: str | None, kind: pa.DataType) -> pa.Scalar:
    return pa.scalar(None, kind) if text is None else pa.scalar(text).cast(kind)
