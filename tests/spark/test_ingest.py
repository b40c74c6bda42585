"""`spark.ingest` in one session: rows, quarantine, gaps, what is refused, what is printed."""

from __future__ import annotations

import json
import random
import shutil
import signal
import zlib
from itertools import count
from pathlib import Path

import pytest
from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from broker.message_log.line import MessageRecord
from spark import ingest
from spark.pipeline import Pipeline
from tests.message_log.files import write_segments
from tests.message_log.golden import GOLDEN
from tests.spark.ingesting import Ingest, bronze, log_gaps, quarantine_lines
from tests.spark.lake import is_killed, read_folder
from tests.spark.logs import AT, EPOCH, NODE, WHO, at, closed, opened
from tests.spark.rows import expected, flip

LAYOUTS = ["parquet", pytest.param("delta", marks=pytest.mark.full)]


@pytest.fixture
def job(spark: SparkSession, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Ingest:
    return Ingest(spark, tmp_path, capsys)


def offsets(job: Ingest) -> list[int]:
    return [row["offset"] for row in read_folder(job.out / "bronze" / "messages")]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_golden_to_bronze(job: Ingest, layout: str) -> None:
    shutil.copytree(GOLDEN, job.log)
    assert job.run("--table", layout, kind="both") == 0
    assert {line["kind"]: (line["rows"], line["bad"]) for line in job.batches} == {
        "messages": (11, 0),
        "events": (16, 0),
    }
    for kind in ("messages", "events"):
        found = bronze(job.spark, job.out, kind).withColumn("received_at", F.unix_micros("received_at"))
        rows = [row.asDict(recursive=True) for row in found.orderBy("offset").collect()]
        wanted = expected(kind)
        assert [{name: row[name] for name in want} for row, want in zip(rows, wanted, strict=True)] == wanted
        assert all(row["ingested_at"] and row["segment"] and row["hour"] in (22, 23) for row in rows)
    messages = bronze(job.spark, job.out, "messages").orderBy("offset").collect()
    assert messages[0].levels == ["sensors", "1", "temperature"] and messages[0].size == 4
    assert messages[4].size == 5000 and len(messages[4].payload) == 13
    assert job.run("--table", layout, kind="both") == 0
    assert not [line for line in job.batches if line["rows"]], "nothing is read again"


@pytest.mark.full
def test_a_16_mib_payload_reaches_bronze_intact(job: Ingest) -> None:
    payloads = [b"before", random.Random(0).randbytes(16 << 20), b"after"]
    records = [MessageRecord(AT, "t", 4, WHO, payload) for payload in payloads]
    write_segments(job.log, "messages", records, node=NODE, epoch=EPOCH, first=0)
    assert job.run() == 0
    found = bronze(job.spark, job.out, "messages").select("offset", F.crc32("payload")).collect()
    assert sorted(found) == list(enumerate(map(zlib.crc32, payloads)))


def test_batches_say_what_they_did(job: Ingest) -> None:
    closed(job.log, 0, 30)
    opened(job.log, 30, 5)
    assert job.run("--max-records", "20", "--tail") == 0
    assert [(line["batch"], line["rows"], line["start"], line["end"]) for line in job.batches] == [
        (0, 20, at(0), at(20)),
        (1, 15, at(20), at(35)),
    ]
    assert all(line["age"] > 0 and line["seconds"] > 0 for line in job.batches)
    assert "read 15 messages from the log in" in job.said
    assert offsets(job) == [*range(35)]


def test_retention_is_told_of_the_last_batch_too(job: Ingest) -> None:
    closed(job.log, 0, 30)
    assert job.run("--consumer", "lake") == 0
    said = json.loads((job.log / "v1" / "consumers" / "lake-messages.json").read_text())
    assert said == {"kind": "messages", "offsets": at(30)}


def test_from_and_until_a_time(job: Ingest) -> None:
    closed(job.log, 0, 30)
    assert job.run("--from", "@2023-11-14T22:13:20.010Z", "--until", "2023-11-14T22:13:20.020") == 0
    assert offsets(job) == [*range(10, 20)]


def rot_gzip(log: Path, node: str) -> None:
    place = closed(log, 0, 3000, gz=True, node=node)
    data = bytearray(place.read_bytes())
    data[len(data) // 2 :] = b"\xff" * (len(data) - len(data) // 2)
    place.write_bytes(data)


def truncate_gzip(log: Path, node: str) -> None:
    place = closed(log, 0, 3000, gz=True, node=node)
    place.write_bytes(place.read_bytes()[:-2000])


def flip_bit(log: Path, node: str) -> None:
    flip(closed(log, 0, 3000, node=node), 100)


def garbage_at_the_end(log: Path, node: str) -> None:
    place = closed(log, 0, 3000, node=node)
    place.write_bytes(place.read_bytes() + b"\0" * 100)


def torn_line_of_an_open_segment(log: Path, node: str) -> None:
    with open(opened(log, 0, 3000, node=node).path, "ab") as file:
        file.write(b'{"o":3000,"ts":17')


def twice_and_overlapping(log: Path, node: str) -> None:
    place = closed(log, 0, 2000, node=node)
    (place.parents[1] / "hour=01").mkdir()
    shutil.copy(place, place.parents[1] / "hour=01" / place.name)
    closed(log, 1000, 2000, node=node)


def foreign_files(log: Path, node: str) -> None:
    place = closed(log, 0, 3000, node=node)
    (place.parent / f".{place.name}").write_bytes(b"x")
    (place.parent / "readme.txt").write_bytes(b"x")


def clock_set_back(log: Path, node: str) -> None:
    closed(log, 0, 1000, node=node)
    closed(log, 1000, 1000, at=AT - 7_200_000_000, node=node)
    closed(log, 2000, 1000, at=AT + 7_200_000_000, node=node)


def invalid_records(log: Path, node: str) -> None:
    """Sound checksums, but a payload that is not base64 and a QoS that is not a number."""
    segment = opened(log, 0, 2998, node=node)
    for offset, fields in ((2998, b'"p":"!?"'), (2999, b'"q":"high"')):
        start = b'{"o":%d,"ts":%d,"t":"t",%s' % (offset, AT, fields)
        segment.append(start + b',"k":"%08x"}\n' % zlib.crc32(start), 1)
    segment.close()


QUARANTINE = [  # what is done to a log of 3000 records; rows in bronze, in quarantine
    (rot_gzip, None, 1),
    (truncate_gzip, None, 1),
    (flip_bit, 2999, 1),
    (garbage_at_the_end, 3000, 1),
    (torn_line_of_an_open_segment, 3000, 0),
    (twice_and_overlapping, 3000, 0),
    (foreign_files, 3000, 0),
    (clock_set_back, 3000, 0),
    (invalid_records, 2998, 2),
]


@pytest.fixture(scope="module")
def quarantined(shared_session, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """One run over all cases, each a node of its own; where its tables are."""
    root = tmp_path_factory.mktemp("quarantine")
    for make, _, _ in QUARANTINE:
        make(root / "log", make.__name__)
    where = ["--log", str(root / "log"), "--out", str(root / "out")]
    chosen = ingest.parser().parse_args([*where, "--kind", "messages", "--once", "--tail"])
    assert ingest.run(chosen, shared_session.get()) == 0
    return root / "out"


@pytest.mark.parametrize(("make", "rows", "bad"), QUARANTINE, ids=[case[0].__name__ for case in QUARANTINE])
def test_quarantine(quarantined: Path, make, rows: int | None, bad: int) -> None:
    found, lines = (
        [row for row in read_folder(quarantined / name) if row["node"] == make.__name__]
        for name in ("bronze/messages", "quarantine/lines")
    )
    assert len(lines) == bad
    assert rows is None or len(found) == rows
    assert len({row["offset"] for row in (*found, *lines)}) == len(found) + len(lines)
    assert len(found) + sum(line["lost"] for line in lines) == 3000
    assert all(line["kind"] == "messages" and line["segment"] and line["bad"] for line in lines)


def test_a_missing_segment_fails_and_is_counted_where_that_is_allowed(job: Ingest) -> None:
    closed(job.log, 0, 10)
    closed(job.log, 20, 10)
    text = f"gap: node {NODE} epoch {EPOCH} wants offset 10, next segment starts at 20"
    assert job.run() == 1 and text in job.said
    assert job.run("--allow-loss") == 0
    (gap,) = log_gaps(job.spark, job.out).collect()
    assert (gap.kind, gap.offset, gap.lost, gap.bad) == ("messages", 10, 10, text)
    assert offsets(job) == [*range(10), *range(20, 30)]
    assert quarantine_lines(job.spark, job.out).count() == 0


@pytest.mark.full
def test_a_log_that_was_wiped(job: Ingest) -> None:
    closed(job.log, 0, 10)
    assert job.run() == 0
    shutil.rmtree(job.log)
    closed(job.log, 0, 5, epoch=EPOCH + 1)
    assert job.run() == 1 and f"data loss: node {NODE} epoch {EPOCH} was read to offset 10" in job.said
    assert job.run("--allow-loss") == 0
    assert bronze(job.spark, job.out, "messages").count() == 15
    assert log_gaps(job.spark, job.out).count() == 1


@pytest.mark.parametrize("layout", LAYOUTS)
def test_checkpoint_lost(job: Ingest, layout: str) -> None:
    closed(job.log, 0, 10)
    closed(job.log, 10, 10)
    assert job.run("--table", layout, "--max-records", "8") == 0
    shutil.rmtree(job.out / "_checkpoints")
    assert job.run() == 2 and "--resume-from-table goes on where the table ends" in job.said
    closed(job.log, 20, 10)
    assert job.run("--resume-from-table") == 0
    assert job.batches[0]["start"] == at(20) and offsets(job) == [*range(30)]
    assert job.run() == 0 and offsets(job) == [*range(30)]


@pytest.mark.full
def test_a_checkpoint_older_than_the_table_repeats_nothing(job: Ingest) -> None:
    closed(job.log, 0, 10)
    assert job.run() == 0
    shutil.copytree(job.out / "_checkpoints", job.log.parent / "saved")
    closed(job.log, 10, 10)
    assert job.run() == 0
    shutil.rmtree(job.out / "_checkpoints")
    (job.log.parent / "saved").rename(job.out / "_checkpoints")
    closed(job.log, 20, 10)
    assert job.run("--max-records", "12") == 0 and offsets(job) == [*range(30)]


@pytest.mark.full
def test_a_table_older_than_the_checkpoint_is_refused(job: Ingest) -> None:
    closed(job.log, 0, 10)
    assert job.run() == 0
    shutil.copytree(job.out / "bronze", job.log.parent / "saved")
    closed(job.log, 10, 10)
    assert job.run() == 0
    shutil.rmtree(job.out / "bronze")
    assert job.run() == 2 and "it lacks offset 19" in job.said
    (job.log.parent / "saved").rename(job.out / "bronze")
    assert job.run() == 2 and "Remove the checkpoint" in job.said
    shutil.rmtree(job.out / "_checkpoints")
    assert job.run("--resume-from-table") == 0 and offsets(job) == [*range(20)]


@pytest.mark.full
def test_a_first_batch_that_is_done_again_begins_where_it_did(job: Ingest) -> None:
    closed(job.log, 0, 10)
    assert job.run("--from", "latest", "--consumer", "lake") == 0
    said = job.log / "v1" / "consumers" / "lake-messages.json"
    assert json.loads(said.read_text())["offsets"] == at(10), "retention waits from the start"
    closed(job.log, 10, 10)
    assert is_killed(lambda: job.run("--from", "latest"), 0)
    closed(job.log, 20, 10)
    assert job.run("--from", "latest") == 0
    assert offsets(job) == [*range(10, 30)]


def test_a_batch_that_was_written_before_a_kill_is_not_repeated(job: Ingest) -> None:
    closed(job.log, 0, 10)
    assert is_killed(job.run, 0, "after table commit")
    closed(job.log, 10, 10)
    assert job.run() == 0 and offsets(job) == [*range(20)]


@pytest.mark.full
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("loses_checkpoint", [False, True])
def test_a_kill_at_any_point_loses_and_repeats_nothing(
    job: Ingest, layout: str, loses_checkpoint: bool
) -> None:
    """Each round adds two hours, one with a damaged line, and is killed one step later than the last."""
    for step in count():
        flip(closed(job.log, 20 * step, 10), 20 * step + 5)
        closed(job.log, 20 * step + 10, 10, at=AT + 3_600_000_000)
        if not is_killed(lambda: job.run("--table", layout), step):
            break
        if loses_checkpoint:
            shutil.rmtree(job.out / "_checkpoints")
        assert job.run("--table", layout, "--resume-from-table") == 0
    bad = [row["offset"] for row in read_folder(job.out / "quarantine" / "lines")]
    assert step >= 5 and bad == [*range(5, 20 * step + 20, 20)]
    assert sorted([*offsets(job), *bad]) == [*range(20 * step + 20)]


def test_files_as_a_source(job: Ingest) -> None:
    place = closed(job.log, 0, 10)
    (place.parents[1] / "hour=01").mkdir()
    shutil.copy(place, place.parents[1] / "hour=01" / place.name)
    closed(job.log, 10, 10, gz=True)
    assert job.run("--source", "files") == 0
    assert offsets(job) == [*range(20)]


@pytest.mark.parametrize("kind", ["messages", "events"])
@pytest.mark.full
def test_both_sources_give_the_same_rows(
    spark: SparkSession, tmp_path: Path, capsys: pytest.CaptureFixture[str], kind: str
) -> None:
    """The two ways to bronze have the same columns, types and rows."""
    found = []
    for source in ("mqttlog", "files"):
        job = Ingest(spark, tmp_path / source, capsys)
        shutil.copytree(GOLDEN, job.log)
        assert job.run("--source", source, kind=kind) == 0
        table = bronze(spark, job.out, kind)
        rows = [row.asDict(recursive=True) for row in table.collect()]
        told = [{**row, "ingested_at": None} for row in rows]
        found.append((table.dtypes, sorted(told, key=str)))
        assert len({row["ingested_at"] for row in rows}) == 1 and rows[0]["ingested_at"]
    assert found[0] == found[1]


@pytest.mark.parametrize(
    ("more", "code", "message"),
    [
        (["--max-records", "0"], 2, "--max-records wants a number above 0"),
        (["--conf", "x"], 2, "KEY=VALUE"),
        (["--from", "yesterday"], 2, "option startingOffsets is 'yesterday', and wants earliest"),
        (["--from", "@noon"], 2, "option startingTimestamp is 'noon', and wants a time such as"),
        (["--source", "files", "--tail"], 2, "--source files reads whole segments"),
    ],
)
def test_wrong_usage_is_said(tmp_path: Path, capsys, more: list[str], code: int, message: str) -> None:
    closed(tmp_path, 0, 1)
    where = ["--log", str(tmp_path), "--out", str(tmp_path / "out")]
    assert ingest.main([*where, "--once", *more]) == code
    assert message in capsys.readouterr().err


def test_a_log_that_cannot_be_read_is_said(tmp_path: Path, capsys) -> None:
    out = ["--out", str(tmp_path / "out")]
    assert ingest.main(["--log", str(tmp_path / "none"), *out]) == 3
    assert ingest.main(["--log", str(tmp_path), *out]) == 3
    assert "is no message log: it has no folder v1" in capsys.readouterr().err
    (tmp_path / "v2" / "closed").mkdir(parents=True)
    assert ingest.main(["--log", str(tmp_path), *out]) == 3
    assert "a layout newer than v1" in capsys.readouterr().err


def test_two_jobs_on_one_checkpoint_are_refused(job: Ingest) -> None:
    closed(job.log, 0, 1)
    with Pipeline(job.spark, job.out).lake.job("ingest-messages"):
        assert job.run() == 2 and "another job is at work" in job.said


def test_a_signal_ends_the_job_after_its_batch(job: Ingest, monkeypatch) -> None:
    closed(job.log, 0, 30)
    handler = signal.getsignal(signal.SIGTERM)
    with monkeypatch.context() as patch:
        patch.setattr("spark.bronze.crash_point", lambda name: signal.raise_signal(signal.SIGTERM))
        assert job.run("--max-records", "10") == 0 and offsets(job) == [*range(10)]
    assert signal.getsignal(signal.SIGTERM) == handler
