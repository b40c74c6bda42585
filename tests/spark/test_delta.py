"""Without Delta's jar, the pipeline honours a table's features, or refuses and changes nothing."""

import json
import os
import random

import pytest
from deltalake import DeltaTable, Field, TableFeatures

from spark import compact
from spark.errors import Refused
from spark.silver.tables import read_wide
from spark.storage import list_files
from spark.tables import LINES_TABLE
from spark.tables.delta_rs import DeltaRsTable
from tests.spark.decoding import NOON, RULE, SECOND
from tests.spark.filters import check_filters
from tests.spark.lake import Lake

pytestmark = pytest.mark.filterwarnings("ignore:The pyarrow engine:DeprecationWarning")

FULL = pytest.mark.full
AUTO = {"name": "auto", "filter": "#", "format": "auto"}


@pytest.fixture
def lake(spark, tmp_path):
    return Lake(spark, tmp_path, "delta")


def delta(lake, name):
    return DeltaTable(lake.out / "silver" / name)


def test_deletion_vectors_are_refused_before_anything_changes(lake):
    lake.publish(("t", "20"))
    pipeline = lake.decode(RULE)
    delta(lake, "points").alter.add_feature(
        TableFeatures.DeletionVectors, allow_protocol_versions_increase=True
    )
    before = list_files(lake.out)
    for job in (pipeline.redo, pipeline.decode, pipeline.report, pipeline.compact):
        with pytest.raises(Refused, match=r"points uses the Delta feature deletionVectors.*Delta's jar"):
            job()
    assert {
        name for name in list_files(lake.out).keys() ^ before.keys() if not name.endswith(".lock")
    } == set()


@FULL
def test_read_wide_refuses_deletion_vectors(lake):
    lake.publish(("t", "20"))
    lake.decode(RULE)
    delta(lake, "r").alter.add_feature(TableFeatures.DeletionVectors, allow_protocol_versions_increase=True)
    with pytest.raises(Refused, match="r uses the Delta feature deletionVectors"):
        read_wide(lake.spark, lake.out, "r")


@FULL
def test_added_columns_and_comments_survive(lake):
    lake.publish(("a", {"v": 1}), ("b", {"v": 2}))
    lake.decode(RULE | {"filter": "a"}, AUTO)
    for name in ("points", "r"):
        delta(lake, name).alter.add_columns([Field("site", "string")])
        delta(lake, name).alter.set_column_metadata("topic", {"comment": "where"})
        delta(lake, name).update({"site": "'north'"})
    lake.publish(("a", {"v": 1.5}))
    lake.decode(RULE | {"filter": ["a", "b"]}, AUTO)
    for name, of_moved in (("points", "north"), ("r", None)):
        assert [row["site"] for row in lake.rows(name)] == ["north", of_moved, None]
        assert '"comment":"where"' in delta(lake, name).schema().to_json()


@FULL
def test_a_constraint_stops_the_batch_until_it_is_dropped(lake):
    lake.publish(("t", "20"))
    lake.decode(RULE)
    delta(lake, "points").alter.add_constraint({"sane": "number < 100"})
    lake.publish(("t", "850"))
    with pytest.raises(OSError, match=r"(?s)cannot write .*silver/points.*850"):
        lake.decode(RULE)
    assert (lake.offsets("silver/points"), lake.offsets("r")) == ([0], [0])
    delta(lake, "points").alter.drop_constraint("sane")
    lake.decode(RULE)
    assert lake.values("r") == [20, 850]


@FULL
def test_an_append_only_table_keeps_its_type_and_goes_on(lake):
    lake.publish(("t", {"v": 1}))
    lake.decode(RULE)
    delta(lake, "r").alter.set_table_properties({"delta.appendOnly": "true"})
    lake.publish(("t", {"v": 5.5, "w": 2}))
    pipeline = lake.decode(RULE)
    found = [(row["value"], row["extra"]) for row in lake.rows("r")]
    assert found == [({"v": 1, "w": None}, None), ({"v": None, "w": 2}, '{"v":5.5,"w":2}')]
    version = delta(lake, "points").version()
    for job in (
        pipeline.redo,
        lambda: pipeline.delete(topics="t"),
        lambda: pipeline.delete(before="2030-01-01"),
    ):
        with pytest.raises(Refused, match=r"silver/r has delta\.appendOnly"):
            job()
    assert delta(lake, "points").version() == version


