"""Tables in Parquet, Delta and Iceberg. The functions here read the tables of ingest from a folder."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from pyspark.sql import DataFrame, SparkSession

from spark.schema import KINDS, LOG_GAPS, PARTITIONS, QUARANTINE_LINES, Column, bronze_columns, ddl
from spark.storage import Location, locate
from spark.tables.base import Definition
from spark.tables.lake import open_lake

BRONZE_TABLES = {kind: Definition(f"bronze/{kind}", ddl(bronze_columns(kind))) for kind in KINDS}
LINES_TABLE = Definition("quarantine/lines", ddl(QUARANTINE_LINES))
GAPS_TABLE = Definition("log_gaps", ddl(LOG_GAPS), ())


class TableFolder(NamedTuple):
    out: Location
    name: str
    layout: str | None
    partitions: tuple[str, ...]

    def read(self, session: SparkSession, columns: Iterable[Column]) -> DataFrame:
        """Return these columns. There are no rows before the first batch."""
        wanted = list(columns)
        stored = [*wanted, *(each for each in QUARANTINE_LINES[-2:] if each.name in self.partitions)]
        definition = Definition(
            self.name, ddl({each.name: each for each in stored}.values()), self.partitions
        )
        rows = open_lake(session, self.out, format=self.layout).table(definition).read()
        return rows.select(*(column.name for column in wanted))


def open_table(
    out: Location | str, name: str, layout: str | None = None, partitions: Iterable[str] = PARTITIONS
) -> TableFolder:
    return TableFolder(locate(out), name, layout, tuple(partitions))


def bronze(session: SparkSession, out: Location | str, kind: str) -> DataFrame:
    return open_lake(session, out).table(BRONZE_TABLES[kind]).read()


def quarantine_lines(session: SparkSession, out: Location | str) -> DataFrame:
    return open_lake(session, out).table(LINES_TABLE).read()


def log_gaps(session: SparkSession, out: Location | str) -> DataFrame:
    return open_lake(session, out).table(GAPS_TABLE).read()
