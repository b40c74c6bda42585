"""Each job that deletes or replaces something, with other data in its place, twice, and from two folders."""

import shutil
import uuid
from pathlib import Path

import pyarrow as pa
import pytest
from deltalake import write_deltalake
from pyarrow import parquet

from spark import __main__ as everything
from spark import compact, decode, delete, demo, ingest, report, ship
from spark.errors import LOSS, Foreign, Refused
from spark.gold.tables import GOLD_TABLES
from spark.tools import samples
from tests.spark.decoding import NOON
from tests.spark.journey import DAY, respect_other_tables
from tests.spark.lake import Lake
from tests.spark.logs import AT, EPOCH, NODE, closed

FULL = pytest.mark.full
ROWS = pa.table({"note": ["mine"], "id": [7]})
HOUR = "date=2020-01-01/hour=1"
COMMANDS = {
    "all": (everything, "--log @log --out @out --output @report.html"),
    "ingest": (ingest, "--log @log --out @out --once"),
    "ingest delta": (ingest, "--log @log --out @out --once --table delta"),
    "ingest files": (ingest, "--log @log --out @out --once --source files"),
    "redo": (decode, "--out @out --redo"),
    "report": (report, "--out @out --format json --output @report.json"),
    "text": (report, "--out @out --output @report.txt"),
    "live": (report, "--out @out --live --once"),
    "compact": (compact, "--out @out --after 0s"),
    "delete days": (delete, "--out @out --before 2026-01-01"),
    "delete topic": (delete, "--out @out --topic t/1"),
    "ship": (ship, "--log @log --to @copy --once"),
    "samples": (samples, "--log @log --messages 10"),
    "demo": (demo, "--folder @demo --once --port 0 --http 0"),
}


