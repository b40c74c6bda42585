"""SqliteStore: how it opens, what it commits and how durably, and what it says when it cannot."""

from __future__ import annotations

import gc
import os
import re
import sqlite3
import tempfile
import threading
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from broker.errors import StoreError
from broker.runtime import system
from broker.store import repair, sqlite, statements
from broker.store.base import Batch, Fsync, Row, StoreClock, Table
from broker.store.schema import COLUMNS
from broker.store.sqlite import SqliteStore
from tests.store.contents import FIXED, as_found, found_in, killed, message, numbers, opened, put, write_fixed
from tests.support.effort import examples

WAIT = 30.0  # seconds, for the start of an interpreter on a busy machine
CLOCK = StoreClock(1.5, 2.5)
NOTHING: dict[Table, dict[int, Row]] = {table: {} for table in Table}
pytestmark = pytest.mark.usefixtures("no_wait")

# ---- opening


def test_the_first_opening_makes_the_file(path: Path) -> None:
    with opened(path) as store:
        assert store.path == str(path)
        assert {table: list(store.read(table)) for table in Table} == {table: [] for table in Table}
    assert repair.verify(str(path)).problems == []


def test_a_clean_stop_leaves_the_file_its_lock_and_its_reserve(path: Path) -> None:
    with opened(path) as store:
        put(store)
    assert {file.name for file in path.parent.iterdir()} == {
        "broker.db",
        "broker.db-lock",
        "broker.db-reserve",
    }


def test_open_returns_the_last_recorded_clock(path: Path) -> None:
    with opened(path) as store:
        put(store, clock=StoreClock(1.25, 2.5))
        put(store, 2, clock=StoreClock(3.25, 1_700_000_000.123456))
        put(store, 3)
    store = SqliteStore(str(path))
    assert store.open() == StoreClock(3.25, 1_700_000_000.123456)
    store.close()


def test_open_returns_none_without_a_recorded_clock(path: Path) -> None:
    with opened(path):
        pass
    store = SqliteStore(str(path))
    assert store.open() is None
    store.close()


def test_program_version_is_recorded(path: Path) -> None:
    with opened(path, Fsync.NORMAL, "pybroker 7"), closing(sqlite3.connect(path)) as db:
        assert sqlite.read_meta(db)["program"] == "pybroker 7"


def test_file_name_can_contain_uri_characters(tmp_path: Path) -> None:
    for name in ("a b", "a?mode=ro", "a#b", "a%20b", "ü☀", "a&b"):
        with opened(tmp_path / name) as store:
            put(store)
        assert (tmp_path / name).is_file()
        with opened(tmp_path / name) as store:
            assert len(list(store.read(Table.MESSAGE))) == 1


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda path: path.mkdir(), "Is a directory"),
        (lambda path: path.write_bytes(b"a text that is no database. " * 500), "damaged"),
        (lambda path: path.with_name("broker.db-lock").mkdir(), "cannot be opened: Is a directory"),
    ],
)
def test_path_that_is_not_a_store_is_refused_and_unchanged(path: Path, make: Any, words: str) -> None:
    make(path)
    before = path.read_bytes() if path.is_file() else b""
    with pytest.raises(StoreError, match=f"{re.escape(str(path))}.*{words}"):
        SqliteStore(str(path)).open()
    assert (path.read_bytes() if path.is_file() else b"") == before


def test_missing_folder_is_reported(tmp_path: Path) -> None:
    with pytest.raises(StoreError, match=r"No such file or directory .*; choose a file in a folder that"):
        SqliteStore(str(tmp_path / "nowhere" / "broker.db")).open()


@pytest.mark.parametrize("mode", ["DELETE", "WAL"])
def test_foreign_database_is_left_unchanged(path: Path, mode: str) -> None:
    with closing(sqlite3.connect(path)) as db:
        db.execute(f"PRAGMA journal_mode = {mode}")
        db.execute("CREATE TABLE precious (data)")
        db.commit()
    before = path.read_bytes()
    with pytest.raises(StoreError, match=r"not a pybroker store; choose another with store\.path"):
        SqliteStore(str(path)).open()
    assert path.read_bytes() == before


