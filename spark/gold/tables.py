"""The columns of the gold tables, and how their partitions are written."""

from __future__ import annotations

from collections.abc import Collection

from pyspark.sql import DataFrame

from spark.gold.fact_tables import FACT_TABLES
from spark.gold.sketch import TYPE as SKETCH
from spark.tables.base import Definition, Table

DAYS_AT_ONCE = 31


def _typed(kind: str, names: str) -> str:
    return ", ".join(f"{name} {kind}" for name in names.split())


def _sketch(prefix: str) -> str:
    return f"{prefix}_sketch {SKETCH}, " + _typed("double", f"{prefix}_p50 {prefix}_p95 {prefix}_p99")


_TRAFFIC = "messages bigint, bytes bigint"
_TOPIC = f"topic string, {_TRAFFIC}, first timestamp, last timestamp, largest_gap double"
_STATISTICS = "count bigint, sum double, min double, max double"
_BLOCKS = (
    f"node string, {_typed('bigint', 'epoch block rows first last')}, bits binary, "
    f"{_typed('bigint', 'gap_markers lost deleted')}"
)
_HOURLY = {
    "rates": f"minute timestamp, root string, {_TRAFFIC}, {_typed('bigint', 'qos0 qos1 qos2 retained dup')}, "
    "publishers_sketch binary, publishers bigint",
    "client_hours": f"client_id string, {_TRAFFIC}",
    "topic_hours": f"{_TOPIC}, size_sketch {SKETCH}",
    "top": f"by string, name string, {_TRAFFIC}, measure string, rank int",
    "blocks/messages": _BLOCKS,
    "blocks/events": _BLOCKS,
    "latency": f"minute timestamp, qos int, delivered bigint, acked bigint, {_sketch('delivered')}, "
    f"{_sketch('acked')}, worst_latency bigint, worst_node string, worst_epoch bigint, worst_offset bigint",
    "drops": "reason string, root string, count bigint, bytes bigint, clients bigint",
    "late": f"rule string, {_typed('bigint', 'messages over_watermark future latest_ms')}, "
    f"share_over_watermark double, {_sketch('lateness')}",
    "decoding": f"{_typed('bigint', 'bronze decoded quarantined unmatched')}, ok boolean, pending bigint",
    "unmatched": f"topic string, {_TRAFFIC}",
    "series": f"rule string, topic string, field string, {_STATISTICS}",
}
_DAILY = {
    "topics": f"{_TOPIC}, mean_gap double, dead boolean, {_sketch('size')}",
    "clients": f"client_id string, {_TRAFFIC}, "
    f"{_typed('bigint', 'connections takeovers keep_alive_losses refused')}, "
    "refusals array<struct<reason_code:smallint,count:bigint>>, connection_seconds double, "
    "session_seconds double",
}
_AUDIT = (
    "kind string, node string, "
    + _typed("bigint", "epoch first last rows distinct missing duplicates gap_markers lost deleted")
    + f", {_typed('bigint', 'quarantined damaged lost_in_log')}, ok boolean, "
    "missing_ranges array<struct<first:bigint,last:bigint>>"
)
_SERIES = "rule string, series string, field string"
_INTERVAL = f"{_SERIES}, event_time timestamp, {_STATISTICS}, first timestamp, last timestamp"
_VALUE = "number double, text string"
_NUMBERS = "numbers array<struct<number:double,second:bigint>>, hash_before bigint, hash_after bigint"
_SOURCE = "topic string, tags map<string,string>, meter string"
_AMOUNTS = "increase double, unexplained double"
_GUESSES = "assumed_resets bigint, ignored_readings bigint"
_EVIDENCE = f"{_GUESSES}, steady_increase double, small_falls double"
_STEP = "struct<step:double,time:timestamp,is_fall:boolean>"
_SENSORS_HOURLY = {
    "readings": f"{_SERIES}, time timestamp, time_source string, {_VALUE}, quality string, repeated boolean, "
    "used boolean, topic string, received_at timestamp, event_time timestamp, clock string, "
    "unread_time string, node string, epoch bigint, offset bigint, tags map<string,string>, meter string, "
    "record string, keeps_repeats boolean, max_per_hour double",
    "quality": "rule string, topic string, "
    + _typed("bigint", "used repeated bad commands by_arrival implausible unreadable numbers shift")
    + ", sample struct<replaced:boolean,arrival:bigint,stated:bigint,unread_time:string>, unjudged string, "
    "intervals array<bigint>, least_lag bigint, most_lag bigint, "
    "candidates array<struct<unjudged:string,points:bigint>>",
    "values": f"{_INTERVAL}, topic string, misread string",
}
_SENSORS_DAILY = {
    "intervals": f"{_INTERVAL}, "
    + _typed("double", "mean first_value last_value increase previous_value carried")
    + f", readings bigint, {_VALUE}, {_NUMBERS}, {_SOURCE}, {_EVIDENCE}, zeros bigint, "
    + _typed("double", "doubtful_step last_nonzero mean_by_time area area_seconds lead_seconds")
    + f", {_typed('double', 'max_per_hour unexpected_fall excess_rise')}"
    + ", unexplained double, carried_unexplained double, misread string, zero_second bigint",
    "sensor_days": f"{_SERIES}, day date, readings bigint, first timestamp, last timestamp, "
    f"previous_value double, last_value double, {_VALUE}, pauses array<double>, {_NUMBERS}, "
    f"{_SOURCE}, {_EVIDENCE}, last_nonzero double, usual_step double, excess_rise double, "
    + _typed(_STEP, "doubtful unexpected_fall largest_excess")
    + f", {_AMOUNTS}, zero_second bigint",
}
_LATEST = (
    f"{_SERIES}, time timestamp, {_VALUE}, readings bigint, usual_gap double, silent_after timestamp, "
    f"{_SOURCE}, {_GUESSES}, doubtful_step double, doubtful_at timestamp, usual_step double, {_AMOUNTS}, "
    "steady_increase double, small_falls double"
)
_MERGED_BY = {"values": "event_time", "intervals": "event_time", "sensor_days": "day"}


def _definitions(hourly: dict[str, str], daily: dict[str, str], **whole: str) -> dict[str, Definition]:
    return {
        **{name: Definition(f"gold/{name}", f"{each}, date date, hour int") for name, each in hourly.items()},
        **{name: Definition(f"gold/{name}", f"{each}, date date", ("date",)) for name, each in daily.items()},
        **{name: Definition(f"gold/{name}", each, ()) for name, each in whole.items()},
    }


REPORT_TABLES = _definitions(_HOURLY, _DAILY, audit=_AUDIT)
SENSOR_TABLES = _definitions(_SENSORS_HOURLY, _SENSORS_DAILY, latest=_LATEST)
SENSOR_TABLES |= {name: SENSOR_TABLES[name]._replace(order=column) for name, column in _MERGED_BY.items()}
GOLD_TABLES = REPORT_TABLES | SENSOR_TABLES | FACT_TABLES


def write_partitions(table: Table, keys: Collection[str], rows: DataFrame | None) -> None:
    """Replace these partitions, with one file for each."""
    if rows is not None:
        is_one_task = table.session.conf.get("spark.sql.shuffle.partitions") == "1"
        rows = rows.coalesce(1) if is_one_task else rows.repartition(*table.definition.partitions)
    table.overwrite(keys, rows)
