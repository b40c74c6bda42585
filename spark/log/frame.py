"""The message log as a DataFrame. Python verifies the checksums of the lines, and Spark parses them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from spark.hadoop import HadoopPath
from spark.log.listing import VERSION
from spark.log.plan import PART, Piece, Step
from spark.log.rows import LINES, Rows
from spark.log.workers import settle_in
from spark.schema import KINDS, PLACE, bronze_columns, ddl, log_columns
from spark.session import parallelism
from spark.storage import Download, Location, hadoop_pattern

MIN_TASK_ROWS = 20_000
JSON_TYPES = {"boolean": "tinyint", "timestamp": "bigint"}
JSON_OPTIONS = {"columnNameOfCorruptRecord": "broken", "maxStringLen": str(2**31 - 1)}


def read_steps(session: SparkSession, reader: Rows, steps: Sequence[Step]) -> DataFrame:
    """Return the records of *steps*, with the columns of `schema.log_columns`."""
    kind = reader.log.kind
    options = ", ".join(f"'{name}', '{value}'" for name, value in JSON_OPTIONS.items())
    record = F.expr(f"from_json(cast(line AS string), '{_json_schema(kind)}', map({options}))")
    lines = _verified_lines(session, reader, steps).withColumn("record", record).drop("line")
    start = "cast(substring(cast(record.broken AS binary), 1, 256) AS string)"
    columns = _record_columns(kind, "record.") | {
        "offset": "coalesce(offset, record.o, bigint(regexp_substr(record.broken, '[0-9]+')))",
        "lost": "if(record.broken IS NULL, coalesce(lost, record.gap), 1)",
        "bad": f"coalesce(bad, 'not a record: ' || {start})",
    }
    names = (column.name for column in log_columns(kind))
    return lines.selectExpr(*(f"{columns.get(name, name)} AS {name}" for name in names))


def stream_files(session: SparkSession, log: Location, kind: str, is_bounded: bool) -> DataFrame:
    """Stream closed segments through Spark's JSON reader, which verifies neither checksums nor offsets."""
    # Without maxFileAge, Spark silently skips files that are a week older than the newest.
    options = JSON_OPTIONS | {"pathGlobFilter": "*.jsonl*", "maxFileAge": "1000d"}
    if is_bounded:
        options["maxFilesPerTrigger"] = "100"
    reader = session.readStream.schema(f"{_json_schema(kind)}, date date, hour int").options(**options)
    columns = _record_columns(kind, "") | {
        "node": "split(_metadata.file_name, '[.]')[0]",
        "epoch": "bigint(split(_metadata.file_name, '[.]')[1])",
        "segment": "regexp_extract(_metadata.file_name, '^(.*[.][0-9]{20})-', 1)",
        "date": "date",
        "hour": "hour",
        "bad": "'not JSON: ' || left(broken, 256)",
    }
    files = reader.json(hadoop_pattern(log / VERSION / "closed" / f"kind={kind}"))
    return files.selectExpr(*(f"{value} AS {name}" for name, value in columns.items()))


def to_bronze(records: DataFrame, kind: str) -> DataFrame:
    """Return the readable *records* with the columns of bronze."""
    added = {
        "levels": "split(topic, '/')",
        "size": "coalesce(payload_size, length(payload))",
        "ingested_at": "current_timestamp()",
    }
    names = (column.name for column in bronze_columns(kind))
    return records.where("bad IS NULL").selectExpr(*(f"{added.get(name, name)} AS {name}" for name in names))


def _json_schema(kind: str) -> str:
    columns = (*PLACE[2:], *KINDS[kind])
    fields = (f"`{column.key}` {JSON_TYPES.get(column.type, column.type)}" for column in columns)
    return f"{', '.join(fields)}, broken string"


def _record_columns(kind: str, prefix: str) -> dict[str, str]:
    conversions = {"timestamp": "timestamp_micros", "boolean": "boolean"}
    columns = (*PLACE[2:], *KINDS[kind])
    return {each.name: f"{conversions.get(each.type, '')}({prefix}`{each.key}`)" for each in columns}


def _verified_lines(session: SparkSession, reader: Rows, steps: Sequence[Step]) -> DataFrame:
    # Workers cannot open the session's file systems, so Spark reads those segments for them.
    remote: dict[str, list[Piece]] = {}
    direct: list[Step] = []
    for step in steps:
        if isinstance(step, Piece) and isinstance(step.segment.path, HadoopPath):
            remote.setdefault(step.segment.path.name, []).append(step)
        else:
            direct.append(step)
    total = sum(step.count for step in direct)
    wanted = max(min(parallelism(session), total // MIN_TASK_ROWS), total // PART)
    tasks = max(1, min(len(direct), wanted))

    def read_direct(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        settle_in()
        for batch in batches:
            for index in batch["id"].to_pylist():
                yield from reader.read_lines(direct[index])

    def read_downloaded(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in batches:
            for url, content in zip(batch["path"].to_pylist(), batch["content"], strict=True):
                for piece in remote[url.rpartition("/")[2]]:
                    segment = piece.segment._replace(path=Download(url, content.as_py()))
                    yield from reader.read_lines(piece._replace(segment=segment))

    lines = session.range(0, len(direct), 1, tasks).mapInArrow(read_direct, ddl(LINES))
    if not remote:
        return lines
    paths = [hadoop_pattern(HadoopPath(str(pieces[0].segment.path))) for pieces in remote.values()]
    files = session.read.format("binaryFile").load(paths).select("path", "content")
    return lines.union(files.mapInArrow(read_downloaded, ddl(LINES)))
