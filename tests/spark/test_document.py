"""Run the commands and code of the Spark guides."""

from __future__ import annotations

import json
import os
import re
import socket
import subprocess
import sys
import time
import tomllib
from datetime import datetime
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest
from paho.mqtt import publish

from broker import BackgroundBroker, MessageLog
from broker.packet.packets import Will
from spark.session import ROOT
from tests.project.manual import blocks_under, section
from tests.spark import jvm
from tests.spark.lake import Lake
from tests.support.made import hook
from tests.support.peer import Peer, memory_broker, run_async
from tests.support.ports import free_port
from tests.support.tools import require_tool

GUIDE = ROOT / "docs/analytics/spark.md"
DECODING = ROOT / "docs/analytics/spark-decoding.md"
LAKEHOUSE = ROOT / "docs/analytics/spark-lakehouse.md"
QUERIES = ROOT / "docs/analytics/spark-queries.md"
STREAMING = ROOT / "docs/analytics/spark-streaming.md"
RULES = ROOT / "docs/reference/spark-rules.md"
WAIT = 500.0  # seconds for one command, on a machine that is busy with others


def block(page: Path, heading: str, language: str) -> str:
    """The first fenced block of *language* below *heading*."""
    return blocks_under(page, heading, language)[0]


def commands(text: str, port: int) -> list[str]:
    """One a line, for the shell: with this Python, and a port that nobody has."""
    python = f"{sys.executable} -m broker"
    text = text.replace("127.0.0.1:1883", f"127.0.0.1:{port}").replace("pybroker ", f"{python} ")
    return [line.replace("python -m spark", f"{sys.executable} -m spark") for line in text.splitlines()]


def wait_for(port: int) -> None:
    until = time.monotonic() + 30
    while True:
        try:
            return socket.create_connection(("127.0.0.1", port), 1).close()
        except OSError:
            assert time.monotonic() < until, "the broker does not listen"
            time.sleep(0.05)


def output(command: str, folder: Path, environ: dict[str, str]) -> str:
    """A worker has ten seconds to connect to Spark, which a busy machine may not keep: once more, then."""
    for _ in range(3):
        done = subprocess.run(
            command, shell=True, cwd=folder, env=environ, timeout=WAIT, capture_output=True, text=True
        )
        if "failed to connect back" not in done.stderr:
            break
    assert done.returncode == 0, (command, done.stderr[-2000:])
    return done.stdout


@pytest.mark.slow
@pytest.mark.timeout(1500)
@pytest.mark.full
@pytest.mark.long
def test_the_five_commands(tmp_path: Path) -> None:
    port = free_port()
    first, *rest = commands(block(RULES, "Running the jobs separately", "sh"), port)
    assert len(rest) == 4 and first.endswith(" &")
    environ = os.environ | {"PYTHONPATH": str(ROOT), **jvm.environment(tmp_path)}
    broker = subprocess.Popen(
        first.removesuffix(" &").split(), cwd=tmp_path, env=environ, stdout=subprocess.DEVNULL
    )
    said = []
    try:
        wait_for(port)
        for command in rest:
            said.append(output(command, tmp_path, environ))
    finally:
        broker.kill()
        broker.wait(10)
    published = json.loads(said[0])["published"]
    batches = [json.loads(line) for line in said[1].splitlines()]
    assert sum(each["rows"] for each in batches if each["kind"] == "messages") == published >= 2000
    page = (tmp_path / "report.html").read_text()
    assert page.lstrip().lower().startswith("<!doctype html>")


