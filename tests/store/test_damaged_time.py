"""A stored time that cannot be right is ignored, and the data is kept."""

import sqlite3
from contextlib import closing

import pytest

from broker.runtime.store_time import NOTE_KEY, Steps, encode_note
from tests.support.peer import Clock, memory_broker, run_async

SET_META = "UPDATE meta SET value = ? WHERE key = ?"
SET_NOTE = "UPDATE note SET value = ? WHERE key = ?"


@pytest.mark.parametrize(
    ("statement", "values"),
    [
        (SET_META, (1e300, "time")),
        (SET_META, (1e300, "wall")),
        (SET_NOTE, (encode_note(1e300, Steps()), NOTE_KEY)),
        (SET_NOTE, (encode_note(0, Steps(((1 << 63) - 1,), (0, 0))), NOTE_KEY)),
    ],
    ids=["time", "wall", "shift", "step"],
)
@run_async
async def test_broker_starts_with_an_impossible_time(tmp_path, statement, values):
    wall = Clock(1.7e9)
    options = {"store": tmp_path / "db", "clock": Clock(), "wall": wall}
    async with memory_broker(**options) as broker:
        await broker.publish("t", b"kept", qos=1, retain=True)
        if "wall" not in values:  # the stored wall time matters only without a note
            wall.now += 3600  # makes the broker write its note
            await broker.sweep()
    with closing(sqlite3.connect(tmp_path / "db")) as db, db:
        assert db.execute(statement, values).rowcount == 1
    async with memory_broker(**options) as broker:
        wall.now += 3600
        await broker.sweep()
        assert (await broker.get_retained("t")).payload == b"kept"
