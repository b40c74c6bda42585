"""The daily tables of gold. `traffic.topics` and `traffic.clients` define their columns."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence

import pyarrow.compute as pc

from spark.gold.columns import SECOND, Row, percentile_types, read, replace_file, rows_of, sketch_columns
from spark.gold.hourly import CLIENT_HOURS, TOPIC_COLUMNS
from spark.gold.rows import added
from spark.gold.sketch import TYPE as SKETCH
from spark.gold.traffic import DEAD_AFTER, ENDS, MANY, MIN_SILENCE_SECONDS, SUMS
from spark.storage import Location
from spark.tables import hour_in

TOPICS = f"{TOPIC_COLUMNS}, mean_gap DOUBLE, size_sketch {SKETCH}, dead BOOLEAN, {percentile_types('size')}"
CLIENTS = (
    f"{CLIENT_HOURS}, connections BIGINT, takeovers BIGINT, keep_alive_losses BIGINT, refused BIGINT, "
    "refusals ARRAY<STRUCT<reason_code: SMALLINT, count: BIGINT>>, connection_seconds DOUBLE, "
    "session_seconds DOUBLE"
)
CLIENT_NUMBERS = (*SUMS, "connections", "takeovers", "keep_alive_losses", "refused")
CLIENT_SECONDS = ("connection_seconds", "session_seconds")
EVENT_COLUMNS = (
    *("received_at", "node", "epoch", "offset", "client_id", "event"),
    *("connection", "reason_code", "ended_by", "state"),
)
ALIVE = ("created", "resumed")


def _hours(gold: Location, name: str, date: str) -> list[Location]:
    return sorted((gold / name).glob(f"date={date}/hour=*/part-*"), key=hour_in)


def write_topics(gold: Location, date: str) -> None:
    topics: dict[str, Row] = {}
    sizes: defaultdict[str, Counter[int]] = defaultdict(Counter)
    columns = ["topic", *SUMS, "first", "last", "largest_gap", "size_sketch"]
    for row in rows_of(read(_hours(gold, "topic_hours", date), columns)):
        sizes[row["topic"]].update({each["bucket"]: each["count"] for each in row.pop("size_sketch")})
        day = topics.setdefault(row["topic"], row)
        if day is not row:
            gaps = (day["largest_gap"], row["largest_gap"], (row["first"] - day["last"]) / SECOND)
            day["largest_gap"] = max(gap for gap in gaps if gap is not None)
            day |= {name: day[name] + row[name] for name in SUMS}
            day["first"] = min(day["first"], row["first"])
            day["last"] = max(day["last"], row["last"])
    newest = max((day["last"] for day in topics.values()), default=0)
    for topic, day in topics.items():
        if day["messages"] > 1:
            day["mean_gap"] = (day["last"] - day["first"]) / SECOND / (day["messages"] - 1)
        limit = max(DEAD_AFTER * day.get("mean_gap", 0), 2 * (day["largest_gap"] or 0), MIN_SILENCE_SECONDS)
        day["dead"] = day["messages"] >= MANY and (newest - day["last"]) / SECOND > limit
        day |= sketch_columns("size", sizes.pop(topic))
    replace_file(gold / "topics" / f"date={date}", topics.values(), TOPICS, ["topic"])


def write_clients(gold: Location, date: str, events: Sequence[Location]) -> None:
    clients: defaultdict[str | None, Row] = defaultdict(
        lambda: dict.fromkeys(CLIENT_NUMBERS + CLIENT_SECONDS, 0)
    )
    for row in rows_of(
        added(read(_hours(gold, "client_hours", date), ["client_id", *SUMS]), ["client_id"], SUMS)
    ):
        clients[row["client_id"]].update(row)
    histories: defaultdict[str, list[Row]] = defaultdict(list)
    times = []
    for rows in read(events, EVENT_COLUMNS, pc.field("client_id").is_valid() & pc.field("event").is_valid()):
        times += pc.min_max(rows["received_at"]).as_py().values()
        for client_id in rows["client_id"].unique().to_pylist():
            clients[client_id]["client_id"] = client_id
        for row in rows_of([rows.filter(pc.field("event").isin(["connect", "disconnect", "session"]))]):
            histories[row["client_id"]].append(row)
    day = (min(times, default=0), max(times, default=0))
    for client_id, history in histories.items():
        history.sort(key=lambda row: (row["received_at"], row["node"], row["epoch"], row["offset"]))
        clients[client_id] |= _connections(history, *day)
        clients[client_id]["session_seconds"] = _session_seconds(history, *day)
    replace_file(gold / "clients" / f"date={date}", clients.values(), CLIENTS, ["client_id"])


def _connections(history: list[Row], day_start: int, day_end: int) -> Row:
    codes = Counter(row["reason_code"] or 0 for row in history if row["event"] == "connect")
    endings = Counter(row["ended_by"] for row in history)
    spans: defaultdict[tuple[str, int, int], dict[str, int]] = defaultdict(dict)
    for row in history:
        if row["event"] != "session" and row["connection"] is not None:
            is_refusal = row["event"] == "connect" and row["reason_code"]
            span = spans[row["node"], row["epoch"], row["connection"]]
            span["refused" if is_refusal else row["event"]] = row["received_at"]
    accepted = (span for span in spans.values() if "refused" not in span)
    total = sum(span.get("disconnect", day_end) - span.get("connect", day_start) for span in accepted)
    return {
        "connections": codes.pop(0, 0),
        "takeovers": endings["takeover"],
        "keep_alive_losses": endings["keepalive"],
        "refused": codes.total(),
        "refusals": [{"reason_code": code, "count": codes[code]} for code in sorted(codes)] or None,
        "connection_seconds": round(total / SECOND, 3),
    }


def _session_seconds(history: list[Row], day_start: int, day_end: int) -> float:
    changes = [row for row in history if row["event"] == "session" and row["state"] in (*ALIVE, *ENDS)]
    if not changes:
        return 0.0
    total: int = 0 if changes[0]["state"] == "created" else changes[0]["received_at"] - day_start
    ends = [*(row["received_at"] for row in changes[1:]), day_end]
    for row, end in zip(changes, ends, strict=True):
        if row["state"] in ALIVE:
            total += end - row["received_at"]
    return round(total / SECOND, 3)
