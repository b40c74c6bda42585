"""A start after a crash: what was sound is published, the rest is kept aside, and nobody else writes."""

from __future__ import annotations

import errno
import os
import random
import shutil
import tempfile
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from broker.errors import ConfigError
from broker.message_log.line import MessageRecord, Publisher, format_message
from broker.message_log.names import OpenSegment, open_folder
from broker.message_log.recorder import Recorder, RecorderOptions
from broker.message_log.recover import lock, prepare, recover, take_epoch
from broker.message_log.segment import PART_SUFFIX, Segment, publish
from tests.message_log.files import (
    closed_segments,
    line_of,
    offsets,
    open_lines,
    read_log,
    trouble,
    write_segments,
)
from tests.support.effort import examples
from tests.support.waiting import wait_until

AT = 1_700_000_000_000_000
WHO = Publisher("c", 1, 5)
OPEN = OpenSegment("n", 7, 3)


def record(n: int) -> MessageRecord:
    return MessageRecord(AT + n, f"t/{n}", 4, WHO, b"x" * (n % 50))


def lines(count: int, first: int = 3) -> list[bytes]:
    return [line_of("messages", n, record(n)) for n in range(first, first + count)]


def left_open(root: Path, data: bytes, name: OpenSegment = OPEN) -> Path:
    """A file that its writer left behind."""
    prepare(root, "n")
    path = open_folder(root, "messages") / name.name
    path.write_bytes(data)
    return path


def torn(root: Path) -> list[bytes]:
    folder = root / "v1" / "torn"
    return [path.read_bytes() for path in sorted(folder.iterdir())] if folder.is_dir() else []


garbage = st.one_of(
    st.just(b""),
    st.binary(min_size=1, max_size=200),
    st.just(bytes(5000)),
    st.just(b"\n"),
    st.just(b'{"o":7,"ts":1}\n'),
    st.sampled_from(lines(1, 50)),  # sound, and not the next one
)


@settings(max_examples=examples(60))
@given(st.integers(0, 8), st.integers(0, 200), garbage, st.booleans())
def test_longest_valid_prefix_is_published(whole: int, part: int, tail: bytes, gz: bool) -> None:
    written = lines(9)
    data = b"".join(written[:whole]) + written[whole][: min(part, len(written[whole]) - 1)] + tail
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder)
        path = left_open(root, data)
        (found,) = recover(root, "n", gz)
        assert not path.exists()
        published = [line for path, _ in closed_segments(root, "messages") for line in open_lines(path)]
        assert b"".join([*published, *torn(root)]) == data
        assert found.records >= whole and (found.records == whole or tail)
        assert offsets(root) == list(range(3, 3 + found.records))
        assert recover(root, "n", gz) == []


def test_data_behind_a_flipped_bit_is_kept_for_inspection(tmp_path: Path) -> None:
    written = lines(5)
    rotten = written[2].replace(b"t/5", b"t/6")
    left_open(tmp_path, b"".join([*written[:2], rotten, *written[3:]]))
    recover(tmp_path, "n", False)
    assert offsets(tmp_path) == [3, 4]
    assert torn(tmp_path) == [rotten + b"".join(written[3:])]


def test_files_of_others_are_left_alone(tmp_path: Path) -> None:
    path = left_open(tmp_path, b"".join(lines(2)), OpenSegment("other", 7, 3))
    foreign = path.with_name("notes.txt")
    foreign.write_text("x")
    assert recover(tmp_path, "n", False) == []
    assert path.exists() and foreign.exists()


def test_partial_compressed_file_is_rebuilt(tmp_path: Path) -> None:
    path = left_open(tmp_path, b"".join(lines(2)))
    path.with_name(path.name + PART_SUFFIX).write_bytes(b"half of it")
    recover(tmp_path, "n", True)
    assert offsets(tmp_path) == [3, 4]
    assert list(open_folder(tmp_path, "messages").iterdir()) == []


@pytest.mark.parametrize("gz", [False, True])
def test_killed_between_the_rename_and_the_removal(tmp_path: Path, gz: bool) -> None:
    (place,) = write_segments(
        tmp_path, "messages", [record(n) for n in range(3, 6)], node="n", epoch=7, first=3, gz=gz
    )
    left_open(tmp_path, b"".join(lines(3)))
    recover(tmp_path, "n", not gz)
    assert [path for path, _ in closed_segments(tmp_path, "messages")] == [place]
    assert list(open_folder(tmp_path, "messages").iterdir()) == []


