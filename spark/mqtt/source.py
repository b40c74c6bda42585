"""The readers of `format("mqtt")`, which replay one queue or stream of the broker.

A streaming offset is `{"stream": name, "epoch": text, "first": N, "end": M}`: the batch that ends there has
the offsets from N to before M. It includes N because Spark does not store where its first batch starts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import pyarrow as pa
from pyspark.sql.types import StructType

from broker.errors import MqttError
from broker.topic.match import match
from broker.topic.name import check_topic_filter, check_topic_name
from spark.compat import (
    DataSourceReader,
    DataSourceStreamReader,
    InputPartition,
    ReadAllAvailable,
    ReadLimit,
    ReadMaxRows,
    SupportsTriggerAvailableNow,
)
from spark.log.rows import arrow_schema
from spark.mqtt.options import between, read_options, switch
from spark.mqtt.replay import Entry, Extent, RemoteLog
from spark.projection import selected_columns
from spark.schema import Column

BATCH_ROWS = 8192
BATCH_BYTES = 8 << 20
COLUMNS = (
    Column("", "stream", "string"),
    Column("", "epoch", "string"),
    Column("", "offset", "bigint"),
    Column("", "received_at", "timestamp"),
    Column("", "topic", "string"),
    Column("", "payload", "binary"),
    Column("", "payload_format", "tinyint"),
    Column("", "content_type", "string"),
    Column("", "response_topic", "string"),
    Column("", "correlation_data", "binary"),
    Column("", "user_properties", "array<struct<key:string,value:string>>"),
)

Offset = dict[str, Any]


def _checked_by(check: Callable[[str], None]) -> Callable[[str], str]:
    def parse(text: str) -> str:
        try:
            check(text)
        except MqttError as error:
            raise ValueError(str(error)) from None
        return text

    return parse


def _parse_start(text: str) -> str:
    if text not in ("earliest", "latest") and not (text.isdecimal() and int(text) > 0):
        raise ValueError("expected earliest, latest or an offset of at least 1")
    return text


OPTIONS: Mapping[str, tuple[str, Callable[[str], Any]]] = {
    "stream": ("stream", _checked_by(check_topic_name)),
    "topicFilter": ("topic_filter", _checked_by(check_topic_filter)),
    "startingOffsets": ("start", _parse_start),
    "maxRecordsPerTrigger": ("max_records", between(1, 2**31 - 1)),
    "partitions": ("partitions", between(1, 1000)),
    "failOnDataLoss": ("fail_on_data_loss", switch),
    "clientId": ("client_id", str),
}


@dataclass(frozen=True)
class SourceOptions:
    stream: str
    topic_filter: str | None = None
    start: str = "earliest"
    max_records: int | None = None
    partitions: int = 1
    fail_on_data_loss: bool = True
    client_id: str = "spark"


class RangeReader:
    """Splits a range into partitions and reads them. Raises ValueError for an invalid option."""

    def __init__(self, options: Mapping[str, str], schema: StructType | None = None) -> None:
        self.columns = selected_columns(schema, COLUMNS)
        address, given = read_options(options, OPTIONS)
        if "stream" not in given:
            raise ValueError("the mqtt source needs the option stream: a topic, or $queue/<name>")
        self.options = chosen = SourceOptions(**given)
        self.log = RemoteLog(address, chosen.stream, chosen.client_id, chosen.fail_on_data_loss)

    def starting_offset(self, held: Extent) -> int:
        start = self.options.start
        offset = {"earliest": held.first, "latest": held.end}.get(start) or int(start)
        if offset > held.end:
            raise ValueError(f"startingOffsets is {offset}, but {self.log.name} ends at {held.end - 1}")
        return offset

    def split(self, extent: Extent) -> list[InputPartition]:
        count = self.options.partitions
        cuts = {extent.first + (extent.end - extent.first) * n // count for n in range(count + 1)}
        return [InputPartition(Extent(extent.epoch, *bounds)) for bounds in pairwise(sorted(cuts))]

    def read(self, partition: InputPartition | None) -> Iterator[pa.RecordBatch]:
        if partition is None or partition.value is None:  # Spark's stand-in when there are no partitions
            return
        schema = pa.schema(map(arrow_schema(COLUMNS).field, self.columns))
        topic_filter = self.options.topic_filter
        rows = []
        size = 0
        for entry in self.log.read(partition.value):
            if topic_filter and not match(topic_filter, entry.packet.topic_name):
                continue
            rows.append(self._row(partition.value.epoch, entry))
            size += len(entry.packet.payload)
            if len(rows) >= BATCH_ROWS or size >= BATCH_BYTES:
                yield pa.RecordBatch.from_pylist(rows, schema)
                rows = []
                size = 0
        if rows:
            yield pa.RecordBatch.from_pylist(rows, schema)

    def _row(self, epoch: str, entry: Entry) -> dict[str, Any]:
        properties = entry.packet.properties
        return {
            "stream": self.log.name,
            "epoch": epoch,
            "offset": entry.offset,
            "received_at": entry.timestamp_ms * 1000,
            "topic": entry.packet.topic_name,
            "payload": entry.packet.payload,
            "payload_format": properties.get("payload_format_indicator"),
            "content_type": properties.get("content_type"),
            "response_topic": properties.get("response_topic"),
            "correlation_data": properties.get("correlation_data"),
            "user_properties": entry.user_properties or None,
        }


class MqttBatchReader(RangeReader, DataSourceReader):
    def partitions(self) -> list[InputPartition]:
        held = self.log.describe(create=False)
        return self.split(held._replace(first=self.starting_offset(held)))


class MqttStreamReader(RangeReader, DataSourceStreamReader, SupportsTriggerAvailableNow):
    _target: Extent | None = None  # fixed by Trigger.AvailableNow

    def initialOffset(self) -> Offset:
        held = self._target or self.log.watch()
        offset = self.starting_offset(held)
        return self._offset(Extent(held.epoch, offset, offset))

    def getDefaultReadLimit(self) -> ReadLimit:
        return ReadMaxRows(self.options.max_records) if self.options.max_records else ReadAllAvailable()

    def prepareForTriggerAvailableNow(self) -> None:
        self._target = self.log.describe()

    def latestOffset(self, start: Offset, limit: ReadLimit) -> Offset:
        self._check_stream(start)
        held = self._target or self.log.watch()
        first = start["end"]
        if held.epoch != start["epoch"]:
            change = f"the epoch of {self.log.name} changed from {start['epoch']} to {held.epoch}"
            self.log.report_loss(f"{change}, so messages may be missing")
            first = held.first
        elif first < held.first:
            self.log.report_loss(f"retention deleted offsets {first} to {held.first - 1} of {self.log.name}")
            first = held.first
        elif first > held.end:  # the store was restored from a backup
            self.log.report_loss(f"{self.log.name} no longer has offsets {held.end} to {first - 1}")
            first = held.end
        elif first == held.end:
            return start
        end = min(held.end, first + limit.max_rows) if isinstance(limit, ReadMaxRows) else held.end
        return self._offset(Extent(held.epoch, first, end))

    def partitions(self, start: Offset, end: Offset) -> list[InputPartition]:
        self._check_stream(end)
        return [] if start == end else self.split(Extent(end["epoch"], end["first"], end["end"]))

    def stop(self) -> None:
        self.log.close()

    def _offset(self, extent: Extent) -> Offset:
        return {"stream": self.log.name, **extent._asdict()}

    def _check_stream(self, offset: Offset) -> None:
        if offset.get("stream") != self.log.name:
            raise ValueError(
                f"the checkpoint is for {offset.get('stream')}: use a new one for {self.log.name}"
            )
