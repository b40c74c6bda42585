"""Retention: the oldest first, never what a consumer still needs, and what is too old all the same."""

from __future__ import annotations

import asyncio
import calendar
import errno
import json
import os
import random
import shutil
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from broker import MessageLog
from broker.message_log import retention
from broker.message_log.line import MessageRecord, Publisher
from broker.message_log.names import HOUR, KINDS, ClosedSegment, hour_folder
from broker.message_log.recover import prepare
from broker.message_log.retention import Retention, Sweeper, needed, positions
from broker.message_log.segment import Disk, publish
from broker.runtime.store_time import StoreTime
from tests.message_log.files import closed_segments, offsets, write_segments
from tests.message_log.folders import listed_hours, settle_folders
from tests.support.effort import quick_first
from tests.support.peer import Clock, Peer, memory_broker, run_async
from tests.support.waiting import until

AT = 1_700_000_000_000_000 // HOUR * HOUR
WHO = Publisher("c", 1, 5)
NOW = (AT + 10 * HOUR) / 1_000_000


def hours(root: Path, kind: str = "messages") -> list[int]:
    """The hours, counted from the first, of which there is a segment."""
    found = []
    for path, _ in closed_segments(root, kind):
        day, hour = (part.rpartition("=")[2] for part in path.parts[-3:-1])
        found.append((int(day[-2:]) - 14) * 24 + int(hour) - 22)
    return found


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """One message in each of ten hours, in epoch 7; offset n in hour n."""
    prepare(tmp_path, "n")
    records = [MessageRecord(AT + n * HOUR, "t", 0, WHO, b"x" * 50) for n in range(10)]
    write_segments(tmp_path, "messages", records, node="n", epoch=7)
    assert hours(tmp_path) == list(range(10))
    return tmp_path


def consumer(root: Path, name: str = "bronze", **said: Any) -> Path:
    path = root / "v1" / "consumers" / f"{name}.json"
    path.write_text(json.dumps(said))
    return path


def left(root: Path, **terms: float) -> list[int]:
    list(Sweeper(root, "n", Retention(**terms)).delete_expired(NOW))  # type: ignore[arg-type]
    return hours(root)


def test_nothing_is_deleted_without_a_limit(root: Path) -> None:
    assert left(root) == list(range(10))


def test_age_counts_from_the_end_of_the_segments_hour(root: Path) -> None:
    assert left(root, seconds=3 * 3600) == [7, 8, 9]  # the last one ended just now


def test_size_limit_deletes_the_oldest_first(root: Path) -> None:
    size = next(path.stat().st_size for path, _ in closed_segments(root, "messages"))
    assert left(root, most_bytes=4 * size) == [6, 7, 8, 9]
    assert left(root, most_bytes=1) == []
    assert list((root / "v1/closed/kind=messages").iterdir()) == []


