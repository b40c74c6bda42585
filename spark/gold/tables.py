"""The columns of the gold tables."""

from __future__ import annotations

from spark.gold.sketch import TYPE as SKETCH
from spark.tables.base import Definition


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
    "values": f"rule string, series string, field string, event_time timestamp, {_STATISTICS}, "
    "first timestamp, last timestamp, topic string",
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

GOLD_TABLES = {
    **{name: Definition(f"gold/{name}", f"{each}, date date, hour int") for name, each in _HOURLY.items()},
    **{name: Definition(f"gold/{name}", f"{each}, date date", ("date",)) for name, each in _DAILY.items()},
    "audit": Definition("gold/audit", _AUDIT, ()),
}
