"""Tables in Parquet, Delta and Iceberg. The functions here read the tables of ingest from a folder."""

from __future__ import annotations

from pyspark.sql import DataFrame, SparkSession

from spark.schema import KINDS, LOG_GAPS, QUARANTINE_LINES, bronze_columns, ddl
from spark.storage import Location
from spark.tables.base import Definition
from spark.tables.lake import open_lake

BRONZE_TABLES = {kind: Definition(f"bronze/{kind}", ddl(bronze_columns(kind))) for kind in KINDS}
LINES_TABLE = Definition("quarantine/lines", ddl(QUARANTINE_LINES))
GAPS_TABLE = Definition("log_gaps", ddl(LOG_GAPS), ())


def bronze(session: SparkSession, out: Location | str, kind: str) -> DataFrame:
    return open_lake(session, out).table(BRONZE_TABLES[kind]).read()


def quarantine_lines(session: SparkSession, out: Location | str) -> DataFrame:
    return open_lake(session, out).table(LINES_TABLE).read()


def log_gaps(session: SparkSession, out: Location | str) -> DataFrame:
    return open_lake(session, out).table(GAPS_TABLE).read()