@pytest.mark.parametrize("moment", ["between hours", "within an hour"])
@pytest.mark.parametrize("held_back", [0, 1])
def test_size_limit_counts_what_an_operator_deletes_during_the_sweep(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, moment: str, held_back: int
) -> None:
    prepare(tmp_path, "n")
    paths = [add_file(tmp_path, "messages", n // 2, ClosedSegment("n", 1, n, n, 0)) for n in range(20)]
    consumer(tmp_path, kind="events", offsets={})
    events = [add_file(tmp_path, "events", 2, ClosedSegment("n", 1, n, n, 0)) for n in range(2 * held_back)]
    settle_folders(tmp_path)
    real_listdir = os.listdir

    def clear_by_hand() -> None:
        for path in (*paths[3:9], *events[:1]):
            path.unlink(missing_ok=True)

    def listdir(folder: str) -> list[str]:
        if folder == str(paths[3].parent) and not paths[0].exists():
            clear_by_hand()
        return real_listdir(folder)

    monkeypatch.setattr(os, "listdir", listdir)
    for _ in retention.Sweeper(tmp_path, "n", Retention(most_bytes=70)).delete_expired(NOW):
        if moment == "between hours":
            clear_by_hand()
    assert [path for path in paths if path.exists()] == paths[13 + held_back :]


def test_other_nodes_segments_are_kept(root: Path) -> None:
    write_segments(root, "messages", [MessageRecord(AT, "t", 0, WHO, b"")], node="other", epoch=7)
    assert left(root, seconds=1) == [0, 9]


def test_log_retention_waits_for_consumer(root: Path) -> None:
    consumer(root, kind="messages", offsets={"n": {"e": 7, "o": 3}})
    assert left(root, seconds=1) == list(range(3, 10))
    consumer(root, "slow", kind="messages", offsets={"n": {"e": 7, "o": 2}})
    consumer(root, kind="messages", offsets={"n": {"e": 8, "o": 0}})
    assert left(root, seconds=1) == list(range(3, 10)), "the slowest counts"
    consumer(root, "slow", kind="messages", offsets={"n": {"e": 7, "o": 5}})
    assert left(root, most_bytes=1) == list(range(5, 10))


def test_consumer_without_a_position_keeps_all_of_a_nodes_segments(root: Path) -> None:
    consumer(root, kind="messages", offsets={"other": {"e": 9, "o": 9}})
    assert left(root, seconds=1) == list(range(10))


def test_a_consumer_of_events_needs_no_messages(root: Path) -> None:
    consumer(root, kind="events", offsets={})
    assert left(root, seconds=1) == [9]


def test_hard_retention_ignores_consumers(root: Path) -> None:
    consumer(root, kind="messages", offsets={"n": {"e": 7, "o": 1}})
    assert left(root, seconds=1, hard_seconds=6 * 3600) == [4, 5, 6, 7, 8, 9]


@pytest.mark.parametrize("said", ["", "[]", "{}", '{"offsets":5}', '{"offsets":{"n":{"e":"x"}}}'])
def test_unreadable_consumer_position_keeps_everything(root: Path, said: str) -> None:
    (root / "v1/consumers/odd.json").write_text(said)
    assert left(root, seconds=1) == list(range(10))
    assert left(root, hard_seconds=1) == [9]


@pytest.mark.parametrize("step", [0, 30 * 86400, -30 * 86400])
def test_step_of_the_system_time_does_not_age_segments(root: Path, step: int) -> None:
    clock = Clock()
    wall = Clock(NOW)
    store_time = StoreTime(clock, wall)
    wall.now += step
    store_time.now()
    list(Sweeper(root, "n", Retention(hard_seconds=5 * 3600)).delete_expired(store_time))
    assert hours(root) == [5, 6, 7, 8, 9]
    assert store_time.age_of(wall.now + 1800, 3600) < 0, "a segment of the current hour is new"


def add_file(root: Path, kind: str, hour: int, segment: ClosedSegment, size: int = 10) -> Path:
    path = hour_folder(root, kind, AT + hour * HOUR) / segment.name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(bytes(size))
    return path


def expired(root: Path, terms: Retention, now: StoreTime) -> list[Path]:
    """The rule in its plainest form: look at every segment of the node, oldest first."""
    found = []
    for kind in KINDS:
        for path, segment in closed_segments(root, kind):
            with suppress(ValueError, FileNotFoundError):
                hour = time.strptime(" ".join(path.parts[-3:-1]), "date=%Y-%m-%d hour=%H")
                if segment.node == "n":
                    found.append((calendar.timegm(hour) + 3600, kind, segment, path, path.stat().st_size))
    total = sum(each[-1] for each in found)
    result = []
    for ends_at, kind, segment, path, size in sorted(found):
        age = now.age_of(ends_at, 3600)
        is_due = 0 < terms.seconds <= age or 0 < terms.most_bytes < total
        if 0 < terms.hard_seconds <= age or (is_due and not needed(segment, positions(root, kind))):
            total -= size
            result.append(path)
    return result


@pytest.mark.parametrize("seed", quick_first(16, range(300)))
def test_repeated_sweeps_delete_what_the_plain_rule_does(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    prepare(tmp_path, "n")
    terms = Retention(*(limit * (1 + seed % 7 >> bit & 1) for bit, limit in enumerate((30_000, 600, 90_000))))
    clock = Clock()
    wall = Clock(NOW)
    now = StoreTime(clock, wall)
    sweeper = retention.Sweeper(tmp_path, "n", terms)
    written: list[tuple[Path, ClosedSegment]] = []
    for _ in range(30):
        seconds = rng.choice((60, 3600, 10_000))
        clock.now += seconds
        wall.now += seconds + rng.choice((0, 0, 0, 0, 0, -40_000, 100_000))
        now.now()
        for _ in range(rng.randrange(6)):
            first = 2 * len(written)
            segment = ClosedSegment(rng.choice("nnno"), 1 + first // 50, first, first + 1, 0)
            hour = (int(wall.now) * 10**6 - AT) // HOUR - rng.choice((0, 0, 0, 1, 12))
            written.append((add_file(tmp_path, rng.choice(KINDS), hour, segment, rng.randrange(99)), segment))
        if written:
            disturb(tmp_path, rng, *rng.choice(written))
        settle_folders(tmp_path)
        before = set(tmp_path.rglob("*.jsonl*"))
        wanted = expired(tmp_path, terms, now)
        assert list(sweeper.delete_expired(now)) == wanted
        assert before - set(tmp_path.rglob("*.jsonl*")) == set(wanted)


def disturb(root: Path, rng: random.Random, path: Path, segment: ClosedSegment) -> None:
    """Do one thing that a consumer or an operator might do, near *path*."""
    path.parent.mkdir(parents=True, exist_ok=True)
    action = rng.randrange(9)
    if action < 3:
        at = {"n": {"e": segment.epoch, "o": segment.first + action}}
        consumer(root, rng.choice("ab"), offsets=at, **rng.choice(({}, {"kind": "events"})))
    elif action == 3:
        consumer(root, "a").unlink()
    elif action == 4:
        path.unlink(missing_ok=True)
    elif action == 5:
        shutil.rmtree(path.parent)
    elif action == 6:
        (path.parent / f"{path.name}.part").write_bytes(bytes(500))
        (path.parents[2] / "date=2020-01-01").touch()
    elif action == 7:
        stray = path.parents[2] / rng.choice(("date=2020-02-30/hour=01", "date=2020-03-01/hour=24"))
        stray.mkdir(parents=True, exist_ok=True)
        (stray / path.name).write_bytes(bytes(500))
    elif not path.exists():  # restored from a backup
        path.write_bytes(bytes(50))


@pytest.mark.parametrize("limit", ["age", "size"])
@pytest.mark.parametrize("is_held_back", [False, True])
@pytest.mark.parametrize("length", [10, 100])
def test_sweep_lists_only_the_hours_that_change(
    tmp_path: Path, limit: str, is_held_back: bool, length: int
) -> None:
    prepare(tmp_path, "n")
    paths = [add_file(tmp_path, "messages", n, ClosedSegment("n", 1, n, n, 0)) for n in range(length)]
    kept = 2 if is_held_back else length
    terms = Retention(seconds=kept * 3600) if limit == "age" else Retention(most_bytes=kept * 10)
    sweeper = retention.Sweeper(tmp_path, "n", terms)
    end = AT / 1e6 + length * 3600
    consumer(tmp_path, offsets={})
    settle_folders(tmp_path)
    assert list(sweeper.delete_expired(end)) == []
    newest = add_file(tmp_path, "messages", length, ClosedSegment("n", 1, length, length, 0))
    consumer(tmp_path, offsets={"n": {"e": 1, "o": 1}})
    with listed_hours() as listed:
        assert list(sweeper.delete_expired(end + 3600)) == paths[:1]
    assert set(listed) <= {paths[0].parent, paths[-2].parent, newest.parent}  # deleted, newly due, and new
    assert len(listed) <= 3


def test_folder_that_changes_twice_within_a_tick_is_measured_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = add_file(tmp_path, "messages", 0, ClosedSegment("n", 1, 0, 0, 0))
    status = first.parent.stat()
    real_stat = os.stat
    monkeypatch.setattr(time, "time_ns", lambda: status.st_mtime_ns)
    monkeypatch.setattr(
        os, "stat", lambda path, **how: status if Path(path) == first.parent else real_stat(path, **how)
    )
    sweeper = retention.Sweeper(tmp_path, "n", Retention(most_bytes=10))
    assert list(sweeper.delete_expired(NOW)) == []
    add_file(tmp_path, "messages", 0, ClosedSegment("n", 1, 1, 1, 0))
    assert list(sweeper.delete_expired(NOW)) == [first]


@run_async
async def test_broker_sweeps_at_its_start_and_after_closing_a_segment(root: Path) -> None:
    paths = [path for path, _ in closed_segments(root, "messages")]
    wall = Clock(NOW)
    hook = MessageLog(
        root, node="n", wall=wall, retention_hard=5 * 3600, segment_seconds=0.01, also=["program"]
    )
    async with memory_broker(hooks=[hook]) as broker:
        await until(lambda: not paths[4].exists())
        for path in paths[5:7]:
            wall.now += 3600
            while path.exists():  # no sweep starts while the previous one is ending
                await broker.publish("t", "x")
                await asyncio.sleep(0.02)
    assert hours(root)[:3] == [7, 8, 9]


@run_async
async def test_slow_sweep_delays_no_acknowledgement_and_costs_no_record(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_deleting = threading.Event()
    may_delete = threading.Event()
    sweeping = []
    real_unlink = os.unlink

    def unlink(path: Path) -> None:
        if "closed" in Path(path).parts:
            sweeping.append(threading.current_thread())
            is_deleting.set()
            may_delete.wait(60)
        real_unlink(path)

    consumer(root, offsets={})
    wall = Clock(NOW)
    hook = MessageLog(root, node="n", wall=wall, retention_seconds=1, segment_seconds=0.01, fsync="ack")
    try:
        async with memory_broker(hooks=[hook]) as broker:
            monkeypatch.setattr(os, "unlink", unlink)
            consumer(root, offsets={"n": {"e": 7, "o": 5}})
            peer = Peer(broker)
            await peer.connect("c")
            for packet_id in (1, 2, 3):
                wall.now += 60
                assert await peer.publish("t", qos=1, packet_id=packet_id) < 0x80
                await until(is_deleting.is_set)
    finally:
        may_delete.set()
    sweeping[0].join()
    assert hours(root) == [*range(1, 10), *[10] * hook.sys_values()["log/messages/segments"]], (
        "it has stopped"
    )
    assert sum(name.last + 1 - name.first for _, name in closed_segments(root, "messages")) == 9 + 3


@pytest.mark.parametrize("moment", ["before", "after"])
@run_async
async def test_sweep_that_removes_the_folder_of_a_closing_segment_is_no_failure(
    tmp_path: Path, moment: str, caplog: pytest.LogCaptureFixture
) -> None:
    swept = []

    class SweptDisk(Disk):
        @staticmethod
        def rename(source: Path, place: Path) -> None:  # type: ignore[override]
            is_swept = "kind=messages" in place.parts and not swept
            if is_swept:
                swept.append(place)
            if is_swept and moment == "before":
                shutil.rmtree(place.parents[1])
            os.rename(source, place)
            if is_swept and moment == "after":
                shutil.rmtree(place.parents[1])

    async with memory_broker(hooks=[MessageLog(tmp_path, disk=SweptDisk, also=["program"])]) as broker:
        await broker.publish("t", "x")
    assert offsets(tmp_path) == ([0] if moment == "before" else [])
    assert "cannot be written" not in caplog.text


@run_async
async def test_stop_on_a_full_disk_waits_for_the_room_that_retention_makes(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    oldest, _ = min(closed_segments(root, "messages"))
    real_unlink = os.unlink

    def unlink(path: Path) -> None:
        time.sleep(0.1 * (Path(path) == oldest))
        real_unlink(path)

    class FullDisk(Disk):
        @staticmethod
        def write(descriptor: int, data: bytes) -> int:
            if oldest.exists():
                raise OSError(errno.ENOSPC, "No space left on device")
            return os.write(descriptor, data)

    monkeypatch.setattr("broker.message_log.hook.SWEEP_WAIT_SECONDS", 30)  # the machine may be busy
    monkeypatch.setattr(os, "unlink", unlink)
    consumer(root, offsets={})
    wall = Clock(NOW)
    hook = MessageLog(root, node="n", wall=wall, retention_seconds=9 * 3600, disk=FullDisk, also=["program"])
    async with memory_broker(hooks=[hook]) as broker:
        await broker.publish("t", "x")
        await until(lambda: hook.failure)
        consumer(root).unlink()
        wall.now += 60
    assert hours(root) == [*range(1, 11)]


@run_async
async def test_stop_lets_a_short_sweep_finish(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real_unlink = os.unlink

    def unlink(path: Path) -> None:
        time.sleep(0.05 * ("closed" in Path(path).parts))
        real_unlink(path)

    monkeypatch.setattr("broker.message_log.hook.SWEEP_WAIT_SECONDS", 30)  # the machine may be busy
    monkeypatch.setattr(os, "unlink", unlink)
    wall = Clock(NOW - 1)
    hook = MessageLog(root, node="n", wall=wall, retention_seconds=9 * 3600, also=["program"])
    async with memory_broker(hooks=[hook]) as broker:
        await broker.publish("t", "x")
        wall.now += 4 * 3600
    assert hours(root) == [*range(4, 10), 9]


def test_only_one_sweep_runs_at_a_time(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    may_delete = threading.Event()
    real_unlink = os.unlink
    monkeypatch.setattr(os, "unlink", lambda path: may_delete.wait(60) and real_unlink(path))
    sweeper = retention.Sweeper(root, "n", Retention(seconds=9 * 3600))
    try:
        assert [sweeper.start(NOW), sweeper.start(NOW)] == [True, False]
    finally:
        may_delete.set()
        sweeper.wait(60)


def test_expired_hours_go_before_the_log_is_measured(root: Path) -> None:
    """Measuring a long log takes seconds, and a broker may stop sooner."""
    sweeper = retention.Sweeper(root, "n", Retention(seconds=9 * 3600, most_bytes=10**12))
    with listed_hours() as listed:
        deleted = next(path for path in sweeper.delete_expired(NOW) if "kind=messages" in path.parts)
    assert {folder.name for folder in listed} == {deleted.parent.name}


def test_background_sweep_reports_what_it_has_done(
    root: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    assert not retention.Sweeper(root, "n", Retention()).start(NOW)
    sweeper = retention.Sweeper(root, "n", Retention(seconds=8 * 3600))
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", mock.Mock(side_effect=RuntimeError("no thread")))
        assert not sweeper.start(NOW)
    assert "old segments cannot be removed: no thread" in caplog.text
    assert sweeper.start(NOW)
    sweeper.wait(60)
    assert "2 old segments removed" in caplog.text


@run_async
async def test_broker_does_not_age_segments_when_the_system_time_steps(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker.message_log.hook.RETENTION_INTERVAL_SECONDS", 0)
    clock = Clock()
    wall = Clock(NOW)
    oldest, second, *_ = sorted(path for path, _ in closed_segments(root, "messages"))
    hook = MessageLog(root, node="n", retention_seconds=9 * 3600, segment_seconds=0.01, also=["program"])
    consumer(root, offsets={})
    async with memory_broker(hooks=[hook], clock=clock, wall=wall) as broker:
        wall.now += 100 * 3600
        await broker.sweep()
        consumer(root).unlink()
        while oldest.exists():
            await broker.publish("t", "x")
            await asyncio.sleep(0.02)
    assert second.exists()


def test_publishing_a_segment_syncs_its_hour_and_notices_a_lost_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepare(tmp_path, "n")
    source = tmp_path / "closing"
    name = ClosedSegment("n", 1, 0, 0, 0)
    with pytest.raises(FileNotFoundError):
        publish(tmp_path, "messages", source, name, AT)
    source.touch()
    synced = []
    monkeypatch.setattr("broker.message_log.segment.sync_folder", synced.append)
    assert publish(tmp_path, "messages", source, name, AT).parent in synced


@run_async
async def test_write_that_fails_as_the_stop_begins_is_repeated(root: Path) -> None:
    is_writing, may_fail = threading.Event(), threading.Event()

    class FullOnce(Disk):
        @staticmethod
        def write(descriptor: int, data: bytes) -> int:
            if b"last/words" in bytes(data) and not is_writing.is_set():
                is_writing.set()
                may_fail.wait(30)
                raise OSError(errno.ENOSPC, "No space left on device")
            return os.write(descriptor, data)

    hook = MessageLog(root, node="n", wall=Clock(NOW), disk=FullOnce, compress=False)
    async with memory_broker(hooks=[hook]) as broker:
        await broker.publish("last/words", "x")
        await until(is_writing.is_set)
        stopping = asyncio.create_task(hook.stop())
        await asyncio.sleep(0)
        may_fail.set()
        await stopping
    assert hours(root)[-1] == 10
