"""Tables, checkpoints and rules written by each release; see data/make_release_tables.py."""

import json
import shutil
import tarfile
from itertools import count
from pathlib import Path

import duckdb
import pytest

from spark import __main__ as command
from spark.errors import Refused
from spark.silver.tables import read_wide
from tests.spark.decoding import NOON, SECOND
from tests.spark.filters import check_filters
from tests.spark.lake import Lake, is_killed

pytestmark = pytest.mark.filterwarnings("ignore:The pyarrow engine:DeprecationWarning")

FULL = pytest.mark.full
# The points of 0.1.0 had `mode_2` in the place of `mode`.
NEW_RESULTS = {0: {"temperature": 21, "Mode": 1, "mode": 2}, 4: {"temperature": 21.5, "mode": "eco"}}
NEW_RESULTS |= {5: {"temperature": 22, "humidity": 40}, 6: "not JSON", 7: {"speed": -3, "level": -4}}
RELEASES = [
    pytest.param(version, layout, marks=() if (version, layout) == ("0.3.0", "delta") else FULL)
    for version in ("0.1.0", "0.2.0", "0.3.0", "0.4.0")
    for layout in ("parquet", "delta")
]


def extract(name, folder):
    with tarfile.open(Path(__file__).parent / "data" / f"{name}.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(folder)


def unpack(spark, folder, version, layout):
    extract(f"release-{version}", folder)
    (folder / layout).rename(folder / "out")
    return Lake(spark, folder, rules=folder / "rules.toml")


def check_continued(lake, before):
    assert lake.offsets("bronze/messages") == [*range(8)]
    assert lake.results() == {offset: each for offset, each in before.items() if offset < 5} | NEW_RESULTS
    found = [(value["temperature"], value["Mode"], value["mode_2"]) for value in lake.values("zigbee")]
    assert found == [(21, 1, "2"), (21.5, None, "eco"), (22, None, None)]
    birth, data = lake.values("sparkplug")
    assert (birth["timestamp"].hour, birth["metrics"][0]["number"], data["seq_error"]) == (12, -1, None)


@pytest.mark.parametrize(("version", "layout"), RELEASES)
def test_tables_continue_with_every_row_once(spark, tmp_path, version, layout):
    lake = unpack(spark, tmp_path, version, layout)
    before = lake.results()
    lake.decode()
    check_continued(lake, before)
    if layout == "delta":
        check_filters(lake.out / "silver" / "points", 20)
    else:
        query = f"SELECT sum(value.temperature) FROM '{lake.out}/silver/zigbee/**/*.parquet'"
        assert duckdb.sql(query).fetchall() == [(64.5,)]


@FULL
@pytest.mark.parametrize(("version", "layout"), [each.values for each in RELEASES])
def test_one_command_continues_and_the_audit_passes(spark, tmp_path, monkeypatch, version, layout):
    lake = unpack(spark, tmp_path, version, layout)
    if version == "0.1.0":
        old = read_wide(spark, lake.out, "zigbee").collect()
        assert sorted(row.value.temperature for row in old) == [21, 21.5, 22]
    monkeypatch.chdir(tmp_path)
    assert command.main(["--log", "log", "--out", "out", "--schemas", "rules.toml", "--format", "json"]) == 0
    counts = json.loads((tmp_path / "report.json").read_text())["decoding"]
    assert (counts["bronze"], counts["pending"], counts["failed_hours"]) == (8, 0, [])
    assert len(lake.rows("gold/readings")) == len(lake.rows("silver/points"))
    assert sum(row["points"] for row in lake.rows("gold/facts")) == len(lake.rows("silver/points"))
    assert 22 in [row["number"] for row in lake.rows("gold/latest") if row["field"] == "temperature"]
    lake.pipeline(rules=None).redo()
    assert lake.results()[2] == {"value": "unavailable"}
    assert lake.balance() == (7, 1, 0)


@FULL
@pytest.mark.parametrize(
    ("version", "layout"), [("0.1.0", "parquet"), ("0.1.0", "delta"), ("0.3.0", "parquet")]
)
def test_a_kill_during_the_upgrade_loses_nothing(spark, tmp_path, version, layout):
    """Each run is killed one step later than the last."""
    lake = unpack(spark, tmp_path, version, layout)
    before = lake.results()
    for step in count():
        if not is_killed(lake.decode, step):
            break
    assert step >= 3
    check_continued(lake, before)


@FULL
def test_gold_keeps_its_columns_and_rows(spark, tmp_path):
    lake = unpack(spark, tmp_path, "0.3.0", "parquet")
    names = ("rates", "topic_hours", "client_hours", "top", "topics", "clients", "late", "blocks/messages")

    def read(name):
        ignored = ("publishers_sketch", "bits", "deleted")
        rows = (
            {key: each for key, each in row.items() if key not in ignored}
            for row in lake.rows(f"gold/{name}")
        )
        return sorted((sorted(row.items()) for row in rows), key=str)

    before = {name: read(name) for name in names}
    lake.pipeline().report()
    assert {name: read(name) for name in names} == before


@FULL
def test_a_delta_table_that_was_killed_before_its_first_commit_is_recognized(spark, tmp_path):
    lake = unpack(spark, tmp_path, "0.3.0", "delta")
    before = lake.results()
    shutil.rmtree(lake.out / "quarantine" / "payloads" / "_delta_log")
    lake.decode()
    check_continued(lake, before)


@pytest.mark.parametrize("is_interrupted", [False, pytest.param(True, marks=FULL)])
def test_sensor_tables_gain_their_columns_and_keep_the_step_from_a_deleted_day(
    spark, tmp_path, is_interrupted
):
    extract("sensors-0.5.0", tmp_path)
    lake = Lake(spark, tmp_path)
    last = NOON // SECOND + 2 * 86_400
    resent, new = ("meter", {"ts": last, "kwh": 109}), ("meter", {"ts": last + 300, "kwh": 113})
    lake.publish(resent, new, at=(last + 300) * SECOND, node="n2")
    pipeline = lake.decode()
    for step in count(0, 9) if is_interrupted else ():
        if not is_killed(pipeline.update_sensors, step):
            break
    pipeline.update_sensors()
    names = ("topic", "count", "increase", "assumed_resets", "mean_by_time")
    found = [[row[name] for name in names] for row in lake.rows("gold/intervals") if row["field"] == "kwh"]
    assert sorted(found) == [["meter", 1, 7, 0, 107], ["meter", 2, 6, 0, 111]]


@pytest.mark.parametrize("layout", ["parquet", pytest.param("delta", marks=FULL)])
def test_totals_are_corrected_and_checksums_leave_the_tags(spark, tmp_path, layout):
    def total(field, column):
        return sum(row[column] for row in lake.rows("gold/intervals") if row["field"] == field)

    def tags():
        return [str(row["tags"]) for row in lake.rows("silver/points") if row["field"] == "pieces"]

    extract("meters-0.6.0", tmp_path)
    (tmp_path / layout).rename(tmp_path / "out")
    lake = Lake(spark, tmp_path)
    assert total("energy", "increase") == 54
    events = (("line", {"ts": NOON // SECOND, "pieces": 1, "seq": seq}) for seq in (1, 2, 3))
    lake.publish(*events, at=NOON + 900 * SECOND, node="n2")
    pipeline = lake.decode()
    pipeline.update_sensors()
    assert (total("energy", "increase"), total("pieces", "sum")) == (3, 3)
    assert tags() == ["None"] * 4


@pytest.mark.parametrize("layout", ["parquet", pytest.param("delta", marks=FULL)])
def test_totals_with_a_rate_gain_their_unexplained_steps_without_a_new_message(spark, tmp_path, layout):
    extract("rates-0.7.0", tmp_path)
    (tmp_path / layout).rename(tmp_path / "out")
    lake = Lake(spark, tmp_path, rules=tmp_path / "rules.toml")
    released = {
        name: set(lake.rows(name)[0]) for name in ("gold/intervals", "gold/sensor_days", "gold/latest")
    }
    [doubt] = lake.decode().update_sensors()["doubts"]
    assert doubt["figures"] == ['"kwh" of dipped: counted 310, but the meter moved by 10']
    for name, columns in released.items():
        rows = lake.rows(name)
        assert columns - {"assumed_step", "assumed", "partial_reset", "typical_step"} < set(rows[0])
        totals = [row for row in rows if row["field"] == "kwh"]
        assert [sum(row[each] for row in totals) for each in ("increase", "unexplained")] == [320, -300]
        assert {row["unexplained"] for row in rows if row["field"] == "watts"} == {None}


@pytest.mark.parametrize(
    "made_with", ["plain", pytest.param("zone", marks=FULL), pytest.param("rules", marks=FULL)]
)
def test_the_figures_of_0_15_are_corrected_by_the_usual_run(spark, tmp_path, made_with):
    extract("home-0.15.0", tmp_path)
    (tmp_path / made_with).rename(tmp_path / "out")
    lake = Lake(spark, tmp_path)
    options = {"plain": {}, "zone": {"zone": "America/New_York"}, "rules": {"rules": tmp_path / "rules.toml"}}
    if made_with != "plain":
        with pytest.raises(Refused, match=f"decoded with `{made_with}`"):
            lake.decode()
    lake.decode(**options[made_with]).update_sensors()
    intervals = lake.rows("gold/intervals")
    assert {row["event_time"].hour for row in intervals} == {12}
    # 0.15.0 took the inverter's night for a reset.
    assert max(row["increase"] or 0 for row in intervals if row["series"] == "inverter") < 1
    assert sum(row["sum"] for row in intervals if row["field"] == "pieces") == 22
    latest = {row["field"]: row for row in lake.rows("gold/latest")}
    assert (latest["fuel"]["number"], latest["aenergy.total"]["meter"]) == (63, "counter")
    assert "fleet" not in {row["rule"] for row in intervals}
