"""The store's use of disk space: its reserve, the parts of an oversized batch, and a file that shrinks."""

from __future__ import annotations

import os
import random
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from broker.runtime import system
from broker.store import sqlite, vacuum
from broker.store.base import Batch, Row, Table
from broker.store.repair import compact, verify
from broker.store.repair.recovery import salvage
from broker.store.splitting import final_deletions
from tests.store.contents import FORMATS, PAGE, found_in, message, opened, put, spoil, write_store

KIB, MIB, TIB = 1 << 10, 1 << 20, 1 << 40


@pytest.mark.parametrize(
    ("volume_bytes", "data_bytes", "reserve_bytes"),
    [(TIB, 0, 2 * MIB), (TIB, 6 * MIB, 8 * MIB), (40 * MIB, 6 * MIB, 5 * MIB)],
)
@pytest.mark.parametrize("has_fallocate", [True, False])
def test_reserve_grows_with_the_store(
    path: Path,
    monkeypatch: pytest.MonkeyPatch,
    volume_bytes: int,
    data_bytes: int,
    reserve_bytes: int,
    has_fallocate: bool,
) -> None:
    monkeypatch.setattr(system, "volume_space", lambda folder: (volume_bytes, volume_bytes))
    if not has_fallocate:
        monkeypatch.delattr(os, "posix_fallocate", raising=False)
    with opened(path) as store:
        put(store, 1, message("x" * data_bytes))
        store.maintain(is_idle=True)
        assert data_bytes < store.disk.used_bytes < data_bytes + 256 * KIB
    reserve = os.stat(f"{path}-reserve")
    assert reserve.st_blocks * 512 >= reserve.st_size == reserve_bytes


