"""The public functions on DataFrames, and the pipeline in its caller's session."""

import json
from datetime import UTC, datetime

import pytest

from spark import __main__ as command
from spark.errors import Refused
from spark.frames import decode, read_log, readings, summarize
from spark.pipeline import Pipeline
from spark.session import settings_of, temporary_settings
from tests.spark.decoding import NOON, SECOND, sparkplug
from tests.spark.lake import Lake
from tests.spark.logs import closed
from tests.spark.rows import flip

AT = datetime(2026, 11, 27, 12, tzinfo=UTC)


def messages(spark, *pairs):
    rows = [(topic, payload, AT.replace(second=n)) for n, (topic, payload) in enumerate(pairs)]
    return spark.createDataFrame(rows, "topic string, payload binary, received_at timestamp")


def test_from_a_log_to_summaries(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    for minute, value in ((0, 20), (4, 21.5), (5, 30)):
        lake.publish(("zigbee2mqtt/hall", {"t": value}), at=NOON + minute * 60 * SECOND)
    lake.publish(("zigbee2mqtt/hall", "{"), ("$SYS/x", "1"), sparkplug("NCMD", "command"))
    with temporary_settings(spark, {"spark.sql.session.timeZone": "Asia/Kolkata"}):
        decoded = decode(read_log(spark, lake.log))
        found = summarize(decoded.points, "5 minutes").selectExpr("series", "unix_micros(event_time)", "mean")
        assert sorted(found.collect()) == [
            ("zigbee2mqtt/hall", NOON, 20.75),
            ("zigbee2mqtt/hall", NOON + 300 * SECOND, 30),
        ]
        assert sorted(decoded.table("zigbee").select("value.t").collect()) == [(20,), (21.5,), (30,)]
        assert decoded.unmatched.select("offset").collect() == [(4,)]


def test_a_damaged_line_is_an_error_unless_it_is_allowed(spark, tmp_path):
    flip(closed(tmp_path, 0, 5), 2)
    with pytest.raises(Exception, match="data loss: not a sound line"):
        read_log(spark, tmp_path).count()
    assert read_log(spark, tmp_path, failOnDataLoss=False).count() == 4


def test_any_columns_serve_and_others_are_kept(spark):
    kafka = spark.createDataFrame(
        [("plant/oven", "21.5", AT, 3)], "key string, value string, at timestamp, part int"
    )
    [point] = decode(kafka, topic="key", payload="value", time="at", keep=["part"]).points.collect()
    assert (point.topic, point.field, point.number, point.part, point.rule) == (
        "plant/oven",
        "value",
        21.5,
        3,
        "auto",
    )
    with pytest.raises(ValueError, match="no column 'topic'; the DataFrame has key, value"):
        decode(kafka)
    with pytest.raises(TypeError, match=r"such as decode\(messages\).points, not Decoded"):
        summarize(decode(messages(spark, ("t", b"1"))))


def test_sparkplug_state_passes_from_batch_to_batch(spark):
    edges = decode(messages(spark, sparkplug("NBIRTH", "birth"))).edges()
    data = messages(spark, sparkplug("NDATA", "gzip"))
    assert decode(data, edges=edges).points.select("field", "number").collect() == [("p", 2.5)]
    assert "without a BIRTH" in decode(data).quarantined.first().reason


def test_a_stream_is_decoded_and_summarized(spark, tmp_path):
    batch = messages(spark, ("zigbee2mqtt/a", b'{"t":1}'), ("zigbee2mqtt/a", b'{"t":3}'))
    batch.write.parquet(str(tmp_path / "in"))
    decoded = decode(spark.readStream.schema(batch.schema).parquet(str(tmp_path / "in")))
    for name, rows, mode in (
        ("means", summarize(decoded.points, watermark="1 hour"), "update"),
        ("zigbee", decoded.table("zigbee"), "append"),
    ):
        writer = rows.writeStream.format("memory").queryName(name).outputMode(mode)
        writer.trigger(availableNow=True).start().awaitTermination()
    assert spark.sql("SELECT field, mean FROM means").collect() == [("t", 2)]
    assert sorted(spark.sql("SELECT extra FROM zigbee").collect()) == [('{"t":1}',), ('{"t":3}',)]


def test_a_stream_keeps_a_plug_in_another_zone_at_its_arrival(spark, tmp_path):
    arrivals = [AT.replace(minute=minute) for minute in range(0, 60, 10)]
    payloads = [json.dumps({"Time": f"{at:%Y-%m-%dT%H:%M:%S}", "ENERGY": {"Total": 5}}) for at in arrivals]
    rows = [("tele/plug/SENSOR", each.encode(), at) for each, at in zip(payloads, arrivals, strict=True)]
    batch = spark.createDataFrame(rows, "topic string, payload binary, received_at timestamp")
    batch.write.parquet(str(tmp_path / "in"))
    stream = spark.readStream.schema(batch.schema).parquet(str(tmp_path / "in"))
    placed = readings(decode(stream, zone="Europe/Berlin").points, watermark="10 minutes")
    placed.writeStream.format("memory").queryName("plug").trigger(
        availableNow=True
    ).start().awaitTermination()
    found = spark.sql("SELECT unix_seconds(time) FROM plug WHERE field = 'ENERGY.Total' AND used").collect()
    assert sorted(found) == [(at.timestamp(),) for at in arrivals]


def test_one_batch_uses_all_cores(spark, tmp_path):
    closed(tmp_path, 0, 200)
    sizes = (
        decode(read_log(spark, tmp_path))
        .points.selectExpr("spark_partition_id() AS id")
        .groupBy("id")
        .count()
    )
    assert [60 < size < 140 for _, size in sizes.collect()] == [True, True]


@pytest.mark.full
def test_a_command_leaves_the_session_of_its_caller_as_it_was(spark, tmp_path, monkeypatch, capsys):
    """It also tells of a topic that seems to mix sensors, with a rule that separates them."""
    monkeypatch.chdir(tmp_path)
    lake = Lake(spark, tmp_path)
    lake.publish(*(("house", {"room": room, "t": t}) for room, t in [("hall", 20), ("cellar", 8)] * 5))
    flags = ["--log", "log", "--out", "out", "--format", "json"]
    with temporary_settings(spark, {"spark.sql.session.timeZone": "Asia/Kolkata"}):
        before = settings_of(spark)
        assert command.main(flags) == 0
        assert settings_of(spark) == before and spark.range(2).count() == 2
    lines = capsys.readouterr().err.partition("without the # signs:")[2].splitlines()
    advice = "\n".join(line.removeprefix("# ") for line in lines if line.startswith("# "))
    (tmp_path / "rules.toml").write_text(f"builtin = true\n{advice}")
    assert command.main([*flags, "--schemas", "rules.toml"]) == 0
    report = json.loads((tmp_path / "report.json").read_text())
    found = {each["series"]: (each["min"], each["max"]) for each in report["values"]["series"]}
    assert (found, report["doubts"]) == ({"house room=hall": (20, 20), "house room=cellar": (8, 8)}, [])


def test_errors_name_the_arguments_of_python_and_the_flags_of_commands(spark, tmp_path):
    pipeline = Pipeline(spark, tmp_path)
    for call, arguments, flags in (
        (lambda: Pipeline(spark), "(`out`) or a database (`database`)", "(--out) or a database (--database)"),
        (lambda: Pipeline(spark, tmp_path, max_records=0), "`max_records` wants", "--max-records wants"),
        (lambda: Pipeline(spark, tmp_path, rules="nowhere"), "`rules`: ", "--schemas: "),
        (lambda: pipeline.report(since="noon"), "invalid `since` 'noon'", "invalid --since 'noon'"),
        (lambda: pipeline.compact("soon"), "invalid `after`", "invalid --after"),
        (pipeline.delete, "`topics`, `clients` and `series`", "--topic, --client and --series"),
    ):
        with pytest.raises(Refused) as caught:
            call()
        assert arguments in str(caught.value) and flags in caught.value.with_flags()
