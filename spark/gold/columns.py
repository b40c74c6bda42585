"""Helpers for computing the tables of gold with Arrow. Times are microseconds since 1970 until written."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from spark.gold.rows import Sketches, added, write_table
from spark.gold.sketch import GAMMA, quantile_of
from spark.silver.ddl import read_ddl
from spark.silver.scan import read_chunks, row_groups
from spark.silver.values import arrow_type
from spark.storage import Location, remove_tree

Row = dict[str, Any]

SECOND = 1_000_000
MINUTE = 60 * SECOND
PERCENTILES = (50, 95, 99)


def read(
    files: Sequence[Location], columns: Sequence[str], where: pc.Expression | None = None
) -> Iterator[pa.Table]:
    """Yield chunks of *files*, with times as integers."""
    for chunk in read_chunks(row_groups(files, ()), columns, where):
        yield pa.table(
            {
                name: column.cast(pa.int64()) if pa.types.is_timestamp(column.type) else column
                for name, column in zip(chunk.column_names, chunk.columns, strict=True)
            }
        )


def rows_of(tables: Iterable[pa.Table]) -> Iterator[Row]:
    for table in tables:
        for batch in table.to_batches(10_000):
            yield from batch.to_pylist()


def rounded_down(times: pa.ChunkedArray, step: int) -> pa.ChunkedArray:
    return pc.multiply(pc.divide(times, step), step)


def ones(rows: pa.Table) -> pa.Array:
    return pa.repeat(1, len(rows))


def root_of(topics: pa.ChunkedArray) -> pa.ChunkedArray:
    return pc.list_element(pc.split_pattern(topics, "/", max_splits=1), 0)


def histograms(tables: Iterable[pa.Table], keys: Sequence[str], column: str) -> Sketches:
    """Return the sketch of *column* for each value of *keys*. The buckets are those of `sketch.bucket_of`."""

    def bucketed(rows: pa.Table) -> pa.Table:
        values = rows[column].cast(pa.float64(), safe=False)
        exponent = pc.divide(pc.ln(pc.max_element_wise(pc.abs(values), 1.0)), math.log(GAMMA))
        bucket = pc.multiply(pc.add(pc.ceil(pc.subtract(exponent, 1e-9)), 1), pc.sign(values))
        return pa.table(
            {key: rows[key] for key in keys} | {"bucket": bucket.cast(pa.int32()), "n": ones(rows)}
        )

    found: Sketches = {}
    for row in rows_of(added(map(bucketed, tables), [*keys, "bucket"], ["n"])):
        found.setdefault(tuple(row[key] for key in keys), {})[row["bucket"]] = row["n"]
    return found


def sketch_columns(prefix: str, sketch: dict[int, int] | None, percentiles: bool = True) -> Row:
    """Return `<prefix>_sketch`, and `<prefix>_p50` and so on. Without a sketch they are left null."""
    if not sketch:
        return {}
    row: Row = {
        f"{prefix}_sketch": [{"bucket": bucket, "count": sketch[bucket]} for bucket in sorted(sketch)]
    }
    for percent in PERCENTILES if percentiles else ():
        row[f"{prefix}_p{percent}"] = round(quantile_of(sketch, percent / 100) or 0.0, 3)
    return row


def percentile_types(prefix: str) -> str:
    return ", ".join(f"{prefix}_p{percent} DOUBLE" for percent in PERCENTILES)


def replace_file(folder: Location, rows: Iterable[Mapping[str, Any]], ddl: str, order: Sequence[str]) -> None:
    """Make *rows* the one sorted file of *folder*, or remove the folder if there are none."""
    table = pa.Table.from_pylist(list(rows), pa.schema(arrow_type(read_ddl(f"STRUCT<{ddl}>"))))
    if len(table):
        write_table(folder, table.sort_by([(name, "ascending") for name in order]))
    else:
        remove_tree(folder)