@FULL
def test_a_new_rule_does_not_stop_append_only_tables(lake, capsys):
    lake.publish(("t", "1"))
    lake.decode(AUTO)
    delta(lake, "points").alter.set_table_properties({"delta.appendOnly": "true"})
    lake.publish(("t", "2"))
    lake.decode(RULE, AUTO)
    assert "The new rules apply to new messages" in capsys.readouterr().err
    assert (lake.values("auto"), lake.values("r")) == (["1"], [2])
    delta(lake, "points").alter.set_table_properties({"delta.appendOnly": "false"})
    lake.decode(RULE, AUTO)
    assert (lake.values("auto"), lake.values("r")) == ([], [1, 2])


@FULL
def test_partitions_come_from_the_log(lake):
    for hour in range(2):
        lake.publish(("t", str(hour)), at=NOON + hour * 3600 * SECOND)
    lake.pipeline().ingest(lake.log, kinds=["messages"])
    bronze = lake.out / "bronze" / "messages"
    commit = max((bronze / "_delta_log").glob("*.json"))
    actions = [json.loads(line) for line in commit.read_text().splitlines()]
    for number, action in enumerate(each for each in actions if "add" in each):
        (bronze / f"x+{number} y").mkdir()
        (bronze / action["add"]["path"]).rename(bronze / f"x+{number} y" / "data.parquet")
        action["add"]["path"] = f"x+{number}%20y/data.parquet"
    commit.write_text("".join(json.dumps(action) + "\n" for action in actions))
    lake.decode(RULE)
    assert [(row["hour"], row["value"]) for row in lake.rows("r")] == [(12, 0), (13, 1)]


@FULL
def test_restoring_points_fails_the_audit(lake):
    for number in range(2):
        lake.publish(("t", str(number)))
        pipeline = lake.decode(RULE)
    assert pipeline.report()["ok"]
    delta(lake, "points").restore(delta(lake, "points").version() - 1)
    assert not pipeline.report()["ok"]
    pipeline.redo()
    assert lake.balance() == (2, 0, 0)


@FULL
def test_a_new_key_leaves_the_files_alone(lake):
    files = set()
    for device in "abc":
        lake.publish(("t", {"Zb": {device: {"t": [1]}}}))
        pipeline = lake.decode(RULE)
        assert files < (files := set(delta(lake, "r").file_uris()))
    pipeline.compact("0s")
    found = [{name: each["t"] for name, each in value["Zb"].items() if each} for value in lake.values("r")]
    assert found == [{"a": [1]}, {"b": [1]}, {"c": [1]}]


@FULL
def test_compaction_deletes_replaced_files_after_their_retention(lake):
    lake.publish(("t", "1"), ("t", "2"))
    lake.decode(RULE, max_records=1)
    replaced = delta(lake, "points").file_uris()
    for file in replaced:
        os.utime(file, (1e9, 1e9))
    assert compact.main(["--out", str(lake.out)]) == 0
    assert len(replaced) == 2 and all(map(os.path.exists, replaced))
    delta(lake, "points").alter.set_table_properties(
        {"delta.deletedFileRetentionDuration": "interval 0 hours"}
    )
    assert compact.main(["--out", str(lake.out)]) == 0
    assert not any(map(os.path.exists, replaced))
    assert lake.offsets("silver/points") == [0, 1]


@FULL
def test_filters_of_other_readers_match_the_plain_rows(lake):
    rng = random.Random(1)
    choices = {"n": [1, 2.5, -3], "state": ["ON", "OFF", "é"], "at": [NOON + 1, NOON - 7 * SECOND]}
    for _ in range(12):
        keys = rng.sample(sorted(choices), rng.randint(1, 3))
        lake.publish((rng.choice("ab"), {key: rng.choice(choices[key]) for key in keys}))
    lake.decode(RULE | {"event_time": {"path": "at", "unit": "us"}}, max_records=2)
    check_filters(lake.out / "silver" / "points", 100)


@pytest.mark.parametrize("name", ["a[1]", "a|b", "my%20data", "a\\b"])
def test_a_path_that_delta_rs_would_misread_is_refused(tmp_path, name):
    with pytest.raises(Refused, match="rename"):
        DeltaRsTable(None, LINES_TABLE, tmp_path / name, None)


@pytest.mark.parametrize("name", ["my data", "100%"])
def test_a_space_or_a_lone_percent_sign_is_accepted(tmp_path, name):
    assert not DeltaRsTable(None, LINES_TABLE, tmp_path / name, None).exists()
