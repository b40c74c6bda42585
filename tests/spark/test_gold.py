"""bronze -> gold, on a few fixed rows: every table, reruns, and rows that come late."""

from __future__ import annotations

import shutil
from contextlib import nullcontext
from typing import Any

import pytest
from pyspark.sql import SparkSession

from broker.message_log.line import EventRecord, MessageRecord, Publisher
from spark.gold.sketch import GAMMA, middle, quantile_of
from spark.page.document import rate_points
from tests.message_log.files import write_segments
from tests.spark import jvm
from tests.spark.bronze import NOON, SECOND, said, table
from tests.spark.decoding import RULE
from tests.spark.lake import Lake, read_folder

HOUR = 3_600 * SECOND
ONE = Publisher("c1", 1, 5, None)
READER = Publisher("r", 3, 5, None)


def told(at: int, name: str, publisher: Publisher = ONE, **fields: Any) -> EventRecord:
    return EventRecord(at, name, publisher, tuple(fields.items()))


MESSAGES = [  # the flags are 4 * QoS + 2 * retain + dup
    MessageRecord(NOON, "a/x", 4, ONE, b"1234"),
    MessageRecord(NOON + SECOND, "a/y", 2, Publisher("c2", 2, 5, None), b"12"),
    MessageRecord(NOON + 30 * SECOND, "a/x", 9, ONE, b"123456"),
    MessageRecord(NOON + 61 * SECOND, "b", 0, ONE, b""),
    MessageRecord(NOON + HOUR, "a/x", 4, ONE, b"12"),
    (NOON + HOUR, None, 40, 0),  # a gap marker
]
EVENTS = [
    told(NOON, "connect", rc=0),
    told(NOON, "connect", Publisher("c2", 2, 5, None), rc=0x87),
    told(NOON + SECOND, "session", st="created"),
    told(NOON + SECOND, "delivered", READER, mo=0, q=1, lat=1_000),
    told(NOON + SECOND, "acked", READER, mo=0, q=1, lat=5_000),
    told(NOON + 2 * SECOND, "delivered", READER, mo=2, q=1, lat=100_000),
    told(NOON + 3 * SECOND, "dropped", READER, mo=2, q=1, why="queue_full"),
    told(NOON + 3 * SECOND, "dropped", Publisher("s", 4, 5, None), mo=999, q=1, why="queue_full"),
    told(NOON + 600 * SECOND, "disconnect", by="keepalive", dur=600_000),
    told(NOON + 900 * SECOND, "connect", Publisher("c1", 5, 5, None), rc=0),
    told(NOON + 1000 * SECOND, "disconnect", Publisher("c1", 5, 5, None), by="takeover"),
    told(NOON + 1000 * SECOND, "session", Publisher("c1", 5, 5, None), st="ended"),
]


def rows(lake: Lake, name: str, *order: str) -> list[dict[str, Any]]:
    return sorted(read_folder(lake.out / "gold" / name), key=lambda row: [row[each] for each in order])


@pytest.fixture(scope="module", params=["small", pytest.param("large", marks=pytest.mark.full)])
def gold(shared_session, tmp_path_factory: pytest.TempPathFactory, request) -> Lake:
    lake = Lake(shared_session.get(), tmp_path_factory.mktemp("gold"))
    write_segments(lake.log, "messages", MESSAGES[:4], node="n1", epoch=100, first=0)
    write_segments(lake.log, "messages", MESSAGES[4:], node="n1", epoch=100, first=4)
    write_segments(lake.log, "events", EVENTS, node="n1", epoch=100, first=0)
    with jvm.as_if_large(lake.spark) if request.param == "large" else nullcontext():
        pipeline = lake.pipeline()
        pipeline.ingest(lake.log)
        pipeline.decode()
        lake.report = pipeline.report(format="html")
    return lake


def test_rates(gold: Lake) -> None:
    found = rows(gold, "rates", "minute", "root")
    names = ("root", "messages", "bytes", "publishers", "qos0", "qos1", "qos2", "retained", "dup")
    assert [tuple(row[name] for name in names) for row in found] == [
        ("a", 3, 12, 2, 1, 1, 1, 1, 1),
        ("b", 1, 0, 1, 1, 0, 0, 0, 0),
        ("a", 1, 2, 1, 0, 1, 0, 0, 0),
    ]
    assert [row["minute"].strftime("%H:%M") for row in found] == ["12:00", "12:01", "13:00"]


