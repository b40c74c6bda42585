"""The hourly tables about traffic and delivery, computed with Arrow on the executors.

`traffic`, `delivery` and `audit.blocks` define the same tables as Spark queries, and the tests compare the
two. Planning and compiling those queries costs more than all the work here.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from spark.errors import Refused
from spark.gold.audit import BITS, SHIFT
from spark.gold.columns import (
    MINUTE,
    SECOND,
    Row,
    histograms,
    ones,
    percentile_types,
    read,
    replace_file,
    root_of,
    rounded_down,
    rows_of,
    sketch_columns,
)
from spark.gold.delivery import EARLY, OVERFLOW, UNKNOWN, WATERMARK
from spark.gold.rows import added
from spark.gold.sketch import TYPE as SKETCH
from spark.gold.traffic import SUMS, TOP
from spark.storage import Location
from spark.tables import Hour, hour_folder

Files = Sequence[Location]

HLL_LOG_BUCKETS = 12  # as in Spark's hll_sketch_agg, so that hll_union_agg merges the sketches
IS_MESSAGE = pc.field("topic").is_valid()  # gap markers have no topic
RATE_SUMS = ("messages", "bytes", "qos0", "qos1", "qos2", "retained", "dup")
PLACE = ("node", "epoch", "offset")
WORST = ("latency", "node", "epoch", "message_offset")
RATES = (
    f"minute TIMESTAMP, root STRING, {', '.join(f'{name} BIGINT' for name in RATE_SUMS)}, "
    "publishers_sketch BINARY, publishers BIGINT"
)
CLIENT_HOURS = "client_id STRING, messages BIGINT, bytes BIGINT"
TOPIC_COLUMNS = (
    "topic STRING, messages BIGINT, bytes BIGINT, first TIMESTAMP, last TIMESTAMP, largest_gap DOUBLE"
)
TOPIC_HOURS = f"{TOPIC_COLUMNS}, size_sketch {SKETCH}"
TOPS = "by STRING, name STRING, messages BIGINT, bytes BIGINT, measure STRING, rank INT"
BLOCKS = (
    "node STRING, epoch BIGINT, block BIGINT, rows BIGINT, first BIGINT, last BIGINT, bits BINARY, "
    "gap_markers BIGINT, lost BIGINT"
)
LATENCY = (
    "minute TIMESTAMP, qos INT, delivered BIGINT, acked BIGINT, "
    f"delivered_sketch {SKETCH}, {percentile_types('delivered')}, "
    f"acked_sketch {SKETCH}, {percentile_types('acked')}, "
    "worst_latency BIGINT, worst_node STRING, worst_epoch BIGINT, worst_offset BIGINT"
)
DROPS = "reason STRING, root STRING, count BIGINT, bytes BIGINT, clients BIGINT"
LATE = (
    "rule STRING, messages BIGINT, over_watermark BIGINT, future BIGINT, latest_ms BIGINT, "
    f"lateness_sketch {SKETCH}, share_over_watermark DOUBLE, {percentile_types('lateness')}"
)


def write_traffic(gold: Location, hour: Hour, messages: Files) -> None:
    folder = hour_folder(hour)
    minutes = added(_client_minutes(messages), ["minute", "root", "client_id"], RATE_SUMS)
    replace_file(gold / "rates" / folder, _rates(minutes), RATES, ["minute", "root"])
    clients = list(rows_of(added(minutes, ["client_id"], SUMS)))
    replace_file(gold / "client_hours" / folder, clients, CLIENT_HOURS, ["client_id"])
    topics = list(_topic_hours(messages))
    replace_file(gold / "topic_hours" / folder, topics, TOPIC_HOURS, ["topic"])
    top = [*_top(topics, "topic", "topic"), *_top(clients, "client", "client_id")]
    replace_file(gold / "top" / folder, top, TOPS, ["by", "measure", "rank"])


def _client_minutes(messages: Files) -> Iterator[pa.Table]:
    for rows in read(
        messages, ["received_at", "topic", "client_id", "size", "qos", "retain", "dup"], IS_MESSAGE
    ):
        flags = {f"qos{qos}": pc.equal(rows["qos"], qos) for qos in range(3)}
        flags |= {"retained": rows["retain"], "dup": rows["dup"]}
        columns = {
            "minute": rounded_down(rows["received_at"], MINUTE),
            "root": root_of(rows["topic"]),
            "client_id": rows["client_id"],
            "messages": ones(rows),
            "bytes": rows["size"],
        }
        yield pa.table(columns | {name: flag.cast(pa.int64()) for name, flag in flags.items()})


def _rates(minutes: list[pa.Table]) -> Iterator[Row]:
    try:
        import datasketches
    except ImportError:
        raise Refused("the report needs datasketches: run pip install datasketches") from None
    for table in minutes:
        # The bytes of a sketch depend on the order of its items.
        groups = table.sort_by("client_id").group_by(["minute", "root"], use_threads=False)
        for row in rows_of(
            [groups.aggregate([("client_id", "list"), *((name, "sum") for name in RATE_SUMS)])]
        ):
            sketch = datasketches.hll_sketch(HLL_LOG_BUCKETS, datasketches.HLL_8)
            for client_id in filter(None, row["client_id_list"]):
                sketch.update(client_id)
            row |= {name: row[f"{name}_sum"] for name in RATE_SUMS}
            row["publishers_sketch"] = sketch.serialize_updatable()
            row["publishers"] = round(sketch.get_estimate())
            yield row


def _topic_hours(messages: Files) -> Iterator[Row]:
    """Gaps are sought between the seconds of a topic, of which an hour has 3,600 at most."""
    merges = {"messages": "sum", "bytes": "sum", "first": "min", "last": "max"}
    seconds = (
        pa.table(
            {
                "topic": rows["topic"],
                "second": pc.divide(rows["received_at"], SECOND),
                "messages": ones(rows),
                "bytes": rows["size"],
                "first": rows["received_at"],
                "last": rows["received_at"],
            }
        )
        for rows in read(messages, ["topic", "received_at", "size"], IS_MESSAGE)
    )
    sizes = histograms(read(messages, ["topic", "size"], IS_MESSAGE), ["topic"], "size")
    for table in added(seconds, ["topic", "second"], merges):
        numbers = table["topic"].combine_chunks().dictionary_encode().indices  # faster to sort than text
        table = table.append_column("number", numbers).sort_by(
            [("number", "ascending"), ("second", "ascending")]
        )
        pause = pc.divide(pc.subtract(table["first"][1:], table["last"][:-1]), float(SECOND))
        gaps = pc.if_else(pc.equal(table["number"][1:], table["number"][:-1]), pause, None)
        table = table.append_column(
            "largest_gap", pa.chunked_array([pa.nulls(1, pa.float64()), *gaps.chunks])
        )
        for row in rows_of(added([table], ["topic"], merges | {"largest_gap": "max"})):
            yield row | sketch_columns("size", sizes[row["topic"],], percentiles=False)


def _top(rows: list[Row], by: str, column: str) -> Iterator[Row]:
    for measure in SUMS:
        ranked = sorted(rows, key=lambda row: (-(row[measure] or 0), row[column] or ""))
        for rank, row in enumerate(ranked[:TOP], 1):
            yield row | {"by": by, "name": row[column], "measure": measure, "rank": rank}


def write_blocks(gold: Location, hour: Hour, kind: str, bronze: Files) -> None:
    blocks: dict[tuple[str, int, int], Row] = {}
    for rows in read(bronze, [*PLACE, "lost"]):
        groups = rows.append_column("block", pc.shift_right(rows["offset"], SHIFT)).group_by(
            ["node", "epoch", "block"], use_threads=False
        )
        for row in rows_of([groups.aggregate([("offset", "list"), ("lost", "count"), ("lost", "sum")])]):
            offsets = row.pop("offset_list")
            empty = {"rows": 0, "first": offsets[0], "last": 0, "gap_markers": 0, "lost": 0}
            key = (row["node"], row["epoch"], row["block"])
            block = blocks.setdefault(key, row | empty | {"bits": bytearray(BITS // 8)})
            block["rows"] += len(offsets)
            block["first"] = min(block["first"], *offsets)
            block["last"] = max(block["last"], *offsets)
            block["gap_markers"] += row["lost_count"]
            block["lost"] += row["lost_sum"] or 0
            bits = block["bits"]
            for offset in offsets:
                bits[offset % BITS >> 3] |= 1 << (offset & 7)
    replace_file(
        gold / "blocks" / kind / hour_folder(hour), blocks.values(), BLOCKS, ["node", "epoch", "block"]
    )


def write_latency(gold: Location, hour: Hour, events: Files) -> None:
    worst: dict[tuple[int, int], tuple[Any, ...]] = {}

    def deliveries() -> Iterator[pa.Table]:
        where = pc.field("event").isin(["delivered", "acked"]) & pc.field("latency").is_valid()
        for rows in read(events, ["received_at", "event", "qos", *WORST], where):
            keys = {"minute": rounded_down(rows["received_at"], MINUTE), "qos": rows["qos"].fill_null(0)}
            rows = pa.table(keys | {name: rows[name] for name in ("event", *WORST)})
            for slowest in added([rows], list(keys), {"latency": "max"}):
                for row in rows_of([rows.join(slowest, [*keys, "latency"], join_type="left semi")]):
                    key = (row["minute"], row["qos"])
                    place = tuple(row[name] for name in WORST)
                    worst[key] = max(worst.get(key, place), place, key=lambda each: (*each[:3], each[3] or 0))
            yield rows

    sketches = histograms(deliveries(), ["minute", "qos", "event"], "latency")
    result = []
    for (minute, qos), place in worst.items():
        row: Row = {"minute": minute, "qos": qos}
        row.update(zip(("worst_latency", "worst_node", "worst_epoch", "worst_offset"), place, strict=True))
        for event in ("delivered", "acked"):
            sketch = sketches.get((minute, qos, event), {})
            row |= {event: sum(sketch.values())} | sketch_columns(event, sketch)
        result.append(row)
    replace_file(gold / "latency" / hour_folder(hour), result, LATENCY, ["minute", "qos"])


def write_drops(gold: Location, hour: Hour, events: Files, messages: Files, earlier_messages: Files) -> None:
    counts: Counter[tuple[str, str]] = Counter()
    sizes: Counter[tuple[str, str]] = Counter()
    clients: dict[tuple[str, str], set[str]] = {}
    columns = ["event", "node", "epoch", "message_offset", "reason", "client_id"]
    for dropped in read(events, columns, pc.field("event") == "dropped"):
        where = IS_MESSAGE & pc.field("offset").isin(dropped["message_offset"].unique())
        chunks = read([*earlier_messages, *messages], [*PLACE, "topic", "size"], where)
        found = {(row["node"], row["epoch"], row["offset"]): row for row in rows_of(chunks)}
        for row in rows_of([dropped]):
            message = found.get((row["node"], row["epoch"], row["message_offset"]))
            key = (row["reason"] or UNKNOWN, message["topic"].partition("/")[0] if message else UNKNOWN)
            counts[key] += 1
            sizes[key] += message["size"] if message else 0
            if row["client_id"] is not None:
                clients.setdefault(key, set()).add(row["client_id"])
    for markers in read([*messages, *events], ["lost"], pc.field("lost").is_valid()):
        counts[OVERFLOW, UNKNOWN] += pc.sum(markers["lost"]).as_py()
    result = (
        {
            "reason": key[0],
            "root": key[1],
            "count": n,
            "bytes": sizes[key],
            "clients": len(clients.get(key, ())),
        }
        for key, n in counts.items()
    )
    replace_file(gold / "drops" / hour_folder(hour), result, DROPS, ["reason", "root"])


def write_late(gold: Location, hour: Hour, rules: Mapping[str, Files]) -> None:
    def lateness(files: Files, totals: Row) -> Iterator[pa.Table]:
        for rows in read(files, ["received_at", "event_time"], pc.field("event_time").is_valid()):
            late = pc.subtract(pc.divide(rows["received_at"], 1000), pc.divide(rows["event_time"], 1000))
            totals["messages"] += len(rows)
            totals["over_watermark"] += pc.sum(pc.greater(late, WATERMARK * 1000)).as_py()
            totals["future"] += pc.sum(pc.less(late, -EARLY)).as_py()
            latest = pc.max(late).as_py()
            totals["latest_ms"] = max(latest, totals.get("latest_ms", latest))
            yield pa.table({"late": late})

    result = []
    for rule, files in rules.items():
        row: Row = {"rule": rule, "messages": 0, "over_watermark": 0, "future": 0}
        if sketches := histograms(lateness(files, row), [], "late"):
            row["share_over_watermark"] = round(row["over_watermark"] / row["messages"], 6)
            result.append(row | sketch_columns("lateness", sketches[()]))
    replace_file(gold / "late" / hour_folder(hour), result, LATE, ["rule"])
