"""A reader that polls a log lists only the folders that have changed, and still finds everything."""

import os
import shutil
from types import SimpleNamespace
from unittest import mock

import pytest

from spark import ship
from spark.bronze import Ingest
from spark.errors import Refused
from spark.log.listing import Log
from tests.message_log.files import offsets
from tests.message_log.folders import listed_hours, settle_folders
from tests.spark.lake import Lake
from tests.spark.logs import AT, EPOCH, NODE, closed, opened

HOUR = 3_600_000_000


def write_hours(log, count):
    """Write a segment with one message for each hour, and return their paths."""
    paths = [closed(log, n, 1, at=AT + n * HOUR) for n in range(count)]
    settle_folders(log)
    return paths


@pytest.fixture
def lake(spark, tmp_path):
    return Lake(spark, tmp_path)


def follower(lake, **options):
    """Return a function that ingests as a cycle of --follow does."""
    pipeline = lake.pipeline()

    def cycle():
        settle_folders(lake.log)
        return pipeline.ingest(lake.log, kinds=["messages"], **options)

    return cycle


@pytest.mark.parametrize("length", [3, 50])
def test_idle_cycle_lists_only_the_last_hour(lake, length):
    *_, last = write_hours(lake.log, length)
    cycle = follower(lake, consumer="spark", startingOffsets="latest")
    cycle()
    with listed_hours() as listed:
        assert cycle() == cycle() == 0
    assert listed == [last.parent] * 2
    newest = closed(lake.log, length, 1, at=AT + length * HOUR)
    with listed_hours() as listed:
        assert cycle() == 1
    assert listed == [last.parent, newest.parent]
    assert lake.offsets("bronze/messages") == [length]


def test_later_cycle_reads_segments_that_arrive_in_old_hours(lake):
    first, *_ = write_hours(lake.log, 3)
    cycle = follower(lake, startingOffsets="latest")
    cycle()
    before = first.parent.stat()
    closed(lake.log, 3, 1)  # the clock was set back
    closed(lake.log, 0, 1, node="late")
    os.utime(first.parent, ns=(before.st_atime_ns, before.st_mtime_ns))  # as `rsync -a` does
    cycle()
    assert lake.offsets("bronze/messages") == [0, 3]


@pytest.mark.parametrize("damage", ["missing", "cut off", "hour cut off", "open cut off", "earlier epoch"])
def test_each_later_cycle_refuses_a_damaged_log(lake, damage):
    *_, last = write_hours(lake.log, 3)
    if damage == "open cut off":
        writing = opened(lake.log, 3, 1)
    cycle = follower(lake, startingOffsets="latest")
    cycle()
    cycle()
    if damage == "missing":
        closed(lake.log, 4, 1, at=AT + 4 * HOUR)
    elif damage == "cut off":
        last.unlink()
    elif damage == "hour cut off":
        shutil.rmtree(last.parent)
    elif damage == "open cut off":
        writing.close().unlink()
    else:
        closed(lake.log, 0, 1, epoch=EPOCH - 1, at=AT - HOUR)
    for _ in range(2):
        with pytest.raises(Refused, match=r"gap|data loss"):
            cycle()


def test_cycle_refuses_a_log_that_was_cut_off_during_the_previous_one(lake, monkeypatch):
    *_, last = write_hours(lake.log, 3)
    cycle = follower(lake, startingOffsets="latest")
    cycle()
    cycle()
    newest = closed(lake.log, 3, 1, at=AT + 3 * HOUR)
    real_advance = Ingest.advance

    def advance(job, *arguments):
        is_busy = real_advance(job, *arguments)
        for path in (last, newest):
            shutil.rmtree(path.parent, ignore_errors=True)
        return is_busy

    monkeypatch.setattr(Ingest, "advance", advance)
    assert cycle() == 1
    with pytest.raises(Refused, match="data loss"):
        cycle()


def test_kinds_may_come_from_an_iterator(lake):
    write_hours(lake.log, 1)
    assert lake.pipeline().ingest(lake.log, kinds=iter(["messages"])) == 1


def test_cycle_reads_a_mount_whose_folders_keep_their_time_stamps(lake, monkeypatch):
    """Some mounts of buckets do that."""
    real_stat = os.stat

    def stat(path, **options):
        is_hour = isinstance(path, str) and os.path.basename(path).startswith("hour=")
        status = real_stat(path, **options)
        return SimpleNamespace(st_mtime_ns=0, st_ctime_ns=0, st_mode=status.st_mode) if is_hour else status

    monkeypatch.setattr(os, "stat", stat)
    pipeline = lake.pipeline()

    def cycle():
        pipeline.ingest(lake.log, kinds=["messages"], failOnDataLoss=False)
        return len(lake.rows("bronze/messages"))

    closed(lake.log, 0, 1, node="late")
    for n in range(3):
        closed(lake.log, n, 1, at=AT + n * HOUR)
    assert cycle() == 4
    closed(lake.log, 3, 1, at=AT + 2 * HOUR)
    assert cycle() == 5
    closed(lake.log, 1, 1, at=AT + HOUR, node="late")  # in a folder that is not listed again
    closed(lake.log, 2, 1, at=AT + 2 * HOUR, node="late")
    assert cycle() == 7


