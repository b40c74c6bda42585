"""Apply the schema that a query gives to a data source with `.schema(...)`."""

from __future__ import annotations

from collections.abc import Iterable

from pyspark.sql.pandas.types import from_arrow_schema
from pyspark.sql.types import StructType

from spark.log.rows import arrow_schema
from spark.schema import Column


def selected_columns(wanted: StructType | None, columns: Iterable[Column]) -> list[str]:
    """Return the names in *wanted*. Raise ValueError unless each is one of *columns*, with its type."""
    types = {field.name: field.dataType.simpleString() for field in from_arrow_schema(arrow_schema(columns))}
    if wanted is None:
        return list(types)
    for field in wanted:
        if field.name not in types:
            raise ValueError(f"the schema names {field.name}, but the columns are {', '.join(types)}")
        if field.dataType.simpleString() != types[field.name]:
            raise ValueError(f"the column {field.name} is {types[field.name]}: read it as that, then cast it")
    return wanted.fieldNames()