def test_killed_recovery_starts_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whatever step is the last one."""
    data = b"".join(lines(4)) + b"torn"
    calls, died = ["fsync", "rename", "unlink"], set[str]()
    for gz in (False, True):
        for name in calls:
            for number in range(6):
                root = tmp_path / f"{gz}{name}{number}"
                left_open(root, data)
                with monkeypatch.context() as patch:
                    die = dying(getattr(os, name), number)
                    patch.setattr(os, name, die)
                    if name == "rename":
                        patch.setattr("broker.message_log.recover.publish", partial(publish, rename=die))
                    try:
                        recover(root, "n", gz)
                    except KeyboardInterrupt:
                        died.add(name)
                recover(root, "n", gz)
                assert offsets(root) == [3, 4, 5, 6]
                assert torn(root) == [b"torn"]
    assert died == {*calls}


def dying(call: Any, number: int) -> Any:
    left = [number]

    def die(*args: Any, **kwargs: Any) -> Any:
        if not left[0]:
            raise KeyboardInterrupt
        left[0] -= 1
        return call(*args, **kwargs)

    return die


# ---- who writes, and the epoch


def test_log_two_writers(tmp_path: Path) -> None:
    first = lock(tmp_path, "n")
    with pytest.raises(ConfigError, match="another broker writes it as node 'n'"):
        lock(tmp_path, "n")
    os.close(lock(tmp_path, "other"))
    os.close(first)
    os.close(lock(tmp_path, "n"))


def test_missing_lock_support_is_not_mistaken_for_another_broker(tmp_path: Path) -> None:
    without = mock.patch("fcntl.flock", side_effect=OSError(errno.ENOLCK, "No locks available"))
    with without, pytest.raises(OSError, match="No locks available"):
        lock(tmp_path, "n")


def test_a_log_of_another_version_is_refused(tmp_path: Path) -> None:
    (tmp_path / "v2").mkdir()
    with pytest.raises(ConfigError, match="has v2"):
        lock(tmp_path, "n")


def test_epochs_grow_whatever_the_clock_does(tmp_path: Path) -> None:
    prepare(tmp_path, "n")
    epochs = [take_epoch(tmp_path, "n", now) for now in (1000.9, 1000, 500, 2000, 0)]
    assert epochs == [1000, 1001, 1002, 2000, 2001]
    assert take_epoch(tmp_path, "other", 5) == 5
    (tmp_path / "v1" / "epoch.n").write_text("rubbish")
    assert take_epoch(tmp_path, "n", 3000) == 3000
    left_open(tmp_path, b"", OpenSegment("n", 5000, 0))
    (tmp_path / "v1" / "epoch.n").unlink()
    assert take_epoch(tmp_path, "n", 10) == 5001


def test_a_wiped_folder_has_a_higher_epoch(tmp_path: Path) -> None:
    prepare(tmp_path, "n")
    before = [take_epoch(tmp_path, "n", 1000 + n) for n in range(3)][-1]
    shutil.rmtree(tmp_path / "v1")
    prepare(tmp_path, "n")
    assert take_epoch(tmp_path, "n", 1010) > before


# ---- power loss


@pytest.mark.parametrize("seed", range(12))
def test_power_loss_keeps_synced_records(tmp_path: Path, seed: int) -> None:
    """At some moment all is copied, and of each open file what no sync covered becomes anything at all."""
    rng, disk = random.Random(seed), trouble()
    root, copy = tmp_path / "log", tmp_path / "copy"
    prepare(root, "n")
    terms = RecorderOptions(
        root=root, kind="messages", node="n", epoch=7, format=format_message, disk=disk,
        fsync=rng.choice(["ack", "interval"]), fsync_interval=0.001, segment_bytes=5000, gz=bool(seed % 2),
    )  # fmt: skip
    made = Recorder(terms)
    made.start()
    for n in range(rng.randrange(200, 2000)):
        offset = made.put(record(n))
        if terms.fsync == "ack" and rng.random() < 0.05:
            made.want(offset + 1)
            wait_until(lambda wanted=offset: made.synced > wanted, interval=0.001)
    synced = made.synced
    safe = dict(disk.synced)
    wait_until(lambda: copy_between_renames(root, copy))
    made.stop(AT)
    assert made.join(10)
    for path in open_folder(copy, "messages").iterdir():
        lose(path, safe.get(str(open_folder(root, "messages") / path.name), 0), rng)
    recover(copy, "n", bool(seed % 2))
    found = offsets(copy)
    assert found == list(range(len(found)))
    assert len(found) >= synced
    topics = [line["t"] for line in read_log(copy, "messages")]
    assert sorted(topics, key=lambda topic: int(topic[2:])) == [f"t/{n}" for n in range(len(found))]


def copy_between_renames(root: Path, copy: Path) -> bool:
    """Copy a live log. Return False if a segment moved meanwhile, because the copy may then lack it."""
    shutil.rmtree(copy, ignore_errors=True)
    before = set(root.rglob("*"))
    try:
        shutil.copytree(root, copy)
    except shutil.Error:
        return False
    return set(root.rglob("*")) == before


def lose(path: Path, safe: int, rng: random.Random) -> None:
    """*path* as it may be found: sectors behind the first *safe* bytes were written or not, in any order."""
    data = bytearray(path.read_bytes())
    end = rng.randrange(safe, len(data) + 1) if len(data) > safe else len(data)
    for at in range(safe, end, 512):
        if rng.random() < 0.3:
            data[at : at + 512] = bytes(min(512, len(data) - at))
    path.write_bytes(data[:end] + rng.choice([b"", bytes(700), rng.randbytes(90)]))


def test_power_loss_between_rename_and_sync(tmp_path: Path) -> None:
    """Then the file has its old name, its new one, or both: the same in the end."""
    (place,) = write_segments(tmp_path, "messages", [record(n) for n in range(3)], node="n", epoch=7)
    raw = place.read_bytes()
    for old, new in ((True, False), (False, True), (True, True)):
        root = tmp_path / f"{old}{new}"
        path = left_open(root, raw, OpenSegment("n", 7, 0))
        if not old:
            path.unlink()
        if new:
            folder = root / place.parent.relative_to(tmp_path)
            folder.mkdir(parents=True)
            (folder / place.name).write_bytes(raw)
        recover(root, "n", True)
        assert offsets(root) == [0, 1, 2]


def test_recovering_an_open_segment_needs_no_extra_space(tmp_path: Path) -> None:
    segment = Segment(tmp_path, "messages", OPEN, AT)
    segment.append(b"".join(lines(2)), 2)
    assert segment.next == 5
    assert segment.close() is not None
