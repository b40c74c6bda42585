"""The rows of a backlog are read in order wherever they lie, and writing them costs about their size."""

import os
import random
import re
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from broker.store.backlog_queries import Span, read_oldest
from broker.store.base import Batch, Fsync, Row, Table
from broker.store.sqlite import SqliteStore
from tests.store.contents import FORMATS
from tests.support.volume import small_volume

needs_proc = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")


def write(store, sessions_by_id):
    rows = {
        row_id: session and Row((session, row_id, 0, 100, 1, 0, 1, "", "", "", "", None))
        for row_id, session in sessions_by_id.items()
    }
    store.write(Batch(1, Fsync.NEVER, {Table.BACKLOG: rows}))


def opened(path):
    store = SqliteStore(str(path))
    store.open()
    return closing(store)


@pytest.mark.parametrize("count", [1, 7, 1024])
@pytest.mark.parametrize("gaps", [(1,), (1, 4095, 4096, 4097), (1, 1, 1, 10**9), (4096,)])
def test_pages_have_every_row_of_a_span_in_order(tmp_path, gaps, count):
    choose = random.Random(1).choice
    sessions_by_id = {}
    row_id = 0
    for number in range(1000):
        row_id += choose(gaps)
        sessions_by_id[row_id] = 3 if number in (0, 600, 999) else choose((1, 2))
    ids = list(sessions_by_id)
    with opened(tmp_path / "store.db") as store:
        write(store, sessions_by_id)
        for session in (1, 3, 4):
            for first_id, last_id in ((0, row_id), (ids[100], ids[700]), (ids[998], row_id + 10**6)):
                found = []
                after_id = first_id
                while after_id < last_id:
                    page = read_oldest(store, Span(session, after_id, last_id), count, 1 << 20)
                    assert after_id < page.end_id <= last_id
                    found += [row.id for row in page.rows]
                    after_id = page.end_id
                in_span = [each for each in ids if first_id < each <= last_id]
                assert found == [each for each in in_span if sessions_by_id[each] == session]


def written_bytes():
    return int(Path("/proc/thread-self/io").read_text().split()[3])


@needs_proc
def test_message_for_many_long_backlogs_does_not_write_a_page_for_each(tmp_path):
    sessions, backlog, measured = 200, 500, 100
    with opened(tmp_path / "store.db") as store:
        write(store, {1 + n: 1 + n % sessions for n in range(sessions * backlog)})
        before = written_bytes()
        for number in range(backlog, backlog + measured):
            write(store, {1 + number * sessions + n: 1 + n for n in range(sessions)})
        assert (written_bytes() - before) / measured < 100_000


DELETE_FROM_EVERY_PAGE = """
import pathlib, sys
from tests.store.test_backlog_queries import opened, write

def peak_kib():
    return int(pathlib.Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])

with opened(sys.argv[1]) as store:
    for first in range(1, 400_000, 5000):
        write(store, dict.fromkeys(range(first, first + 5000), 1))
    before = peak_kib()
    write(store, dict.fromkeys(range(1, 400_000, 50)) | {500_000: 1})
    print(peak_kib() - before)
"""


@needs_proc
def test_large_deletion_does_not_hold_its_pages_in_memory(tmp_path):
    command = [sys.executable, "-c", DELETE_FROM_EVERY_PAGE, tmp_path / "store.db"]
    growth_kib = int(subprocess.check_output(command, cwd=Path(__file__).parents[2]))
    assert growth_kib < 8000


def test_upgrade_without_room_says_what_it_needs_and_changes_nothing(tmp_path):
    with small_volume(tmp_path / "volume") as volume:
        path = volume.outside / "store.db"
        shutil.copy(FORMATS / "6.db", tmp_path / "6.db")
        with closing(sqlite3.connect(tmp_path / "6.db")) as db, db:
            db.execute(
                "WITH RECURSIVE n(id) AS (SELECT 1000 UNION ALL SELECT id + 1 FROM n LIMIT 100000) "
                "INSERT INTO backlog (id, session, run_length, cost, qos) SELECT id, 1, 0, 1, 1 FROM n"
            )
        shutil.copy(tmp_path / "6.db", path)
        volume.fill()
        os.truncate(volume.outside / "filler", (volume.outside / "filler").stat().st_size - (1 << 20))
        program = "import sys, broker.store.sqlite as m; m.SqliteStore(sys.argv[1]).open()"
        command = [*volume.prefix, sys.executable, "-c", program, volume.folder / "store.db"]
        error = subprocess.run(command, capture_output=True, text=True, check=False).stderr
        needed = re.search(r"the upgrade to store format 7 needs (\d+) free bytes", error)
        assert needed, error
        assert path.read_bytes() == (tmp_path / "6.db").read_bytes()
        missing = int(needed[1]) - volume.free_bytes
        os.truncate(volume.outside / "filler", (volume.outside / "filler").stat().st_size - missing)
        subprocess.run(command, check=True)
