"""`spark.read` and `spark.readStream` with `.format("mqttlog")`: the message log as rows.

Options: `path` (LOG), `kind` messages or events, `node` (comma list), `startingOffsets` earliest, latest or
JSON, `startingTimestamp` and `endingTimestamp` (ISO), `endingOffsets` (batch), `maxRecordsPerTrigger`, `tail`
(the open file too), `failOnDataLoss` (true), `consumer` (a name under which commits are told to the log's
retention), `decode` (true; false leaves base64 to `unbase64` of the JVM), `filterPushdown` (false).

An offset of the stream is `{"<node>": {"e": epoch, "o": next offset}}`. A node that appears is first written
into the checkpoint with the place where it begins, and read from the next batch on: so a batch that is
done again has the same rows, whatever retention has done meanwhile.
"""

from __future__ import annotations

from collections.abc import Iterator, MutableMapping, Sequence
from typing import TYPE_CHECKING, Any

from spark.compat import (
    DataSource,
    DataSourceReader,
    DataSourceStreamReader,
    InputPartition,
    ReadAllAvailable,
    ReadLimit,
    ReadMaxRows,
    SupportsTriggerAvailableNow,
    require_spark,
)
from spark.log.options import Options
from spark.log.plan import Hole, as_offset, of_offset
from spark.log.planner import Planner
from spark.log.pruning import may_match
from spark.log.rows import columns_of
from spark.log.stream_offsets import StreamOffsets
from spark.log.workers import settle_in
from spark.projection import selected_columns
from spark.schema import ddl
from spark.session import choose_worker_python

if TYPE_CHECKING:
    import pyarrow as pa
    from pyspark.sql import SparkSession
    from pyspark.sql.types import StructType


class MqttLog(DataSource):
    """Picklable, as all that it makes is: no lock, file or compiled struct in it."""

    def __init__(self, options: MutableMapping[str, str]) -> None:
        super().__init__(options)
        self.chosen = Options(options)

    @classmethod
    def name(cls) -> str:
        return "mqttlog"

    def schema(self) -> str:
        return ddl(columns_of(self.chosen.kind, self.chosen.decode))

    def reader(self, schema: StructType) -> BatchReader:
        if self.chosen.pushdown:
            require_spark(4, 1, "the option filterPushdown")
            return FilteringReader(self.chosen, schema)
        return BatchReader(self.chosen, schema)

    def streamReader(self, schema: StructType) -> StreamReader:
        require_spark(4, 2, 'readStream.format("mqttlog")')
        return StreamReader(self.chosen, schema)


class Reading:
    """What both readers do: rows from parts of the log."""

    def __init__(self, chosen: Options, schema: StructType | None = None) -> None:
        self.columns = selected_columns(schema, columns_of(chosen.kind, chosen.decode))
        self.planner = Planner(chosen)

    def read(self, partition: InputPartition | None) -> Iterator[pa.RecordBatch]:
        settle_in()
        step = getattr(partition, "value", None)  # Spark makes a part of its own where there is none
        if step is not None:
            yield from (batch.select(self.columns) for batch in self.planner.rows.read(step))


class BatchReader(Reading, DataSourceReader):
    """Skips no segment for a filter: Spark would apply it to other queries on the same DataFrame."""

    filters: Sequence[Any] = ()

    def partitions(self) -> Sequence[InputPartition]:
        found = self.planner.all_steps()
        wanted = (step for step in found if not isinstance(step, Hole) or may_match(step, self.filters))
        return [InputPartition(step) for step in self.planner.checked(wanted)]


class FilteringReader(BatchReader):
    """Ignores the missing segments that a `where` excludes."""

    def pushFilters(self, filters: list[Any]) -> list[Any]:
        self.filters = list(filters)
        return filters


class StreamReader(Reading, DataSourceStreamReader, SupportsTriggerAvailableNow):
    """`latestOffset` and `partitions` run in one process beside the driver, `read` in the workers."""

    def __init__(self, chosen: Options, schema: StructType | None = None) -> None:
        super().__init__(chosen, schema)
        self.offsets = StreamOffsets(self.planner)

    def initialOffset(self) -> dict[str, Any]:
        return as_offset(self.planner.beginning())

    def getDefaultReadLimit(self) -> ReadLimit:
        limit = self.planner.options.max_records
        return ReadMaxRows(limit) if limit else ReadAllAvailable()

    def prepareForTriggerAvailableNow(self) -> None:
        self.planner.stop_at_current_end()

    def latestOffset(self, start: dict[str, Any], limit: ReadLimit) -> dict[str, Any]:
        max_rows = limit.max_rows if isinstance(limit, ReadMaxRows) else None
        return self.offsets.next_end(start, max_rows)

    def partitions(self, start: dict[str, Any], end: dict[str, Any]) -> list[InputPartition]:
        return [InputPartition(step) for step in self.offsets.steps_between(start, end)]

    def commit(self, end: dict[str, Any]) -> None:
        self.planner.commit(of_offset(end))


def register(session: SparkSession) -> None:
    """Makes `.format("mqttlog")` known to *session*."""
    require_spark(4, 0, 'format("mqttlog"), unlike spark.frames.read_log,')
    choose_worker_python(session)
    session.dataSource.register(MqttLog)