@pytest.mark.parametrize("name_length", [1000, 10_000])
def test_figures_keep_up_with_new_sessions_on_a_full_volume(
    path: Path, monkeypatch: pytest.MonkeyPatch, name_length: int
) -> None:
    monkeypatch.setattr(system, "volume_space", lambda folder: (40 * MIB, 0))
    session = Row(("device", "u" * name_length, 5, 3600, 1, 0, None, None, 0, None))
    with opened(path) as store:
        used_before, room_before = store.disk.used_bytes, store.disk.room_bytes
        for count in range(1, 300_000 // name_length):
            store.write(Batch(count, rows={Table.SESSION: {count: session}}))
            uncounted_bytes = used_before + count * name_length - store.disk.used_bytes
            assert uncounted_bytes < max(room_before, store.disk.room_bytes) // 6


def delivery(session: int, message_id: int) -> Row:
    return Row((session, message_id, 1, 0, 0, "", "", 0, 0))


def part(first: int, count: int) -> Row:
    return Row((1, 10, first, count, 0))


M, D, P, R = Table.MESSAGE, Table.DELIVERY, Table.PART, Table.RUN
STORED = {
    M: {number: message() for number in (2, 4, 6)},
    D: {3: delivery(1, 2)},
    Table.HELD: {5: Row((1, 1, 4))},
    Table.RETAINED: {7: Row((6,))},
    R: {10: Row((9, "sender", 0, 0, 0), (b"packets",))},
    P: {11: part(0, 9)},
    Table.BACKLOG: {25: Row((2, 4, 0, 301, 1, 0, 0, "", "", "", "", None))},
}


@pytest.mark.parametrize(
    ("changes", "early"),
    [
        pytest.param({D: {3: None}, M: {2: None}}, [3, 2], id="acknowledged"),
        pytest.param(
            {D: {3: None, 31: delivery(1, 30)}, M: {2: None, 30: message()}}, [3, 2], id="and a new one"
        ),
        pytest.param({D: {3: None, 30: delivery(2, 2)}}, [], id="redistributed"),
        pytest.param({P: {11: None}, R: {10: None}}, [11, 10], id="run acknowledged"),
        pytest.param({P: {11: None, 15: part(4, 5)}}, [], id="run split"),
        pytest.param({P: {11: None}, R: {10: None}, D: {19: delivery(1, 30)}}, [], id="run expanded"),
        pytest.param({Table.BACKLOG: {25: None}}, [25], id="backlog deleted"),
        pytest.param({Table.BACKLOG: {25: None}, P: {31: Row((2, 30, 0, 1, 0))}}, [], id="backlog merged"),
        pytest.param({Table.HELD: {5: None}, M: {4: None}}, [], id="released to a queue"),
        pytest.param({Table.RETAINED: {7: None}, M: {6: None}}, [7, 6], id="retained deleted"),
        pytest.param({Table.RETAINED: {7: Row((30,))}, M: {6: None}}, [], id="retained replaced"),
    ],
)
def test_only_final_deletions_go_ahead_of_their_batch(
    path: Path, changes: dict[Table, dict[int, Row | None]], early: list[int]
) -> None:
    write_store(path, STORED)
    deleted: list[int] = []
    with opened(path) as store, closing(sqlite3.connect(path)) as db:
        for table, rows in final_deletions(db, Batch(1, rows=changes)):
            store.write(Batch(1, rows={table: rows}))
            deleted += rows
    assert deleted == early


@pytest.mark.parametrize(
    ("free_mib", "returned_mib"),
    [
        pytest.param([9, 9, 9, 9], 8, id="unused"),
        pytest.param([9, 0, 9, 0, 9, 0, 9, 0], 0, id="steady traffic"),
        pytest.param([9, 4, 9, 4, 9, 4, 9, 4], 3, id="partly reused"),
        pytest.param([9, 9, 9, 0], 0, id="needed again"),
        pytest.param([0, 9], 0, id="just freed"),
    ],
)
def test_only_space_that_stays_unused_is_returned(free_mib: list[int], returned_mib: int) -> None:
    surplus = vacuum.Surplus()
    for step, size in enumerate(free_mib):
        surplus.observe(size * MIB, step * vacuum.UNUSED_SECONDS / 2)
    assert surplus.size == returned_mib * MIB


def test_file_shrinks_in_steps_and_can_be_salvaged(
    path: Path, new: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(vacuum, "UNUSED_SECONDS", 0)
    monkeypatch.setattr(sqlite, "MEASURE_SECONDS", 0)
    rows = {
        M: {number: message(f"{number:8}" * 5000) for number in range(1, 301)},
        Table.RETAINED: {1000 + number: Row((number,)) for number in range(201, 301)},
    }
    for number, row in rows[M].items():
        rows[M][number] = row._replace(values=(str(number), *row.values[1:]))
    write_store(path, rows, {M: dict.fromkeys(range(1, 201))})
    expected = found_in(path)
    with opened(path) as store:
        for _ in range(1000):
            before = path.stat().st_size
            store.maintain(is_idle=True)
            assert before - path.stat().st_size <= 2 * vacuum.MAX_STEP_BYTES + PAGE
        assert path.stat().st_size <= store.disk.used_bytes + vacuum.KEPT_FREE_BYTES
    assert verify(str(path)).problems == []
    assert found_in(path) == expected
    for page in (1, 2, 822):  # the schema and both pointer maps
        spoil(path, page, random.Random(page))
    assert salvage(str(path), str(new)).lost == []
    assert found_in(new) == expected
    assert can_shrink(new)


def can_shrink(path: Path) -> bool:
    with closing(sqlite3.connect(path)) as db:
        return vacuum.can_shrink(db)


@pytest.mark.parametrize("version", [1, 2, 3])
@pytest.mark.parametrize("is_large", [False, True])
def test_older_file_learns_to_shrink(
    path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    version: int,
    is_large: bool,
) -> None:
    shutil.copy(FORMATS / f"{version}.db", path)
    if is_large:
        monkeypatch.setattr(vacuum, "MAX_CONVERTED_BYTES", 0)
    with opened(path):
        pass
    assert can_shrink(path) != is_large
    assert ("pybroker store compact" in caplog.text) == is_large
    rows = found_in(path)
    compact(str(path))
    assert can_shrink(path)
    assert found_in(path) == rows


def test_volume_that_fills_beside_an_idle_store_limits_its_next_commit(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sqlite, "MEASURE_SECONDS", 0.0)
    with opened(path) as store:
        store.maintain(is_idle=True)
        monkeypatch.setattr(system, "volume_space", lambda folder: (40 * MIB, 0))
        store.maintain(is_idle=True)
        monkeypatch.setattr(store._headroom, "measure_if_tight", lambda db: None)
        put(store, 1, message("x"))
        assert store._connection.execute("PRAGMA max_page_count").fetchone()[0] * PAGE < 4 * MIB
