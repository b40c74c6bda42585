"""Shipping and ingest on MinIO, in a session without an S3 connector."""

import json
import os

import pytest
from deltalake import DeltaTable

from spark import compact, ingest
from spark.interval import trigger_seconds
from spark.log.consumers import told
from spark.session import carried_out
from spark.storage import locate, remove_tree
from tests.spark.jobs import Program
from tests.spark.lake import read_delta
from tests.spark.logs import EPOCH, NODE, closed, opened
from tests.spark.rows import flip
from tests.spark.shipping import run_ship


def run_ingest(spark, log, out, *more):
    flags = ["--log", str(log), "--out", str(out), "--kind", "messages", "--once", *more]
    return carried_out("spark.ingest", lambda: ingest.run(ingest.parser().parse_args(flags), spark))


def delta_table(out, name):
    return DeltaTable(f"{out}/{name}", storage_options=locate(out).settings.delta_options())


def offsets(out, name="bronze/messages"):
    return sorted(read_delta(delta_table(out, name))["offset"].to_pylist())


def test_ship_ingest_compact_and_resume(spark, s3_url, tmp_path, capsys):
    log, out = f"{s3_url}/log", f"{s3_url}/out"
    flip(closed(tmp_path, 0, 10), 4)
    closed(tmp_path, 10, 10, gz=True)
    segment = opened(tmp_path, 20, 10)
    assert run_ship(tmp_path, log) == 0
    assert told(tmp_path, "ship-messages") == {NODE: (EPOCH, 20)}
    assert run_ingest(spark, log, out, "--max-records", "12") == 0
    assert compact.main(["--out", out]) == 0
    assert len(delta_table(out, "bronze/messages").file_uris()) == 1

    segment.close()
    closed(tmp_path, 35, 5)
    capsys.readouterr()
    assert run_ship(tmp_path, log) == 0
    assert len(capsys.readouterr().out.splitlines()) == 2, "only new segments are copied"
    remove_tree(locate(out) / "_checkpoints")
    assert run_ingest(spark, log, out, "--resume-from-table") == 1
    assert run_ingest(spark, log, out, "--resume-from-table", "--allow-loss") == 0
    assert offsets(out) == [*range(4), *range(5, 30), *range(35, 40)]
    assert (offsets(out, "quarantine/lines"), offsets(out, "log_gaps")) == ([4], [30])


def test_a_failed_upload_holds_back_retention(s3_url, tmp_path, capsys):
    closed(tmp_path, 0, 10)
    assert run_ship(tmp_path, "s3://missing-bucket/log") == 3
    assert "missing-bucket" in capsys.readouterr().err
    assert json.loads((tmp_path / "v1/consumers/ship-messages.json").read_text())["offsets"] == {}


@pytest.mark.parametrize(
    ("more", "code", "words"),
    [
        (("--source", "files"), 2, "supports neither s3://"),
        (("--out", "s3://missing-bucket/out"), 3, "missing-bucket"),
        (("--out", "unknown://node/a"), 2, "add the file system's connector"),
        (("--log", "s3a://lake/a"), 2, "add the file system's connector"),
        (("--out", "out", "--table", "iceberg"), 2, "need iceberg-spark-runtime"),
    ],
)
def test_unusable_places_get_no_tables(spark, s3_url, tmp_path, monkeypatch, capsys, more, code, words):
    closed(tmp_path, 0, 1)
    monkeypatch.chdir(tmp_path)
    assert run_ingest(spark, tmp_path, s3_url, *more) == code
    assert words in capsys.readouterr().err
    assert (
        not locate(s3_url).exists()
        and set(os.listdir()) <= {"v1", "out"}
        and not any(tmp_path.glob("out/b*"))
    )


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("0 seconds", 0), ("INTERVAL 1 minute 1.5 seconds", 61.5), ("500 milliseconds", 0.5)],
)
def test_trigger_intervals(text, seconds):
    assert trigger_seconds(text) == seconds


@pytest.mark.full
def test_a_killed_shipper_leaves_no_gap(spark, s3_url, tmp_path):
    log, out = f"{s3_url}/log", f"{s3_url}/out"
    for first in range(0, 4000, 100):
        closed(tmp_path, first, 100, gz=True)
    with Program(tmp_path / "jobs", "-m", "spark.ship", "--log", str(tmp_path), "--to", log) as job:
        job.wait_for(5)
    assert run_ingest(spark, log, out) == 0
    assert run_ship(tmp_path, log) == 0
    assert run_ingest(spark, log, out) == 0
    assert offsets(out) == [*range(4000)]