def test_topics(gold: Lake) -> None:
    found = {row["topic"]: row for row in rows(gold, "topics", "topic")}
    assert {topic: row["messages"] for topic, row in found.items()} == {"a/x": 3, "a/y": 1, "b": 1}
    x = found["a/x"]
    assert (x["bytes"], x["mean_gap"], x["largest_gap"]) == (12, 1800.0, 3570.0)
    assert (x["size_p50"], x["size_p99"]) == (pytest.approx(4, rel=0.01), pytest.approx(6, rel=0.01))
    assert not any(row["dead"] for row in found.values())


def test_a_short_pause_does_not_make_a_busy_topic_silent(spark: SparkSession) -> None:
    from spark.gold.traffic import topic_hours, topics

    starts = {"gone": NOON, "busy": NOON + 599 * SECOND, "latest": NOON + 600 * SECOND}
    messages = [said(0, topic, b"", start + n) for topic, start in starts.items() for n in range(5)]
    found = topics(topic_hours(table(spark, "messages", messages))).where("dead").select("topic")
    assert [row.topic for row in found.collect()] == ["gone"]


def test_clients(gold: Lake) -> None:
    found = {row["client_id"]: row for row in rows(gold, "clients", "client_id")}
    one = found["c1"]
    assert (one["messages"], one["connections"], one["takeovers"], one["keep_alive_losses"]) == (4, 2, 1, 1)
    assert one["connection_seconds"] == 700.0
    assert one["session_seconds"] == 999.0
    assert found["c2"]["refusals"] == [{"reason_code": 0x87, "count": 1}]
    assert (found["c2"]["refused"], found["c2"]["connections"]) == (1, 0)


def test_latency(gold: Lake) -> None:
    [row] = rows(gold, "latency", "minute")
    assert (row["qos"], row["delivered"], row["acked"]) == (1, 2, 1)
    assert row["delivered_p50"] == pytest.approx(1_000, rel=0.01)
    assert row["delivered_p99"] == pytest.approx(100_000, rel=0.01)
    assert row["acked_p95"] == pytest.approx(5_000, rel=0.01)
    assert (row["worst_latency"], row["worst_node"], row["worst_offset"]) == (100_000, "n1", 2)


def test_drops(gold: Lake) -> None:
    found = rows(gold, "drops", "reason", "root")
    assert [(row["reason"], row["root"], row["count"], row["bytes"]) for row in found] == [
        ("log_overflow", "(unknown)", 40, 0),
        ("queue_full", "(unknown)", 1, 0),
        ("queue_full", "a", 1, 6),
    ]


def test_top(gold: Lake) -> None:
    noon = [row for row in rows(gold, "top", "by", "measure", "rank") if row["hour"] == 12]
    ranks = {(row["by"], row["measure"], row["rank"]): row["name"] for row in noon}
    assert ranks["topic", "messages", 1] == "a/x"
    assert ranks["client", "bytes", 1] == "c1"
    assert ("topic", "messages", 3) in ranks and ("topic", "messages", 4) not in ranks


def test_audit_is_green(gold: Lake) -> None:
    books = {book["kind"]: book for book in rows(gold, "audit")}
    assert gold.report["ok"] and books == {book["kind"]: book for book in gold.report["audit"]}
    assert [books["messages"][name] for name in ("rows", "gap_markers", "lost", "deleted")] == [6, 1, 40, 0]
    assert books["events"]["rows"] == len(EVENTS)


def test_a_summary_of_what_spark_wrote(gold: Lake) -> None:
    report = gold.report
    totals = {"messages": 5, "bytes": 14, "topics": 3, "publishers": 2, "dropped": 42, "quarantined": 0}
    assert {name: report["totals"][name] for name in totals} == totals
    assert report["period"] == {
        "first": "2026-11-27T12:00:00",
        "last": "2026-11-27T13:00:00",
        "step_minutes": 1,
    }
    points = [point["messages"] for point in report["rates"]["points"]]
    assert points == [{"a": 3}, {"b": 1}, {"a": 1}]
    ranked = [(row["name"], row["messages"], row["bytes"]) for row in report["top"]["topic"]]
    assert ranked == [("a/x", 3, 12), ("a/y", 1, 2), ("b", 1, 0)]
    assert report["sizes"]["counts"] == [[0, 1], [2, 2], [4, 2]]
    assert [(row["kind"], row["count"]) for row in report["latency"]["all"]] == [
        ("acked", 1),
        ("delivered", 2),
    ]
    assert report["latency"]["worst"]["worst_latency"] == 100_000
    assert next((row["reason"], row["count"]) for row in report["drops"]) == ("log_overflow", 40)
    assert [row["client_id"] for row in report["clients"]] == ["c1", "c2"]


