"""Tables in Parquet, Delta and Iceberg. This module defines the tables of ingest."""

from __future__ import annotations

from spark.schema import KINDS, LOG_GAPS, QUARANTINE_LINES, bronze_columns, ddl
from spark.tables.base import Definition

BRONZE_TABLES = {kind: Definition(f"bronze/{kind}", ddl(bronze_columns(kind))) for kind in KINDS}
LINES_TABLE = Definition("quarantine/lines", ddl(QUARANTINE_LINES))
GAPS_TABLE = Definition("log_gaps", ddl(LOG_GAPS), ())
