"""The tables of silver, and what they are made of.

OUT/silver/<rule>               one row for each payload that was read
OUT/silver/points               one row for each field of each payload
OUT/quarantine/payloads         one row for each payload that was not read, with the reason
OUT/quarantine/unmatched        one row for each message that no rule matched
OUT/_schemas/<rule>/<n>.ddl     the history of the type of `value`; the table has the newest

pybroker 0.1.0 wrote one table per type, OUT/silver/<rule>/schema=<n>. The upgrade merges them into the
newest, which stays where it is.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import reduce

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import ArrayType, DataType, MapType, StructType

from spark.schema import Column
from spark.silver.ddl import Type, Versions, read_ddl, write_type
from spark.silver.values import ARROW_TYPES, column_type
from spark.storage import Location, locate
from spark.tables import Table, open_table

FORMAT_FILE = "silver/_format"  # absent from the tables of 0.1.0

PLACE = (
    Column("", "node", "string"),
    Column("", "epoch", "bigint"),
    Column("", "offset", "bigint"),
    Column("", "received_at", "timestamp"),
)
HOUR = (Column("", "date", "date"), Column("", "hour", "int"))
WIDE = (
    *PLACE,
    Column("", "event_time", "timestamp"),
    Column("", "topic", "string"),
    Column("", "client_id", "string"),
    Column("", "tags", "map<string,string>"),
)
POINTS = (
    Column("", "received_at", "timestamp"),
    Column("", "event_time", "timestamp"),
    Column("", "topic", "string"),
    Column("", "tags", "map<string,string>"),
    Column("", "field", "string"),
    Column("", "number", "double"),
    Column("", "text", "string"),
    Column("", "rule", "string"),
    *PLACE[:3],
    *HOUR,
)
PAYLOADS = (
    *PLACE,
    Column("", "topic", "string"),
    Column("", "client_id", "string"),
    Column("", "rule", "string"),
    Column("", "reason", "string"),
    Column("", "size", "int"),
    Column("", "head", "binary"),  # the first 256 bytes
    *HOUR,
)
UNMATCHED = (*PLACE, Column("", "topic", "string"), Column("", "size", "int"), *HOUR)


def names(columns: tuple[Column, ...]) -> list[str]:
    return [column.name for column in columns]


def wide_columns(value: str) -> tuple[Column, ...]:
    """Of a wide table whose values have the type *value*, in DDL."""
    return (*WIDE, Column("", "value", value), Column("", "extra", "string"), *HOUR)


def has_current_format(out: Location) -> bool:
    return (out / FORMAT_FILE).exists()


def version_folders(out: Location, rule: str) -> list[int]:
    return sorted(int(path.name.removeprefix("schema=")) for path in (out / "silver" / rule).glob("schema=*"))


def wide_table(out: Location, rule: str, version: int | None = None, layout: str | None = None) -> Table:
    """Return the table of *rule*. *version* chooses among the tables that 0.1.0 wrote."""
    old = version_folders(out, rule)
    return open_table(out, f"silver/{rule}/schema={version or old[-1]}" if old else f"silver/{rule}", layout)


def points_table(out: Location, layout: str | None = None) -> Table:
    return open_table(out, "silver/points", layout)


def payloads_table(out: Location, layout: str | None = None) -> Table:
    return open_table(out, "quarantine/payloads", layout)


def versions(out: Location, rule: str) -> Versions:
    return Versions(out / "_schemas" / rule)


def rules_in(out: Location) -> list[str]:
    """The rules that have a table."""
    names = (path.name for path in (out / "silver").glob("*"))
    return sorted(name for name in names if versions(out, name).newest()[0])


def type_of(data: DataType) -> Type:
    """Convert a Spark type. Types that few Parquet readers know, such as VARIANT, become STRING."""
    if isinstance(data, StructType):
        return {each.name: type_of(each.dataType) for each in data}
    if isinstance(data, ArrayType):
        return [type_of(data.elementType)]
    if isinstance(data, MapType):
        item = type_of(data.valueType)
        return read_ddl(f"map<string,{write_type(item)}>")
    name = data.simpleString().upper()
    return name if name in ARROW_TYPES or name.startswith("DECIMAL") else "STRING"


def each_version(session: SparkSession, out: Location, rule: str) -> Iterator[DataFrame]:
    """One DataFrame for each table of *rule*, oldest first. Only 0.1.0 wrote more than one."""
    stored = versions(out, rule)
    for number in [None] if has_current_format(out) else version_folders(out, rule):
        table = wide_table(out, rule, number)
        if table.exists():
            columns = wide_columns(
                write_type(column_type(stored.read(number) if number else stored.newest()[1]))
            )
            yield table.read(session, columns).select(*names(columns))


def in_type(rows: DataFrame, newest: Type) -> DataFrame:
    """By way of JSON, which is how the values came."""
    if type_of(rows.schema["value"].dataType) == newest:
        return rows
    text = F.to_json(F.struct("value"))
    return rows.withColumn("value", F.from_json(text, f"STRUCT<value: {write_type(newest)}>")["value"])


def read_wide(session: SparkSession, out: Location | str, rule: str) -> DataFrame | None:
    """Return the table of *rule* in either layout, or None if it has no rows yet."""
    out = locate(out)
    newest = column_type(versions(out, rule).newest()[1])
    parts = [in_type(rows, newest) for rows in each_version(session, out, rule)]
    return reduce(DataFrame.unionByName, parts) if parts else None