@pytest.mark.parametrize(
    ("name", "is_kept"),
    [({"first": 3}, True), ({"first": 4}, False), ({"first": 0, "epoch": EPOCH + 1}, False),
     ({"first": 3, "epoch": EPOCH + 1}, False), ({"first": 0, "node": "new"}, False)],
)  # fmt: skip
def test_listing_is_kept_only_while_each_node_plainly_continues(tmp_path, name, is_kept):
    first, *_ = write_hours(tmp_path, 3)
    earlier = Log(tmp_path, "messages")
    earlier.segments({NODE: (EPOCH, 3)})
    closed(tmp_path, count=1, at=AT + 3 * HOUR, **name)
    log = Log(tmp_path, "messages")
    log.continue_from(earlier)
    with listed_hours() as listed:
        log.segments()
    assert (first.parent not in listed) == is_kept


def test_second_writer_is_noticed_across_idle_cycles(lake):
    closed(lake.log, 2, 1, at=AT + 2 * HOUR)
    cycle = follower(lake, startingOffsets="latest")
    cycle()
    closed(lake.log, 0, 1)
    cycle()
    closed(lake.log, 0, 2, at=AT + HOUR)
    with pytest.raises(Refused, match="written by two brokers"):
        cycle()


def test_cycle_reads_old_hours_again_after_the_tables_were_set_back(lake, tmp_path):
    write_hours(lake.log, 1)
    cycle = follower(lake, startingOffsets="latest")
    cycle()
    shutil.copytree(lake.out, tmp_path / "backup")
    for n in (1, 2):
        closed(lake.log, n, 1, at=AT + n * HOUR)
    cycle()
    shutil.rmtree(lake.out)
    shutil.copytree(tmp_path / "backup", lake.out)
    cycle()
    assert lake.offsets("bronze/messages") == [1, 2]


def test_loss_that_an_interrupted_ingest_has_seen_is_counted_by_the_next(lake):
    write_hours(lake.log, 1)
    pipeline = lake.pipeline()
    options = {"kinds": ["messages"], "consumer": "spark", "failOnDataLoss": False}
    pipeline.ingest(lake.log, **options)
    closed(lake.log, 0, 2, epoch=EPOCH - 1, at=AT - HOUR)
    settle_folders(lake.log)
    for is_ending in (True, False):
        pipeline.ending.asked = is_ending
        pipeline.ingest(lake.log, **options)
    assert [row["lost"] for row in lake.rows("log_gaps")] == [2]


def test_pipeline_lists_anew_for_other_options(lake):
    closed(lake.log, 0, 1, node="other")
    write_hours(lake.log, 1)
    pipeline = lake.pipeline()
    pipeline.ingest(lake.log, kinds=["messages"], node="n1")
    pipeline.ingest(lake.log, kinds=["messages"])
    assert sorted(row["node"] for row in lake.rows("bronze/messages")) == ["n1", "other"]


def test_unchanged_log_is_looked_at_once_for_each_listing(tmp_path):
    (path,) = write_hours(tmp_path, 1)
    log = Log(tmp_path, "messages")
    before = log.segments()
    with mock.patch("os.stat", wraps=os.stat) as stat:
        assert log.segments() == before
    assert stat.call_args_list.count(mock.call(str(path.parent))) == 1


@pytest.mark.parametrize("length", [3, 50])
def test_idle_poll_of_ship_handles_only_the_last_hour(tmp_path, length):
    write_hours(tmp_path / "log", length)
    shipper = ship.Shipper(tmp_path / "log", tmp_path / "copy", "messages", "ship")
    shipper.copy_new_segments()
    with (
        listed_hours() as listed,
        mock.patch.object(ship, "relative_name", wraps=ship.relative_name) as named,
    ):
        shipper.copy_new_segments()
    assert listed == []
    assert named.call_count == 1
    assert offsets(tmp_path / "copy") == list(range(length))


def test_ship_copies_a_late_segment_after_a_failure_and_nothing_twice(tmp_path, capsys):
    log = tmp_path / "log"
    late = closed(log, 1, 1)
    late.rename(tmp_path / "late")
    closed(log, 0, 1)
    closed(log, 2, 1, at=AT + HOUR)
    settle_folders(log)
    shipper = ship.Shipper(log, tmp_path / "copy", "messages", "ship")
    for _ in range(2):
        shipper.copy_new_segments()
    (tmp_path / "late").rename(late)
    settle_folders(log)
    with mock.patch.object(ship, "write_whole", side_effect=OSError), pytest.raises(OSError):
        shipper.copy_new_segments()
    shipper.copy_new_segments()
    assert offsets(tmp_path / "copy") == [0, 1, 2]
    assert len(capsys.readouterr().out.splitlines()) == 3


def test_ship_replaces_a_partial_copy_of_a_new_segment(tmp_path):
    log = tmp_path / "log"
    closed(log, 0, 1)
    shipper = ship.Shipper(log, tmp_path / "copy", "messages", "ship")
    shipper.copy_new_segments()
    (tmp_path / "copy" / closed(log, 1, 1).relative_to(log)).touch()
    shipper.copy_new_segments()
    assert offsets(tmp_path / "copy") == [0, 1]
