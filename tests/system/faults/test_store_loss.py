"""Power losses and kills under a store alone, also when syncs fail: what it has reported is there."""

from __future__ import annotations

import errno
import os
import random
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.support.effort import quick_first
from tests.system.faults.commits import OPEN, breaches
from tests.system.faults.daemon import ROOT
from tests.system.faults.recording import NOTES, Recording, lay
from tests.system.faults.shim import Disk

INDEX = "broker.db-shm"  # the index of the WAL, which is no part of what is stored


def record(folder: Path, seed: int, fails: bool = False) -> Recording:
    """What a store in *folder* writes. With *fails*, now and then a sync fails."""
    before = {file.name: file.read_bytes() for file in folder.iterdir() if not file.name.endswith(NOTES)}
    with Disk(folder) as disk:
        command = [sys.executable, "-m", "tests.system.faults.commits", str(folder / "broker.db"), str(seed)]
        process = subprocess.Popen(command, cwd=ROOT, env=os.environ | disk.environ(record=True))
        rng = random.Random(seed)
        disk.sync_delay = 1
        while process.poll() is None:
            time.sleep(rng.random() * 0.03)
            disk.sync_error = errno.EIO if fails else 0
            time.sleep(rng.random() * 0.01)
            disk.sync_error = 0
        assert process.returncode == 0
        return Recording(disk.recording, before)


@pytest.mark.full
@pytest.mark.parametrize("seed", quick_first(1, [1, 2]))
@pytest.mark.parametrize("fails", [False, True], ids=["syncs work", "some syncs fail"])
def test_reported_commits_survive(tmp_path: Path, seed: int, fails: bool) -> None:
    recording, rng = record(tmp_path, seed, fails), random.Random(seed)
    assert fails == any(entry.kind == "E" and entry.size for entry in recording.entries)
    cuts, found = recording.cuts(150, rng), tmp_path / "found"
    for cut, folder in zip(cuts, recording.folders(cuts), strict=True):
        files = folder.after_loss(rng)
        files.pop(INDEX, None)
        lay(found, files)
        assert breaches(found, folder.notes) == [], f"cut {cut}"


# The store's own process says which syncs fail, so that the result does not depend on timing.
FAILED_CHECKPOINT = """
import errno, os, sys
from broker.store import sqlite
from broker.store.base import Batch, Fsync, Table
from tests.system.faults import commits, shim

def set_sync_error(number):
    with open(os.environ["FAULTS_CONTROL"], "r+b") as control:
        control.seek(vars(shim.Disk)["sync_error"].at)
        control.write(shim.NUMBER.pack(number))

def write(number, fsync, rows):
    store.write(Batch(number, fsync, {Table.MESSAGE: {each: commits.row(each, 600) for each in rows}}))

store = commits.opened(sys.argv[1])
write(1, Fsync.ALWAYS, range(1, 100, 2))
with open(sys.argv[1] + commits.NOTES, "w") as notes:
    print(commits.OPEN, *(f"+{each}" for each in range(1, 100, 2)), file=notes)
sqlite.CHECKPOINT_PAGES = 1
set_sync_error(errno.EIO)
write(2, Fsync.NORMAL, range(2, 100, 2))
set_sync_error(0)
store.close()
"""


def test_the_power_may_go_during_a_stop_that_follows_a_failed_sync(tmp_path: Path) -> None:
    with Disk(tmp_path) as disk:
        command = [sys.executable, "-c", FAILED_CHECKPOINT, str(tmp_path / "broker.db")]
        subprocess.run(command, cwd=ROOT, env=os.environ | disk.environ(record=True), check=True)
        recording = Recording(disk.recording)
    (failure,) = (at for at, entry in enumerate(recording.entries) if entry.kind == "E" and entry.size)
    rng, found = random.Random(1), tmp_path / "found"
    for folder in recording.folders(range(failure + 1, len(recording.entries) + 1)):
        files = folder.after_loss(rng)
        files.pop(INDEX, None)
        lay(found, files)
        assert breaches(found, folder.notes) == [], f"cut {folder.number}"


@pytest.mark.parametrize("loss", ["power", "kill"])
def test_new_store_survives_a_power_loss_at_any_point(tmp_path: Path, loss: str) -> None:
    """Every moment until it is open, several times each: the next start makes a whole one."""
    recording, rng, found = record(tmp_path, 3), random.Random(3), tmp_path / "found"
    for folder in recording.folders(sorted([*range(1, 200)] * 2)):
        files = folder.after_loss(rng) if loss == "power" else folder.now()
        files.pop(INDEX, None)
        lay(found, files)
        assert breaches(found, folder.notes) == [], f"cut {folder.number}"
        if OPEN in folder.notes:
            return
    raise AssertionError("it was never open")


@pytest.mark.parametrize("seed", quick_first(1, range(3)))
def test_power_loss_during_recovery(tmp_path: Path, seed: int) -> None:
    first, rng = record(tmp_path, seed), random.Random(seed)
    second, found = tmp_path / "second", tmp_path / "found"
    *_, folder = first.folders([rng.randrange(len(first.entries) // 2, len(first.entries))])
    files = folder.after_loss(rng)
    files.pop(INDEX, None)
    lay(second, files)
    again = record(second, seed + 100)
    cuts = sorted([*again.cuts(30, rng), *range(1, 41)])
    for cut, later in zip(cuts, again.folders(cuts), strict=True):
        files = later.after_loss(rng)
        files.pop(INDEX, None)
        lay(found, files)
        assert breaches(found, [*folder.notes, *later.notes]) == [], f"cut {cut}"