def test_the_series_of_the_page(gold: Lake) -> None:
    found = {each["series"]: each for each in gold.report["explorer"]["series"]}
    assert (found["a/x"]["start"], found["a/x"]["at"]) == (NOON // 1000, [0, 30_000, 3_600_000])
    assert {name: each["means"] for name, each in found.items()} == {"a/x": [1234, 123456, 12], "a/y": [12]}


@pytest.mark.full
def test_a_summary_of_one_hour(gold: Lake) -> None:
    noon = gold.pipeline().report(since="2026-11-27T12", until="2026-11-27T12:30")
    assert (noon["totals"]["messages"], noon["totals"]["publishers"]) == (4, 2)
    assert sum(point["messages"]["a"] for point in rate_points(noon)) == 3


@pytest.mark.full
def test_late_and_rates_of_a_few_seconds(spark: SparkSession, tmp_path) -> None:
    lake = Lake(spark, tmp_path)
    for n, wait in enumerate((1, 5, 3_600, -60) * 101):
        at = NOON + 57 * SECOND + n * SECOND // 100
        lake.publish(("plant/x", {"at": at // 1000 - wait * 1000}), at=at)
    report = lake.decode(RULE | {"event_time": {"path": "at", "unit": "ms"}}).report()
    [row] = rows(lake, "late")
    assert (row["rule"], row["messages"], row["over_watermark"], row["future"]) == ("r", 404, 101, 101)
    assert (row["share_over_watermark"], row["latest_ms"]) == (0.25, 3_600_000)
    assert row["lateness_p50"] == pytest.approx(1_000, rel=0.01) == report["late"][0]["p50"]
    assert row["lateness_p99"] == pytest.approx(3_600_000, rel=0.01)
    rates = [point["messages"]["plant"] / point["seconds"] for point in rate_points(report)]
    assert rates == pytest.approx([100] * 4, abs=1)


@pytest.mark.full
def test_only_changed_hours_are_computed_and_old_ones_are_not_opened(spark, tmp_path, capsys) -> None:
    lake = Lake(spark, tmp_path)
    for day in range(3):
        lake.publish(("t", "1"), at=NOON + day * 24 * HOUR)
    pipeline = lake.decode()

    def computed(**period: str) -> int:
        capsys.readouterr()
        assert pipeline.report(**period)["ok"]
        line = capsys.readouterr().err
        return (
            0 if line.startswith("checked") else int(line.removeprefix("updated the tables for ").split()[0])
        )

    assert [computed(since="2026-11-29"), computed()] == [3, 0]
    lake.publish(("t", "1"), at=NOON + 24 * HOUR)
    lake.decode()
    assert computed(since="2026-11-29") == 1, "a late message changes its hour, also outside the period"
    assert [row["messages"] for row in rows(lake, "topic_hours", "date")] == [1, 2, 1]

    lake.publish(("t", "1"), at=NOON + 48 * HOUR)
    lake.decode()
    for file in lake.out.glob("**/date=2026-11-2[78]/**/*.parquet"):
        if "intervals" not in file.parts:  # they give the consumption of the whole month
            file.write_bytes(b"unreadable")
    lake.publish(("t", "1"), at=NOON + 48 * HOUR)
    lake.decode()
    assert computed(since="2026-11-29") == 1

    for folder in list(lake.out.glob("[bs]*/*/date=2026-11-2[78]")):
        shutil.rmtree(folder)
    assert pipeline.report()["audit"][0]["missing_ranges"] == [{"first": 3, "last": 3}], "the late message"
    assert [row["messages"] for row in rows(lake, "topics")] == [3], "days that were removed leave gold"


VALUES = [0, 1, 2, 3, 50, 51, 1_000, 123_456_789, 2**50, -1, -7, -1_000]


def test_a_bucket_is_off_by_a_hundredth(spark: SparkSession) -> None:
    from pyspark.sql import functions as F

    from spark.gold.sketch import quantile, sketches

    given = spark.createDataFrame([(value,) for value in VALUES], "value BIGINT")
    found = sketches(given, ["value"], F.col("value"), "s").withColumn("v", quantile("s", 0.5)).collect()
    assert {row.value for row in found} == set(VALUES)
    for row in found:
        assert row.v == pytest.approx(middle(row.s[0].bucket), abs=1e-3, rel=1e-9)
        assert row.v == pytest.approx(row.value, rel=(GAMMA - 1) / 2 + 1e-3)


def test_quantiles_of_a_sketch() -> None:
    assert [quantile_of({1: 3, 5: 3}, share) for share in (0.5, 0.99)] == [middle(1), middle(5)]
    assert quantile_of({}, 0.5) is None