@pytest.mark.slow
@pytest.mark.timeout(1500)
@pytest.mark.full
@pytest.mark.long
def test_the_crontab_works_when_its_jobs_start_together(spark, tmp_path: Path) -> None:
    require_tool("flock", install="util-linux")
    lake = Lake(spark, tmp_path, out=tmp_path / "tables")
    for hours_ago in (367 * 24, 8 * 24, 4, 4):
        lake.publish(("plant/oven", "121.5"), at=(int(time.time()) // 3600 - hours_ago) * 3600 * 10**6)
        lake.decode()
    lake.publish(("plant/oven", "122.5"), at=time.time_ns() // 1000)
    (tmp_path / ".venv").symlink_to(sys.prefix)
    crontab = block(GUIDE, "Run on a schedule with cron", "crontab")
    lines = crontab.replace("/srv/iot", str(tmp_path)).splitlines()
    environ = os.environ | {
        "PYTHONPATH": str(ROOT),
        "XDG_CACHE_HOME": str(tmp_path),
        **jvm.environment(tmp_path),
    }
    jobs = []
    for line in lines:
        jobs.append(subprocess.Popen(line.split(maxsplit=5)[5], shell=True, env=environ))
        while not (tmp_path / "tables.lock").exists() and jobs[0].poll() is None:
            time.sleep(0.05)  # the first job would be skipped if another had the lock
    assert [job.wait() for job in jobs] == [0] * 4, (tmp_path / "spark.log").read_text()[-3000:]
    assert lake.offsets("gold/readings") == [1, 2, 3, 4]
    assert len(list(tmp_path.glob("tables/bronze/messages/**/*.parquet"))) == 3, "one for each hour"
    assert "plant/oven" in (tmp_path / "report.html").read_text()


@pytest.mark.full
def test_tables_can_be_read_without_spark(spark, tmp_path, monkeypatch, capfd):
    silver, bronze = blocks_under(QUERIES, "Read the tables with pandas or DuckDB", "python")
    lake = Lake(spark, tmp_path, out=tmp_path / "tables")
    lake.publish(("plant/oven", '{"temperature": 121.5}'))
    lake.decode(*tomllib.loads(block(DECODING, "Write a decoding rule", "toml"))["rule"])
    capfd.readouterr()
    monkeypatch.chdir(tmp_path)
    exec(bronze, {})
    assert "plant/oven" in capfd.readouterr().out
    names = {}
    exec(silver, names)
    assert "121.5" in capfd.readouterr().out
    assert list(names["points"]["number"]) == [121.5]


@pytest.mark.long
def test_the_notebook_takes_the_log_of_a_real_broker_into_sql(spark, tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    port = free_port()
    with BackgroundBroker(listen=f"tcp://127.0.0.1:{port}", hooks=[MessageLog("log")]):
        for temperature in (121, 122):
            payload = json.dumps({"temperature": temperature})
            publish.single("plant/oven", payload, qos=1, hostname="127.0.0.1", port=port)
        names = {}
        notebook = block(LAKEHOUSE, "Run the pipeline in a notebook", "python")
        functions = block(LAKEHOUSE, "Decode a DataFrame without storing tables", "python")
        stream = block(LAKEHOUSE, "Decode a stream", "python")
        silver = block(LAKEHOUSE, "Build your own aggregates from silver", "python")
        exec(notebook, names)
        assert re.search(r"plant/oven\|temperature\| +121.5\|", capfd.readouterr().out)
        exec(functions, names)
        assert re.search(r"plant/oven\|temperature\|.*\|12[12].[05]\|", capfd.readouterr().out)
        exec(stream.replace('"points"', repr(str(tmp_path / "points"))), names)
        names["save"](names["messages"], 0)
        assert spark.read.parquet(str(tmp_path / "points")).count() == 2
        exec(silver, names)
        assert re.search(r"plant/oven\|temperature\| +122.0\|", capfd.readouterr().out)


@pytest.mark.full
def test_the_quick_start_shows_who_is_offline(spark, tmp_path):
    lake = Lake(spark, tmp_path, database="presence")
    log = MessageLog(lake.log)
    login = hook(on_connect=lambda client, packet: packet.password != b"wrong")
    pipeline = lake.pipeline()

    @run_async
    async def record():
        async with memory_broker(hooks=[login, log]) as broker:
            wills = broker.subscribe("tele/#")
            await (kettle := Peer(broker)).connect("kettle", will=Will("tele/kettle/LWT", b"Offline"))
            await kettle.publish("tele/kettle/LWT", b"Online", qos=1)
            kettle.drop()
            assert [(await anext(wills)).text for _ in range(2)] == ["Online", "Offline"]
            for client_id, password in (
                ("lamp", b""),
                ("lamp", b""),
                ("lamp", b"wrong"),
                ("kettle", b"wrong"),
            ):
                await Peer(broker).connect(client_id, password=password)

    record()
    pipeline.ingest(lake.log)
    pipeline.decode()
    pipeline.update_sensors()
    assert [row.text for row in pipeline.table("gold/latest").collect()] == ["Offline"]
    query = block(QUERIES, "Find devices that are offline", "sql").replace("iot.bronze_events", "{events}")
    before_stop = spark.table("presence.bronze_events").where("NOT ended_by <=> 'shutdown'")
    offline = spark.sql(query, events=before_stop).select("client_id", "cause")
    assert offline.collect() == [("kettle", "network")]


@pytest.mark.full
def test_the_queries_for_dashboards(spark, tmp_path):
    lake = Lake(spark, tmp_path, database="dashboards")
    hour = int(time.time()) // 3600 * 3600 - 3600
    samples = [{"ts": hour + 1, "temperature": 23, "door": "open"}, {"ts": hour, "temperature": 20}]
    meter = [{"ts": hour + n * 500, "energy": kwh} for n, kwh in enumerate((123, 128, 0, 5))]
    lake.publish(("plant/fridge", {"id": "upper", "temperature": 4}), at=hour * 1_000_000)
    lake.publish(("plant/oven", samples), ("meter", meter), at=(hour + 1500) * 1_000_000)
    kepware = {"timestamp": hour * 1000, "values": [{"id": "probe", "v": 7, "q": False, "t": hour * 1000}]}
    lake.publish(("gateway", kepware), at=hour * 1_000_000)
    lake.decode().update_sensors()
    headings = (
        "Get the latest value of each sensor",
        "Find silent or faulty sensors",
        "Get a meter's consumption per day",
        "Plot hourly averages",
        "Pivot fields into columns",
        "List a sensor's values in local time",
    )
    queries = [query for heading in headings for query in blocks_under(QUERIES, heading, "sql")]
    latest, silent, faulty, consumed, hourly, wide, local = (
        spark.sql(query.replace("iot.", "dashboards.")) for query in queries
    )
    assert {row.text or row.number for row in latest.collect()} == {23, "open", 4, 5}
    quiet = {(row.series, row.field) for row in silent.collect() if row.series != "meter"}
    assert quiet == {("plant/oven", "temperature")}
    assert [row[:2] for row in faulty.collect()] == [("gateway", "probe")]
    assert [row[2:] for row in consumed.collect()] == [(10,)]
    assert wide.where("series = 'plant/oven'").select("temperature", "humidity").collect() == [(21.5, None)]
    assert dict(hourly.select("series", "value").collect()) == {
        "plant/oven": 21.5,
        "plant/fridge id=upper": 4,
    }
    clock = datetime.fromtimestamp(hour, ZoneInfo("Europe/Berlin")).strftime("%F %T")
    assert local.selectExpr("string(time)", "number").first() == (clock, 20)


@pytest.mark.full
def test_log_source_example(spark, tmp_path, capfd):
    log = str(tmp_path / "log")
    subprocess.run(
        [sys.executable, "-m", "spark.tools.samples", "--log", log, "--messages", "20"], check=True
    )
    code = block(STREAMING, "Read the message log with `mqttlog`", "python")
    code = code.replace('"log"', repr(log)).replace("awaitTermination()", "processAllAvailable()")
    names = {}
    try:
        exec(code, names)
        assert names["query"].isActive
        assert sum(progress["numInputRows"] for progress in names["query"].recentProgress) >= 20
    finally:
        if "query" in names:
            names["query"].stop()
    assert re.search(r"/.*\| +\d+\|", capfd.readouterr().out)


def test_the_options_of_the_sink_are_all_there() -> None:
    from spark.mqtt.options import OPTIONS

    table = section(STREAMING, "Connect with a password or TLS")
    sink = section(STREAMING, "Publish to MQTT from Spark")
    assert {*OPTIONS, "window", "producer", "clientId"} <= set(re.findall(r"`(\w+)`", table + sink))
