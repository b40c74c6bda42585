"""The task of an ingest batch: convert parts of the log into Parquet files for bronze and quarantine."""

from __future__ import annotations

import uuid
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

import pyarrow as pa
from pyarrow import parquet

from spark.log.files import written
from spark.log.plan import Hole, Step
from spark.log.rows import Rows, arrow_schema
from spark.log.workers import settle_in
from spark.schema import DATA_LOSS, GAP, LOG_GAPS, PARTITIONS, QUARANTINE_LINES, Column
from spark.storage import Location, sync


class OutputFile(NamedTuple):
    content: Literal["rows", "bad", "gaps"]  # for bronze, quarantine/lines or log_gaps
    hour: tuple[str, int] | None
    name: str
    rows: int
    newest: int | None = None  # the latest received_at, in Unix microseconds


@dataclass(frozen=True)
class ConvertTask:
    """Each attempt writes new files into *folder*. The driver commits only those that are returned."""

    reader: Rows
    steps: Sequence[Step]
    folder: Location
    ingested_at: int  # Unix microseconds

    def __call__(self) -> list[OutputFile]:
        settle_in()
        return [file for step in self.steps for file in self._convert(step)]

    def _convert(self, step: Step) -> Iterator[OutputFile]:
        batches = [self.reader.hole(step)] if isinstance(step, Hole) else self.reader.read(step)
        results = written(batches, self.reader.log.kind, self.folder, self.ingested_at)
        *problems, summary = pa.Table.from_batches(results).to_pylist()
        if summary["file"]:
            yield OutputFile("rows", _hour(summary), summary["file"], summary["rows"], summary["newest"])
        if gaps := [row for row in problems if _is_gap(row)]:
            yield OutputFile("gaps", None, self._write(gaps, LOG_GAPS), len(gaps))
        if lines := [row for row in problems if not _is_gap(row)]:
            yield OutputFile("bad", _hour(lines[0]), self._write(lines, QUARANTINE_LINES), len(lines))

    def _write(self, rows: list[dict[str, Any]], columns: Sequence[Column]) -> str:
        added = {"kind": self.reader.log.kind, "ingested_at": self.ingested_at}
        schema = arrow_schema(column for column in columns if column.name not in PARTITIONS)
        table = pa.Table.from_pylist([row | added for row in rows], schema)
        path = self.folder / f"part-{uuid.uuid4()}.parquet"
        with path.open("wb") as file:
            parquet.write_table(table, file, compression="zstd")
        sync(path)
        return path.name


def _is_gap(row: dict[str, Any]) -> bool:
    return bool(row["bad"].startswith((GAP, DATA_LOSS)))


def _hour(row: dict[str, Any]) -> tuple[str, int]:
    return row["date"].isoformat(), row["hour"]
