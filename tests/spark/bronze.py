"""A small, fixed bronze table: rows in the shape that `spark.ingest` gives them."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from spark.schema import bronze_columns, ddl

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession

Row = dict[str, Any]
SECOND = 1_000_000
NOON = int(datetime(2026, 11, 27, 12, tzinfo=UTC).timestamp()) * SECOND


def place(offset: int, at: int, node: str = "n1", epoch: int = 100) -> Row:
    moment = datetime.fromtimestamp(at // SECOND, UTC).replace(microsecond=at % SECOND)
    where = {"node": node, "epoch": epoch, "offset": offset, "received_at": moment, "segment": f"{node}.seg"}
    return {**where, "ingested_at": moment, "date": moment.date(), "hour": moment.hour}


def said(offset: int, topic: str, payload: bytes | str, at: int = NOON, **more: Any) -> Row:
    """One message, for tests that choose their own payloads."""
    raw = payload.encode() if isinstance(payload, str) else payload
    levels = topic.split("/")
    where = {name: more.pop(name) for name in ("node", "epoch") if name in more}
    row = {**place(offset, at, **where), "topic": topic, "levels": levels, "payload": bytearray(raw)}
    defaults = {"size": len(raw), "qos": 0, "retain": False, "dup": False, "client_id": "c1", "connection": 1}
    return {**row, **defaults, **more}


def table(spark: SparkSession, kind: str, rows: Iterable[Row]) -> DataFrame:
    columns = bronze_columns(kind)
    made = [tuple(row.get(column.name) for column in columns) for row in rows]
    return spark.createDataFrame(made, ddl(columns))