def test_an_empty_file_is_a_new_store(path: Path) -> None:
    path.touch()
    with opened(path) as store:
        put(store)
    assert numbers(path) == [1]


def test_store_opens_after_an_interrupted_first_start(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Between the header in WAL mode and the tables."""
    monkeypatch.setattr(sqlite, "create_statements", lambda: ["CREATE TABLE one (a)", "NO STATEMENT"])
    with pytest.raises(StoreError):
        SqliteStore(str(path)).open()
    monkeypatch.undo()
    assert path.stat().st_size > 0
    with opened(path) as store:
        put(store)
    assert numbers(path) == [1]


def test_failed_open_leaves_nothing_open(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite, "create_statements", lambda: ["NO STATEMENT"])
    gc.collect()  # garbage of earlier tests may hold descriptors
    before = set(os.listdir("/proc/self/fd"))
    for _ in range(3):
        with pytest.raises(StoreError, match=re.escape(f"{path}: ")):
            SqliteStore(str(path)).open()
    assert set(os.listdir("/proc/self/fd")) == before


def test_an_old_sqlite_is_refused_before_anything_is_made(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 31, 1))
    monkeypatch.setattr(sqlite3, "sqlite_version", "3.31.1")
    with pytest.raises(StoreError, match=re.escape(f"{path}: SQLite 3.31.1 is too old, 3.32 is needed")):
        SqliteStore(str(path)).open()
    assert not path.exists()


# ---- clean or not


@pytest.mark.parametrize(("most", "looked"), [(0, 0), (64 << 20, 1)])
def test_after_a_clean_stop_a_small_file_is_checked(
    path: Path, monkeypatch: pytest.MonkeyPatch, most: int, looked: int
) -> None:
    write_fixed(path)
    checks: list[str] = []
    monkeypatch.setattr(sqlite, "run_check", lambda db, check: checks.append(check) or [])
    monkeypatch.setattr(sqlite, "MAX_FULL_CHECK_BYTES", most)
    with opened(path):
        assert len(checks) == looked


def test_unclean_stop_triggers_a_full_check(
    path: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with opened(path) as store:
        put(store)
        left = killed(path, tmp_path / "killed")
    with caplog.at_level("INFO", "broker.store"), opened(left):
        pass
    assert f"{left} was not closed properly; checked in" in caplog.text
    caplog.clear()
    with caplog.at_level("INFO", "broker.store"), opened(left):
        pass
    assert "checked" not in caplog.text


def test_damage_is_found_after_an_unclean_stop(path: Path, tmp_path: Path) -> None:
    with opened(path) as store:
        for number in range(1, 200):
            put(store, number, message("x" * 500))
        store._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        left = killed(path, tmp_path / "killed")
    with left.open("r+b") as file:
        file.seek(4096 * 10)
        file.write(b"\xff" * 4096)
    with pytest.raises(StoreError) as caught:
        SqliteStore(str(left)).open()
    assert str(caught.value).startswith(f"{left}: damaged (")
    assert "\n" not in str(caught.value)
    assert f"`pybroker store salvage {left} NEWFILE`" in str(caught.value)


def test_damage_after_a_clean_stop_is_found(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In a small file at once, in a large one when it is read."""
    write_fixed(path)
    with closing(sqlite3.connect(path)) as db:
        (root,) = db.execute("SELECT rootpage FROM sqlite_master WHERE name = 'message'").fetchone()
    with path.open("r+b") as file:
        file.seek(4096 * (root - 1))
        file.write(b"\xff" * 4096)
    with pytest.raises(StoreError, match=r"damaged .*salvage"):
        SqliteStore(str(path)).open()
    monkeypatch.setattr(sqlite, "MAX_FULL_CHECK_BYTES", 0)
    with opened(path) as store, pytest.raises(StoreError, match=r"damaged .*salvage"):
        list(store.read(Table.MESSAGE))


def test_invalid_utf_8_is_reported_as_damage(path: Path) -> None:
    write_fixed(path)
    with closing(sqlite3.connect(path)) as db:
        db.execute("UPDATE session SET client_id = CAST(x'ff' AS TEXT)")
        db.commit()
    with opened(path) as store, pytest.raises(StoreError, match=r"damaged .*UTF-8.*salvage"):
        list(store.read(Table.SESSION))


# ---- rows


def cells(kind: str) -> st.SearchStrategy[Any]:
    """What a column of *kind* may hold. U+0000 and surrogates are in no string of MQTT [MQTT5 1.5.4]."""
    return {
        "TEXT": st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"]), max_size=50),
        "INTEGER": st.integers(-(1 << 62), 1 << 62),
        "REAL": st.floats(0, 4e9).map(lambda value: round(value, 6)) | st.none(),
        "BLOB": st.binary(max_size=100) | st.integers(0, 9000).map(lambda size: b"z" * size),
    }[kind]


def rows(table: Table) -> st.SearchStrategy[Row]:
    blobs, plain = ([cells(column.split()[1]) for column in columns] for columns in COLUMNS[table])
    return st.builds(Row, st.tuples(*plain), st.tuples(*blobs))


identifiers = st.integers(1, 8) | st.integers(1, 1 << 40)
REPLACEABLE = [table for table in Table if table is not Table.BACKLOG]  # its rows never change
changes = st.fixed_dictionaries(
    {table: st.dictionaries(identifiers, st.none() | rows(table), max_size=9) for table in REPLACEABLE}
)


@given(st.lists(changes, min_size=1, max_size=4))
@settings(max_examples=examples(60))
def test_written_rows_are_read_back_unchanged(batches: list[dict[Table, dict[int, Row | None]]]) -> None:
    expected: dict[Table, dict[int, Row]] = {table: {} for table in Table}
    with tempfile.TemporaryDirectory() as folder:
        with opened(Path(folder) / "broker.db") as store:
            for number, batch in enumerate(batches):
                store.write(Batch(number, rows=batch))
                for table, each in batch.items():
                    expected[table] |= {key: row for key, row in each.items() if row is not None}
                    for key in (key for key, row in each.items() if row is None):
                        expected[table].pop(key, None)
            found = {table: list(store.read(table)) for table in Table}
        with opened(Path(folder) / "broker.db") as store:
            assert found == {table: list(store.read(table)) for table in Table}
    assert found == {table: sorted(each.items()) for table, each in expected.items()}


@pytest.mark.parametrize(
    "text",
    ["", "1", "1.0", "null", "true", '"', "\\", "\\u0000", "'; DROP TABLE session; --", "[1]", "{}",
     "a\nb\t\x01\x7f", "\ufeff\uffff\U0010ffff", "e\u0301", "ﬀ", "😀" * 100, "x" * 65_535],
)  # fmt: skip
def test_unusual_strings_round_trip(path: Path, text: str) -> None:
    with opened(path) as store:
        store.write(Batch(1, rows={Table.MESSAGE: {1: Row((text, 1, 0, text, None), (text.encode(), b""))}}))
        ((_, row),) = store.read(Table.MESSAGE)
    assert row == Row((text, 1, 0, text, None), (text.encode(), b""))


@pytest.mark.parametrize("blobs", [(b"", b""), (b"", b"p"), (b"p", b""), (b"\0", b"\0\0")])
def test_empty_blobs_round_trip(path: Path, blobs: tuple[bytes, bytes]) -> None:
    with opened(path) as store:
        put(store, 1, Row(("a", 1, 0, "", None), blobs))
        ((_, row),) = store.read(Table.MESSAGE)
    assert row.blobs == blobs


@pytest.mark.parametrize("number", [1, 0, 2**31, 2**53 + 1, 2**63 - 1, -1, -(2**53) - 1])
def test_integers_round_trip(path: Path, number: int) -> None:
    with opened(path) as store:
        store.write(Batch(1, rows={Table.HELD: {5: Row((number, 1, number))}}))
        assert list(store.read(Table.HELD)) == [(5, Row((number, 1, number)))]


@pytest.mark.parametrize("seconds", [0.0, 1.0, 0.1, 1e-6, 1_700_000_000.123456, 2.0**53, 4e9 + 1e-6])
def test_times_round_trip_as_floats(path: Path, seconds: float) -> None:
    with opened(path) as store:
        put(store, 1, Row(("a", 1, 0, "", seconds), (b"", b"")), clock=StoreClock(seconds, seconds))
        ((_, row),) = store.read(Table.MESSAGE)
    assert row.values[-1] == seconds
    assert isinstance(row.values[-1], float)


def test_a_batch_may_be_larger_than_one_statement(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(statements, "MAX_STATEMENT_BYTES", 1000)
    batch = {number: message("x" * (number % 700)) for number in range(1, 100)}
    executed: list[str] = []
    with opened(path) as store:
        store.write(Batch(1, rows={Table.HELD: {7: Row((1, 1, 1))}}))
        store._connection.set_trace_callback(executed.append)
        store.write(Batch(2, rows={Table.MESSAGE: batch, Table.HELD: {7: None}}, clock=CLOCK))
        store._connection.set_trace_callback(None)
        assert dict(store.read(Table.MESSAGE)) == batch
        assert list(store.read(Table.HELD)) == []
    assert sum(text.startswith("REPLACE INTO message") for text in executed) > 4
    assert executed.count("BEGIN IMMEDIATE") == executed.count("COMMIT") == 1


@pytest.mark.parametrize("count", [1, 2, 3, 4, 5, 6, 7, 97, 383, 384, 511, 512, 513, 1000, 1025])
def test_batch_of_any_size_is_written_and_deleted_exactly(path: Path, count: int) -> None:
    """Statements are made for powers of two: what does not fill one leaves no rows behind."""
    rows = {number: message(f"{number}") for number in range(1, count + 1)}
    held = {number: Row((number, 1, number)) for number in rows}
    with opened(path) as store:
        store.write(Batch(1, rows={Table.MESSAGE: rows, Table.HELD: held}))
        assert dict(store.read(Table.MESSAGE)) == rows
        assert dict(store.read(Table.HELD)) == held
        assert len(list(statements.batch_statements(Batch(1, rows={Table.HELD: held})))) <= 4
        store.write(Batch(2, rows={Table.MESSAGE: dict.fromkeys(rows), Table.HELD: {count: None}}))
        assert list(store.read(Table.MESSAGE)) == []
        assert [number for number, _ in store.read(Table.HELD)] == list(range(1, count))


@pytest.mark.parametrize(
    "at_once", [1000, statements.MAX_STATEMENT_BYTES], ids=["several statements", "one statement"]
)
def test_a_batch_that_fails_leaves_nothing(path: Path, monkeypatch: pytest.MonkeyPatch, at_once: int) -> None:
    monkeypatch.setattr(statements, "MAX_STATEMENT_BYTES", at_once)
    batch = {number: message("x" * 700) for number in range(1, 10)}
    with opened(path) as store:
        put(store, 1, message("before"))
        with pytest.raises(StoreError, match=re.escape(str(path))):
            store.write(Batch(2, rows={Table.MESSAGE: {**batch, 10: Row((object(),) * 5, (b"", b""))}}))
        assert dict(store.read(Table.MESSAGE)) == {1: message("before")}
        store.write(Batch(3, rows={Table.MESSAGE: batch}))
        assert dict(store.read(Table.MESSAGE)) == batch
    assert repair.verify(str(path)).facts


def test_read_is_a_consistent_snapshot(path: Path) -> None:
    with opened(path) as store:
        for number in range(1, 300):
            put(store, number, message("x" * 100))
        reading = iter(store.read(Table.MESSAGE))
        next(reading)
        store.write(Batch(1, rows={Table.MESSAGE: dict.fromkeys(range(100, 300))}))
        assert sum(1 for _ in reading) == 298
        assert sum(1 for _ in store.read(Table.MESSAGE)) == 99


def test_another_thread_can_write(path: Path) -> None:
    with opened(path) as store:
        thread = threading.Thread(target=put, args=(store,))
        thread.start()
        thread.join(WAIT)
        assert [number for number, _ in store.read(Table.MESSAGE)] == [1]


# ---- how durable


@pytest.mark.parametrize(
    ("lowest", "asked", "level"),
    [
        (Fsync.NORMAL, Fsync.NEVER, 1),
        (Fsync.NORMAL, Fsync.NORMAL, 1),
        (Fsync.NORMAL, Fsync.ALWAYS, 2),
        (Fsync.NEVER, Fsync.NEVER, 0),
        (Fsync.NEVER, Fsync.NORMAL, 1),
        (Fsync.NEVER, Fsync.ALWAYS, 2),
    ],
)
def test_each_batch_sets_its_own_fsync_level(path: Path, lowest: Fsync, asked: Fsync, level: int) -> None:
    with opened(path, lowest) as store:
        for fsync in (Fsync.NEVER, asked, Fsync.ALWAYS, asked):
            put(store, fsync=fsync)
            found = store._connection.execute("PRAGMA synchronous").fetchone()[0]
            assert found == (level if fsync is asked else max(fsync, lowest))


def test_stop_always_syncs(path: Path) -> None:
    store = SqliteStore(str(path), Fsync.NEVER)
    store.open()
    put(store)
    executed: list[str] = []
    store._connection.set_trace_callback(executed.append)
    store.close()
    clean = next(number for number, text in enumerate(executed) if "'clean', 1" in text)
    assert "PRAGMA synchronous = FULL" in executed[:clean]


class Unable:
    """A connection that cannot do what begins with *words*."""

    def __init__(self, db: sqlite3.Connection, words: str) -> None:
        self._db, self._words = db, words

    def __getattr__(self, name: str) -> Any:
        return getattr(self._db, name)

    def execute(self, sql: str, *parameters: Any) -> sqlite3.Cursor:
        if sql.startswith(self._words):
            error = sqlite3.OperationalError("disk I/O error")
            error.sqlite_errorname = "SQLITE_IOERR_FSYNC"
            raise error
        return self._db.execute(sql, *parameters)


@pytest.mark.parametrize("words", ["REPLACE INTO message", "PRAGMA wal_checkpoint"])
def test_after_a_sync_that_failed_the_wal_is_written_again(
    path: Path, monkeypatch: pytest.MonkeyPatch, words: str, caplog: pytest.LogCaptureFixture
) -> None:
    """It says the same before and after, but the next sync has something to write."""
    written: list[tuple[str, int]] = []
    monkeypatch.setattr(sqlite, "CHECKPOINT_PAGES", 1)
    with opened(path) as store:
        put(store)
        db, store._db = store._connection, Unable(store._connection, words)  # type: ignore[assignment]
        try:
            put(store, 2)
        except StoreError as error:
            assert words.startswith("REPLACE")
            assert "disk I/O error" in str(error)
        else:
            assert "WAL checkpoint failed: disk I/O error" in caplog.text
        store._db = db
        write, commit = os.pwrite, store._write

        def pwrite(fd: int, data: bytes, at: int) -> int:
            written.append((os.readlink(f"/proc/self/fd/{fd}"), len(data)))
            assert os.pread(fd, len(data), at) == data
            return write(fd, data, at)

        monkeypatch.setattr(sqlite.os, "pwrite", pwrite)
        monkeypatch.setattr(store, "_write", lambda batch: (written.append(("commit", 0)), commit(batch)))
        size = os.path.getsize(f"{path}-wal")
        for number in (3, 4):
            put(store, number)
        assert written == [(f"{path}-wal", size), ("commit", 0), ("commit", 0)], "once, and before"
    assert numbers(path) == ([1, 3, 4] if words.startswith("REPLACE") else [1, 2, 3, 4])


def test_the_wal_does_not_grow_for_ever(path: Path) -> None:
    with opened(path) as store:
        for number in range(1, 4000):
            put(store, number % 100 + 1, message("x" * 3000))
        assert os.path.getsize(f"{path}-wal") < 10_000_000


@pytest.mark.parametrize(("stride", "is_copied"), [(0, False), (1000, True)], ids=["same rows", "new rows"])
def test_rewritten_pages_do_not_hasten_a_checkpoint(path: Path, stride: int, is_copied: bool) -> None:
    """A checkpoint copies each page once, however often the WAL has it."""
    with opened(path) as store:
        size = path.stat().st_size
        for batch in range(80):
            rows = {batch * stride + number: message("x" * 40) for number in range(1, 1000)}
            store.write(Batch(batch + 1, rows={Table.MESSAGE: rows}))
        assert (path.stat().st_size > size) == is_copied


@pytest.mark.parametrize("step", [1, 2, 64, 1000], ids=lambda step: f"every {step}")
def test_wal_growth_estimate_is_close_to_the_real_size(
    path: Path, monkeypatch: pytest.MonkeyPatch, step: int
) -> None:
    """Rows that are near to each other share pages; those that are far apart do not."""
    monkeypatch.setattr(sqlite, "CHECKPOINT_PAGES", 1 << 30)
    with opened(path) as store:
        rows = {number: message("x" * 40) for number in range(1, 20_000)}
        store.write(Batch(1, rows={Table.MESSAGE: rows}))
        pages, counted = os.path.getsize(f"{path}-wal") // 4096, store._wal_pages
        rows = {number: message("y" * 40) for number in range(1, 20_000, step)}
        store.write(Batch(2, rows={Table.MESSAGE: rows}))
        pages, counted = os.path.getsize(f"{path}-wal") // 4096 - pages, store._wal_pages - counted
    assert pages / 2 < counted < pages * 4


# ---- when it cannot be written


@pytest.fixture
def full_volume(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(system, "volume_space", lambda folder: (8 << 20, 0))


@pytest.mark.usefixtures("full_volume")
def test_full_disk_is_distinguished_from_other_errors(path: Path) -> None:
    with opened(path) as store:
        with pytest.raises(StoreError, match="full") as caught:
            put(store, 1, message("x" * 5_000_000))
        assert caught.value.full
        put(store, 3)
        assert [number for number, _ in store.read(Table.MESSAGE)] == [3]
        assert "probe" not in sqlite.read_meta(store._connection)
    with closing(sqlite3.connect(path)) as db:
        assert db.execute("SELECT count(*) FROM meta WHERE key = 'probe'").fetchone() == (0,)


@pytest.mark.usefixtures("full_volume")
def test_stop_after_a_failed_write_is_marked_unclean(path: Path) -> None:
    with opened(path) as store, pytest.raises(StoreError):
        put(store, 1, message("x" * 5_000_000))
    with closing(sqlite3.connect(path)) as db:
        assert sqlite.read_meta(db)["clean"] == 0


def test_write_lock_of_another_program_is_reported(path: Path) -> None:
    with opened(path) as store, closing(sqlite3.connect(path, isolation_level=None)) as other:
        other.execute("BEGIN IMMEDIATE")
        with pytest.raises(StoreError, match="locked by another program; close that") as caught:
            put(store)
        assert not caught.value.full
        other.execute("ROLLBACK")
        put(store)
        assert [number for number, _ in store.read(Table.MESSAGE)] == [1]


def test_read_only_file_is_reported(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As it is for whoever is not root."""
    write_fixed(path)
    monkeypatch.setattr(sqlite.os, "open", os.open)
    open_it = sqlite.connect
    monkeypatch.setattr(sqlite, "connect", lambda path, mode="rwc": open_it(path, "ro"))
    with pytest.raises(StoreError, match="must exist and be writable"):
        SqliteStore(str(path)).open()


def test_close_is_safe_twice_and_before_open(path: Path) -> None:
    store = SqliteStore(str(path))
    store.close()
    store.open()
    store.close()
    store.close()
    with pytest.raises(StoreError, match="is not open"):
        put(store)


def test_sample_store_contains_its_declared_rows(path: Path) -> None:
    write_fixed(path)
    assert found_in(path) == as_found(FIXED)
