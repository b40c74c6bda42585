"""Turn Sparkplug B messages into points, using the BIRTH messages of their edge node."""

from __future__ import annotations

from typing import Any

from spark.silver.ddl import read_ddl
from spark.silver.formats import PayloadReader, Reading, decode_text
from spark.silver.points import Points, Tags
from spark.silver.rules import Rule
from spark.silver.sparkplug import EdgeNode, Metric, decode, flattened, number_and_text, type_name
from spark.silver.times import LAST_SECOND

SPARKPLUG_TYPE = read_ddl(
    "STRUCT<type: STRING, group: STRING, edge: STRING, device: STRING, seq: INT, seq_error: STRING, "
    "timestamp: TIMESTAMP, metrics: ARRAY<STRUCT<name: STRING, alias: BIGINT, datatype: STRING, "
    "number: DOUBLE, text: STRING, timestamp: TIMESTAMP, historical: BOOLEAN, missing: BOOLEAN, "
    "quality: STRING>>>"
)
MESSAGE_TYPES = {"NBIRTH", "NDEATH", "DBIRTH", "DDEATH", "NDATA", "DDATA", "NCMD", "DCMD"}
BIRTH_TOPIC = r"^[^/]*/[^/]*/(NBIRTH|DBIRTH|DDEATH)/"  # the messages that change names and types
QUALITIES = {0: "bad", 192: "good", 500: "stale"}


def edge_key(topic: str) -> str:
    """Return `group/edge` for the topic `spBv1.0/group/type/edge[/device]`."""
    return "/".join(topic.split("/")[1:4:2])


class SparkplugReader(PayloadReader):
    """Must see the messages of each edge node in order. All Sparkplug rules share *edges*."""

    def __init__(self, rule: Rule, edges: dict[str, EdgeNode]) -> None:
        super().__init__(rule, SPARKPLUG_TYPE)
        self.edges = edges

    def read(self, points: Points, topic: str, payload: bytes, received_at: int) -> Reading:
        levels = topic.split("/")
        if len(levels) == 3 and levels[1] == "STATE":
            return self._host_state(points, levels[2], decode_text(payload, "UTF-8"))
        if len(levels) not in (4, 5) or levels[2] not in MESSAGE_TYPES:
            raise ValueError("not a Sparkplug B topic")
        device = "".join(levels[4:])
        edge = self.edges.setdefault(edge_key(topic), EdgeNode())
        message = decode(payload, self.rule.max_bytes)
        seq_error = edge.take(levels[2], device, message)
        time = self._microseconds(message.timestamp)
        rows = []
        for metric in flattened(message.metrics):
            row = self._metric_row(metric)
            rows.append(row)
            name = f"{device}/{metric.name}" if device else f"{metric.name}"
            record = (name, row["number"], row["text"])
            points.begin_group(row["timestamp"] or time, marks(levels[2], row), record)
            points.add(name, row["text"] if isinstance(metric.value, dict) else metric.value)
        value = {
            "type": levels[2],
            "group": levels[1],
            "edge": levels[3],
            "device": device or None,
            "seq": message.seq if message.seq is not None and message.seq < 256 else None,
            "seq_error": seq_error,
            "timestamp": time,
            "metrics": rows,
        }
        return value, time, None

    def on_quarantine(self, topic: str) -> None:
        """Even an unreadable BIRTH makes the previous aliases invalid."""
        levels = topic.split("/")
        if len(levels) in (4, 5) and (edge := self.edges.get(edge_key(topic))):
            edge.forget(levels[2], "".join(levels[4:]))

    def _host_state(self, points: Points, host: str, text: str) -> Reading:
        points.begin_group(None)
        points.add("STATE", text)
        metric = {"name": "STATE", "datatype": "Text", "text": text, "missing": False}
        return {"type": "STATE", "edge": host, "metrics": [metric]}, None, None

    def _metric_row(self, metric: Metric) -> dict[str, Any]:
        number, text = number_and_text(metric.value)
        return {
            "name": metric.name,
            "alias": None if metric.alias is None or metric.alias >> 63 else metric.alias,
            "datatype": type_name(metric.datatype),
            "number": number,
            "text": text,
            "timestamp": self._microseconds(metric.timestamp),
            "historical": metric.historical,
            "missing": metric.value is None,
            "quality": None if metric.quality is None else QUALITIES.get(metric.quality, str(metric.quality)),
        }

    def _microseconds(self, milliseconds: int | None) -> int | None:
        if milliseconds is None:
            return None
        if milliseconds > LAST_SECOND * 1000:
            self.unreadable_times += 1
            return None
        return milliseconds * 1000


def marks(message_type: str, metric: dict[str, Any]) -> Tags:
    """Return the tags that distinguish a point from a good, current measurement."""
    tags: Tags = ()
    if message_type.endswith("CMD"):
        tags += (("command", "true"),)
    if metric["historical"]:
        tags += (("historical", "true"),)
    if metric["quality"] not in (None, "good"):
        tags += (("quality", metric["quality"]),)
    return tags
