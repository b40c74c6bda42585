"""An update leaves the stored rows alone where it can, and gives the tables of a run over all messages."""

import random
import shutil
from datetime import UTC, datetime
from itertools import pairwise

import pytest

from spark.gold.tables import SENSOR_TABLES
from tests.spark.decoding import NOON, SECOND
from tests.spark.journey import continue_sensors
from tests.spark.lake import Lake

FULL = pytest.mark.full
NOW = NOON // SECOND
UNSET = "1970-01-01T00:00:09Z"


def files(lake, name):
    return set((lake.out / "gold" / name).rglob("*.parquet"))


def check_against_one_batch(lake):
    def tables():
        return {name: sorted(map(str, lake.rows(f"gold/{name}"))) for name in SENSOR_TABLES}

    updated = tables()
    shutil.rmtree(lake.out / "gold")
    lake.pipeline().update_sensors()
    for name, rows in tables().items():
        assert updated[name] == rows, name


def test_new_late_and_repeated_readings_leave_the_other_files_alone(spark, tmp_path, monkeypatch):
    monkeypatch.setattr("spark.tables.parquet.MERGED_FILE_ROWS", 4)
    lake = Lake(spark, tmp_path)
    history = [(topic, {"ts": NOW - 600 * age, "v": 900 - age}) for topic in "ab" for age in range(24)]
    lake.publish(*history, ("unset", {"ts": UNSET, "v": 1}), ("opc", {"q": 0}))
    lake.decode().update_sensors()
    before = {name: files(lake, name) for name in ("readings", "values", "intervals")}
    lake.publish(history[0], ("a", {"ts": NOW + 1, "v": 903}), ("b", {"ts": NOW - 599, "v": 0}))
    lake.publish(("unset", {"ts": UNSET, "v": 2}), *[("opc", {"q": 1})] * 2, ("new", "open"))
    lake.decode().update_sensors()
    assert before["readings"] < files(lake, "readings")
    assert len(before["values"] & files(lake, "values")) >= 10
    assert before["intervals"] & files(lake, "intervals")
    check_against_one_batch(lake)


@FULL
@pytest.mark.parametrize("table", ["parquet", "delta"])
def test_shuffled_batches_give_the_tables_of_one_batch(spark, tmp_path, monkeypatch, table):
    monkeypatch.setattr("spark.tables.parquet.MERGED_FILE_ROWS", 20)
    rng = random.Random(table)
    messages = []
    for topic in ("zigbee2mqtt/plug", "a", "b", "c"):
        time = NOW - 28 * 86_400
        for level in range(1000, 1060):
            time += rng.choice([0, 1, 200, 200, 700, 20_000])
            stamp = datetime.fromtimestamp(time, UTC).isoformat()
            energy = rng.choice([level] * 8 + [0, 0, 3, 9000, "unavailable"])
            messages += [(topic, {"last_seen": stamp, "energy": energy})] * rng.choice([1, 1, 2])
    rng.shuffle(messages)
    lake = Lake(spark, tmp_path, table)
    for number, (start, end) in enumerate(pairwise((0, 150, -12, -5, -2, None))):
        before = files(lake, "readings")
        lake.publish(*messages[start:end], at=NOON + number * 1800 * SECOND)
        lake.decode().update_sensors()
        assert before < files(lake, "readings")
    lake.pipeline().compact("0s")
    assert len(files(lake, "readings")) == 3
    check_against_one_batch(lake)


@FULL
def test_mixed_series_are_those_of_one_batch(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    rng = random.Random(1)
    for batch in range(5):
        for number in range(12 * batch, 12 * batch + 12):
            second = NOW + 5000 * number
            messages = {
                "units": {"ts": second - rng.choice([0, 90_000]), "value": 1000 + number, "unit": "Wh"},
                "rooms": {"room": rng.choice("ab") if batch else "a", "t": 20.5 + number},
                "stuck": {"ts": min(second, NOW + 5000 * 25) if batch < 4 else second, "t": 1.5 + number},
            }
            if number == 30:
                messages["units"]["unit"] = "kWh"
            lake.publish(*messages.items(), at=second * SECOND)
        lake.decode().update_sensors()
    check_against_one_batch(lake)


@FULL
@pytest.mark.parametrize("change", ["an earlier original", "a clock that is set", "redo"])
def test_stored_readings_are_corrected(spark, tmp_path, change):
    lake = Lake(spark, tmp_path)
    timed = ("a", {"ts": NOW, "v": 5})
    lake.publish(timed, ("b", {"ts": UNSET, "v": 1}), at=NOON + 9 * SECOND)
    lake.decode().update_sensors()
    before = lake.rows("gold/readings")
    rules = []
    if change == "an earlier original":
        lake.publish(timed, node="n2")
    elif change == "a clock that is set":
        lake.publish(("b", {"ts": NOW - 2000, "v": 2}), at=NOON + 10 * SECOND)
    else:
        rules = [{"name": "auto", "filter": "#", "format": "auto", "faults": [5]}]
        lake.pipeline(*rules).redo()
    lake.decode(*rules).update_sensors()
    assert any(row not in lake.rows("gold/readings") for row in before)
    check_against_one_batch(lake)


@FULL
def test_an_append_does_not_hide_that_another_program_removed_points(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    lake.publish(("a", 1))
    lake.decode().update_sensors()
    for file in (lake.out / "silver/points").rglob("*.parquet"):
        file.unlink()
    lake.publish(("a", 2))
    lake.decode().update_sensors()
    assert not lake.pipeline().report()["ok"]
    assert [row["sum"] for row in lake.rows("gold/intervals")] == [2]


@FULL
def test_parquet_tables_of_a_database_gain_columns_and_readings(spark, tmp_path):
    continue_sensors(Lake(spark, tmp_path, database="appending"))
