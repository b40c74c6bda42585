"""Shipping, ingest and compaction on MinIO. The tasks run in this process, without a JVM."""

import json
import os
import random
import shutil
import time

import pytest

from spark import compact, ingest, ship
from spark.arrow_reader import read_batches
from spark.interval import trigger_seconds
from spark.log.consumers import told
from spark.log.rows import arrow_schema
from spark.schema import PLACE
from spark.storage import locate, remove_tree
from spark.tables import open_table
from tests.spark.jobs import Program
from tests.spark.logs import EPOCH, NODE, closed, opened, rows_of
from tests.spark.test_ingest_kill import CRASHES
from tests.spark.test_rows import flip

LOCAL_INGEST = "from spark import ingest; raise SystemExit(ingest.run_local(ingest.parser().parse_args()))"


def arguments(log, out, *more):
    return ["--log", str(log), "--out", str(out), "--kind", "messages", "--once", *more]


def run_ingest(log, out, *more):
    return ingest.run_local(ingest.parser().parse_args(arguments(log, out, *more)))


def run_ship(log, target):
    return ship.main(["--log", str(log), "--to", str(target), "--once"])


def offsets(out, name="bronze/messages"):
    files = open_table(out, name).files()
    return sorted(
        row["offset"] for file in files for row in rows_of(read_batches(file, arrow_schema(PLACE), ()))
    )


def test_ship_ingest_compact_and_resume(s3_url, tmp_path, capsys):
    log, out = f"{s3_url}/log", f"{s3_url}/out"
    flip(closed(tmp_path, 0, 10), 4)
    closed(tmp_path, 10, 10, gz=True)
    segment = opened(tmp_path, 20, 10)
    assert run_ship(tmp_path, log) == 0
    assert told(tmp_path, "ship-messages") == {NODE: (EPOCH, 20)}
    assert run_ingest(log, out, "--max-records", "8") == 0
    assert compact.main(["--out", out]) == 0
    assert len(open_table(out, "bronze/messages").files()) == 1

    segment.close()
    closed(tmp_path, 35, 5)
    capsys.readouterr()
    assert run_ship(tmp_path, log) == 0
    assert len(capsys.readouterr().out.splitlines()) == 2, "only new segments are copied"
    remove_tree(locate(out) / "_checkpoints")
    assert run_ingest(log, out, "--resume-from-table") == 1
    assert run_ingest(log, out, "--resume-from-table", "--allow-loss") == 0
    assert offsets(out) == [*range(4), *range(5, 30), *range(35, 40)]
    assert (offsets(out, "quarantine/lines"), offsets(out, "log_gaps")) == ([4], [30])


def test_a_failed_upload_holds_back_retention(s3_url, tmp_path, capsys):
    closed(tmp_path, 0, 10)
    assert run_ship(tmp_path, "s3://missing-bucket/log") == 3
    assert "missing-bucket" in capsys.readouterr().err
    assert json.loads((tmp_path / "v1/consumers/ship-messages.json").read_text())["offsets"] == {}
    assert ingest.main(arguments(tmp_path, "s3://missing-bucket/out")) == 3


@pytest.mark.parametrize(
    "more",
    [("--table", "parquet"), ("--source", "files"), ("--out", "hdfs://node/a"), ("--log", "abfss://c/a")],
)
def test_unsupported_combinations_write_nothing(s3_url, tmp_path, monkeypatch, more):
    closed(tmp_path, 0, 1)
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit, match=r"^2$"):
        raise SystemExit(ingest.main(arguments(tmp_path, s3_url, *more)))
    assert not locate(s3_url).exists() and os.listdir() == ["v1"]


def test_compaction_deletes_replaced_delta_files_after_their_retention(tmp_path):
    out = tmp_path / "my tables"
    closed(tmp_path / "log", 0, 10)
    assert run_ship(tmp_path / "log", tmp_path / "copy") == 0
    shutil.rmtree(tmp_path / "log")
    assert (
        run_ingest((tmp_path / "copy").as_uri(), out.as_uri(), "--table", "delta", "--max-records", "5") == 0
    )
    table = open_table(out, "bronze/messages")
    replaced = table.files()
    for file in replaced:
        os.utime(file, (1e9, 1e9))
    assert compact.main(["--out", str(out), "--after", "99999d"]) == 0  # only vacuums
    assert compact.main(["--out", str(out)]) == 0
    assert all(file.exists() for file in replaced)
    table.table().alter.set_table_properties({"delta.deletedFileRetentionDuration": "interval 0 hours"})
    assert compact.main(["--out", str(out)]) == 0
    assert not any(file.exists() for file in replaced)
    assert offsets(out) == [*range(10)]


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("0 seconds", 0), ("INTERVAL 1 minute 1.5 seconds", 61.5), ("500 milliseconds", 0.5)],
)
def test_trigger_intervals(text, seconds):
    assert trigger_seconds(text) == seconds


@pytest.mark.full
def test_kills_of_ship_and_ingest(s3_url, tmp_path):
    log, out = f"{s3_url}/log", f"{s3_url}/out"
    flip(closed(tmp_path, 0, 100), 0)
    for first in range(100, 4000, 100):
        closed(tmp_path, first, 100, gz=True)
    with Program(tmp_path / "jobs", "-m", "spark.ship", "--log", str(tmp_path), "--to", log) as job:
        job.wait_for(5)
    command = [tmp_path / "jobs", "-c", LOCAL_INGEST, *arguments(log, out, "--max-records", "250")]
    for crash in CRASHES:
        with Program(*command, PYBROKER_CRASH=crash) as job:
            assert job.end() == -9, job.errors.read_text()
    assert run_ship(tmp_path, log) == 0
    chance = random.Random(0)
    for _ in range(3):
        with Program(*command) as job:
            job.wait_for(1)
            time.sleep(chance.random() * 0.2)
    assert run_ingest(log, out) == 0
    assert (offsets(out, "quarantine/lines"), offsets(out)) == ([0], [*range(1, 4000)])
