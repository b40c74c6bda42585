"""Back up a store in use, and shrink its WAL afterwards."""

import asyncio
import os
import sqlite3
from contextlib import closing

import pytest

from broker import Broker
from broker.cli.main import main
from tests.store.contents import write_fixed
from tests.support.peer import run_async


def query(path, sql):
    with closing(sqlite3.connect(path)) as db:
        rows = db.execute(sql).fetchall()
        db.commit()
    return rows


@run_async
async def test_backup_under_load_is_complete_and_private(tmp_path):
    store, copy = str(tmp_path / "broker.db"), str(tmp_path / "copy.db")
    async with Broker(listen=[], store=store) as broker, asyncio.timeout(60):
        for number in range(20):
            await broker.publish(f"big/{number}", bytes(1_000_000), qos=1, retain=True)
        await broker.publish("last", "before the backup", qos=1, retain=True)
        backup = asyncio.create_task(asyncio.to_thread(main, ["store", "backup", store, copy]))
        while not backup.done():
            await broker.publish("load", "x", qos=1, retain=True)
    assert backup.result() == 0
    assert [path.name for path in tmp_path.glob("copy*")] == ["copy.db"]
    assert os.stat(copy).st_mode == os.stat(store).st_mode
    assert main(["store", "verify", copy]) == 0
    async with Broker(listen=[], store=copy) as restored, asyncio.timeout(60):
        assert (await anext(aiter(restored.subscribe("last")))).payload == b"before the backup"


@pytest.mark.parametrize(
    ("target", "error"),
    [("broker.db", "already exists"), ("missing/copy.db", "No such file"), ("copy.db", "broker.db: damaged")],
)
def test_failed_backup_leaves_no_file(tmp_path, capsys, target, error):
    store = tmp_path / "broker.db"
    write_fixed(store)
    with store.open("r+b") as file:
        file.seek(4096 * 5)
        file.write(b"\xff" * 4096)
    before = set(tmp_path.iterdir())
    assert main(["store", "backup", str(store), str(tmp_path / target)]) == 1
    assert error in capsys.readouterr().err
    assert set(tmp_path.iterdir()) == before


@run_async
async def test_wal_shrinks_after_a_long_read(tmp_path):
    store = str(tmp_path / "broker.db")
    async with Broker(listen=[], store=store) as broker:
        with closing(sqlite3.connect(store, isolation_level=None)) as reader:
            reader.execute("BEGIN")
            reader.execute("SELECT * FROM meta").fetchall()
            for _ in range(50):
                await broker.publish("t", bytes(1_000_000), qos=1, retain=True)
            assert os.path.getsize(store + "-wal") > 50_000_000
        for _ in range(300):
            await broker.publish("t", "small", qos=1, retain=True)
        assert os.path.getsize(store + "-wal") <= 32 << 20