def text(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("mine")


def file(name):
    return lambda path: text(path / name)


def table(partition="", rows=ROWS):
    return lambda path: parquet.write_to_dataset(rows, path / partition, basename_template="part-{i}.parquet")


def delta(path):
    write_deltalake(path, ROWS)


def other_segment(path):
    text(closed(path, 0, 3))


def other_log(path):
    closed(path, 0, 5, node="other")


def case(command, place, put, is_refused=True, after=None, is_short=False):
    """*put* makes the other data in *place*, once the command *after* has run."""
    marks = () if is_short else FULL
    return pytest.param(command, place, put, is_refused, after, id=f"{command}: {place}", marks=marks)


SAME_COLUMNS = pa.table({"client_id": ["mine"], "messages": [1], "bytes": [2]})
PLACES = [
    case("ingest", "out", text, is_short=True),
    case("ingest", "out/bronze/events", table(HOUR), is_short=True),
    case("ingest", "out/bronze/messages", delta, is_short=True),
    case("ingest", "out/log_gaps", text),
    case("ingest delta", "out/bronze/events", file("events.csv"), is_short=True),
    case("ingest files", "out/quarantine/lines", table(HOUR)),
    case("ingest", "out/_checkpoints/ingest-events", file("offsets/0"), is_short=True),
    case("ingest", "out/_staging", file("bronze-files/upload.csv")),
    case("ingest", "out/silver", file("_edges/graph.csv"), is_refused=False),
    case("all", "out/_schemas", file("0")),
    case("all", "out/gold/_days", file("2023-11-14.json")),
    case("all", "out/gold/audit", table(), is_short=True),
    case("all", "out/gold/client_hours", table(HOUR, SAME_COLUMNS), is_short=True),
    case("all", "out/silver/points", delta),
    case("all", "out/silver/auto", table(HOUR)),
    case("all", "out/silver/customers", table(HOUR), is_refused=False),
    case("all", "report.html", text, is_short=True),
    case("redo", "out/quarantine/payloads", table(HOUR), after="ingest"),
    case("redo", "out/quarantine/mine", table(HOUR), is_refused=False, after="ingest"),
    case("report", "out/gold/client_hours", table(HOUR, SAME_COLUMNS), after="ingest"),
    case("report", "report.json", text, after="ingest"),
    case("report", "out/gold/sales", table(HOUR), is_refused=False, after="ingest"),
    case("text", "report.html", text, is_refused=False, after="ingest"),
    case("live", "out/gold/live_rates", table(), after="ingest"),
    case("live", "out/gold/sales", table(), is_refused=False, after="ingest"),
    case("compact", "out/bronze/messages", table(HOUR)),
    case("compact", "out/silver/points", delta, after="ingest"),
    case("compact", "out/bronze/orders", delta, is_refused=False, after="ingest delta"),
    case("delete days", "out/bronze/events", table(HOUR), is_short=True),
    case("delete days", "out/bronze/orders", table(HOUR), is_refused=False, after="ingest"),
    case("delete topic", "out/gold/rates", table(HOUR), after="ingest"),
    case("delete topic", "out/gold/sales", table(HOUR), is_refused=False, after="ingest"),
    case("ship", "copy", other_segment, is_short=True),
    case("ship", "copy", other_log, is_refused=False, is_short=True),
    case("samples", "log", other_log, is_refused=False),
    case("demo", "demo/broker.log", text),
    case("demo", "demo/broker.db", text),
    case("demo", "demo/log", other_log, is_short=True),
]


def contents(place):
    """Leave out the locks, and the files that make retention wait."""
    files = (path for path in (place, *place.rglob("*")) if path.is_file() and path.suffix != ".lock")
    return {path: path.read_bytes() for path in files if path.parent.name != "consumers"}


def run(command, prefix):
    module, flags = COMMANDS[command]
    return module.main([flag.replace("@", prefix) for flag in flags.split()])


@pytest.mark.parametrize(("command", "place", "put", "is_refused", "after"), PLACES)
def test_other_data_survives(spark, tmp_path, monkeypatch, capsys, command, place, put, is_refused, after):
    monkeypatch.setenv("SPARK_LOCAL_IP", "127.0.0.1")  # the demo sets it
    closed(tmp_path / "log", 0, 3)
    (tmp_path / "elsewhere").mkdir()
    if after:
        assert run(after, f"{tmp_path}/") == 0
    put(tmp_path / place)
    before = contents(tmp_path if is_refused else tmp_path / place)
    for folder, prefix in ((tmp_path, ""), (tmp_path, ""), (tmp_path / "elsewhere", "../")):
        monkeypatch.chdir(folder)
        code = run(command, prefix)
        errors = capsys.readouterr().err
        assert code == (2 if is_refused else 0), errors
        if is_refused:
            assert f"/{place}" in errors and "ove it away" in errors
            assert contents(tmp_path) == before
        else:
            assert contents(tmp_path).items() >= before.items()
    assert not any(Path().iterdir())


def test_a_pipeline_in_use_checks_again_before_each_change(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    pipeline = lake.pipeline()
    pipeline.decode()
    lake.publish(("t", "1"))
    decoding = [pipeline.decode, pipeline.redo, lambda: pipeline.run(lake.log)]
    others = [lambda: pipeline.ingest(lake.log), pipeline.update_sensors, pipeline.report, pipeline.compact]
    others += [lambda: pipeline.delete(topics="t"), lambda: pipeline.delete(before="2030-01-01")]
    for place, operations in (("gold/latest", decoding + others), ("silver/auto", decoding)):
        table()(lake.out / place)
        before = contents(tmp_path)
        for operation in operations:
            with pytest.raises(Foreign, match=place):
                operation()
            assert contents(tmp_path) == before
        shutil.rmtree(lake.out / place)


EVENT = "SELECT 'signup' event, '2026-01-01' date, 7 user_id"
LOOKALIKE = "SELECT 'c' client_id, 1L messages, 2L bytes, date'2026-01-01' date, 1 hour"


@pytest.mark.parametrize(
    ("name", "statement"),
    [
        ("bronze_events", f"TABLE @name USING parquet AS {EVENT}"),
        pytest.param("gold_audit", f"TABLE @name USING csv AS {EVENT}", marks=FULL),
        pytest.param("gold_values", f"VIEW @name AS {EVENT}", marks=FULL),
        pytest.param(
            "silver_auto", f"TABLE @name USING parquet LOCATION '@folder/mine' AS {EVENT}", marks=FULL
        ),
        pytest.param(
            "gold_top", "TABLE @name (a INT) USING parquet LOCATION '@folder/db/gold_top'", marks=FULL
        ),
        pytest.param(
            "gold_client_hours",
            f"TABLE @name USING parquet PARTITIONED BY (date, hour) AS {LOOKALIKE}",
            marks=FULL,
        ),
    ],
)
def test_a_table_in_a_catalog_survives(spark, tmp_path, name, statement):
    database = f"mine_{uuid.uuid4().hex}"
    name = f"{database}.{name}"
    lake = Lake(spark, tmp_path, database=database)
    lake.publish(("t", "1"))
    spark.sql(f"CREATE DATABASE {database} LOCATION '{tmp_path}/db'")
    spark.sql("CREATE " + statement.replace("@name", name).replace("@folder", str(tmp_path)))
    before = contents(tmp_path), spark.table(name).collect()
    for _ in range(2):
        with pytest.raises(Foreign, match=name):
            lake.pipeline().run(lake.log)
    assert (contents(tmp_path), spark.table(name).collect()) == before


@FULL
def test_tables_in_a_catalog_are_adopted_and_checked_again(spark, tmp_path):
    lake = Lake(spark, tmp_path, database="adopted", out=tmp_path / "my läke")
    lake.publish(("t", "1"))
    lake.pipeline().run(lake.log)
    marks = set(tmp_path.rglob("_pybroker"))
    for mark in marks:
        mark.unlink()
    respect_other_tables(lake, "parquet")
    assert marks and marks == set(tmp_path.rglob("_pybroker"))


@FULL
def test_removed_tables_are_rebuilt(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    lake.publish(("t", "1"), ("zigbee2mqtt/a", "{"), at=NOON - DAY)
    lake.publish(("t", "2"))
    pipeline = lake.pipeline()
    pipeline.run(lake.log)

    def counts():
        return {name: len(lake.rows(f"gold/{name}")) for name in GOLD_TABLES}

    before = counts()
    removed = {
        "gold/values": "2026-12-01",
        "gold/audit": None,
        "gold/topics/date=2026-11-26": None,
        "silver": None,
    }
    for name, since in removed.items():
        shutil.rmtree(lake.out / name)
        pipeline.decode()
        assert pipeline.report(since=since)["ok"] and counts() == before, name


@pytest.mark.parametrize(
    ("is_shipped", "epoch", "read", "loses_checkpoint", "words"),
    [
        (True, EPOCH - 1, 0, False, "offsets 0 to 32"),
        pytest.param(False, EPOCH - 1, 0, False, "offsets 0 to 32", marks=FULL),
        pytest.param(True, EPOCH - 1, 5, False, "offsets 5 to 37", marks=FULL),
        pytest.param(True, EPOCH - 1, 5, True, "offsets 5 to 37", marks=FULL),
        pytest.param(True, EPOCH, 0, False, "two brokers", marks=FULL),
        pytest.param(False, EPOCH, 0, False, "two brokers", marks=FULL),
    ],
)
def test_a_second_broker_of_the_same_name_stops_ingest(
    spark, tmp_path, is_shipped, epoch, read, loses_checkpoint, words
):
    """*read* messages of the second broker are ingested together with those of the first."""
    lake = Lake(spark, tmp_path)
    options = {"kinds": ["messages"], "resume": loses_checkpoint}
    closed(lake.log, 0, 3)
    if read:
        closed(lake.log, 0, read, epoch=epoch)
    lake.pipeline().ingest(lake.log, **options)
    second = tmp_path / "second"
    closed(second, read, 33, epoch=epoch, at=AT + 1)
    if is_shipped:
        assert ship.main(["--log", str(second), "--to", str(lake.log), "--once"]) == 0
    if loses_checkpoint:
        shutil.rmtree(lake.out / "_checkpoints")
    log = lake.log if is_shipped else second
    for consumer in (None, "lake"):
        with pytest.raises(Refused, match=words) as refusal:
            lake.pipeline().ingest(log, consumer=consumer, **options)
        assert refusal.value.code == LOSS and f"node {NODE} epoch {epoch}" in str(refusal.value)
    assert not list(log.rglob("lake-messages.json")), "retention would delete the unread epoch"
    lake.pipeline().ingest(log, failOnDataLoss=False, **options)
    assert lake.pipeline().ingest(log, **options) == 0
    assert [(gap["epoch"], gap["offset"]) for gap in lake.rows("log_gaps")] == [(epoch, read)]


@FULL
def test_epochs_that_were_left_out_on_purpose_do_not_stop_ingest(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    closed(lake.log, 0, 3, epoch=1)
    closed(lake.log, 0, 3, epoch=2)
    lake.pipeline().ingest(lake.log, startingOffsets="latest")
    for epoch in (3, 4):
        closed(lake.log, 0, 2, epoch=epoch)
        lake.pipeline().ingest(lake.log)
    assert lake.offsets("bronze/messages") == [0, 0, 1, 1]
