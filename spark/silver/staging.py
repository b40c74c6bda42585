"""Write the Parquet files that a transaction later moves into their tables."""

from __future__ import annotations

import uuid
from collections.abc import Iterable
from functools import cache
from typing import NamedTuple

import pyarrow as pa
from pyarrow import parquet

from spark.schema import PARTITIONS, Column
from spark.silver.ddl import Type, read_ddl
from spark.silver.tables import PAYLOADS, POINTS, UNMATCHED, wide_columns
from spark.silver.values import arrow_type, column_type
from spark.storage import Location, sync
from spark.tables import Hour

POINTS_TABLE = "silver/points"
QUARANTINE_TABLE = "quarantine/payloads"
UNMATCHED_TABLE = "quarantine/unmatched"
SHARED_TABLES = {QUARANTINE_TABLE: PAYLOADS, UNMATCHED_TABLE: UNMATCHED, POINTS_TABLE: POINTS}
RISING = ("offset", "received_at")  # delta encoding suits these better than a dictionary


class StagedFile(NamedTuple):
    table: str  # a key of SHARED_TABLES, or the name of a rule
    hour: Hour
    file: Location
    kind: Type | None = None  # of `value`, in the table of a rule


def file_schema(table: str, kind: Type | None = None) -> pa.Schema:
    """Return the columns inside the files of *table*. The date and hour are in the path."""
    schema = fixed_schema(SHARED_TABLES.get(table) or wide_columns("STRING"))
    if kind is None:
        return schema
    return schema.set(schema.get_field_index("value"), pa.field("value", arrow_type(column_type(kind))))


@cache
def fixed_schema(columns: tuple[Column, ...]) -> pa.Schema:
    inside = (column for column in columns if column.name not in PARTITIONS)
    return pa.schema([(column.name, arrow_type(read_ddl(column.type))) for column in inside])


def write_file(folder: Location, schema: pa.Schema, parts: Iterable[pa.Table]) -> Location:
    """Write the columns of *schema* from each part into a new, synced file."""
    file = folder / f"part-{uuid.uuid4()}.parquet"
    leaves = [path for field in schema for path in leaf_paths(field.name, field.type)]
    with (
        file.open("wb") as stream,
        parquet.ParquetWriter(
            stream,
            schema,
            compression="zstd",
            use_dictionary=[path for path in leaves if path not in RISING],
            column_encoding=dict.fromkeys(RISING, "DELTA_BINARY_PACKED"),
            store_schema=False,
        ) as writer,
    ):
        for part in parts:
            writer.write_table(pa.Table.from_arrays([part[name] for name in schema.names], schema=schema))
    sync(file)
    return file


def leaf_paths(path: str, kind: pa.DataType) -> list[str]:
    """Return the names that Parquet gives to the columns of a nested field."""
    if pa.types.is_map(kind):
        return [f"{path}.key_value.key", *leaf_paths(f"{path}.key_value.value", kind.item_type)]
    if pa.types.is_list(kind):
        return leaf_paths(f"{path}.list.element", kind.value_type)
    if pa.types.is_struct(kind):
        return [leaf for field in kind for leaf in leaf_paths(f"{path}.{field.name}", field.type)]
    return [path]
