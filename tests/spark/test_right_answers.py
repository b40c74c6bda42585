"""Other tools read the same rows from the tables, and progress survives copies and expired history."""

import json
import operator
import os
import random
import shutil
import time
from datetime import UTC, datetime, timedelta
from itertools import islice

import duckdb
import pyarrow.compute as pc
import pytest
from deltalake import DeltaTable

from spark import compact, ingest, tables
from spark.errors import Refused
from spark.session import why
from spark.silver import scan
from spark.silver.tables import POINTS, points_table, wide_table
from spark.tools.logfiles import write_log
from spark.tools.samples import Options, messages, records
from tests.spark.bronze import NOON, SECOND
from tests.spark.lake import Lake
from tests.spark.test_payloads import RULE

pytestmark = pytest.mark.filterwarnings("ignore:The pyarrow engine:DeprecationWarning")

OPERATORS = {"=": operator.eq, "!=": operator.ne, "<": operator.lt, ">=": operator.ge, ">": operator.gt}


def varied_points(folder):
    rng = random.Random(1)
    lake = Lake(None, folder, "delta")
    for _ in range(8):
        choices = {"n": [1, 2.5, -3], "state": ["ON", "OFF", "é"], "at": [NOON + 1, NOON - 7 * SECOND]}
        payloads = [
            {key: rng.choice(choices[key]) for key in rng.sample(sorted(choices), rng.randint(1, 3))}
            for _ in range(rng.randint(1, 2))
        ]
        lake.publish(*((rng.choice("ab"), json.dumps(each)) for each in payloads))
        lake.decode(RULE | {"event_time": {"path": "at", "unit": "us"}})
    return lake


def random_filters(rows, count):
    """Yield a column, an operator, a value, and the rows that pass."""
    rng = random.Random(2)
    for _ in range(count):
        column = rng.choice(["text", "text", "event_time", "number", "topic", "offset", "field"])
        value = rng.choice([row[column] for row in rows])
        sign = "IS NULL" if value is None else rng.choice(list(OPERATORS))
        if value is None:
            passed = [row for row in rows if row[column] is None]
        else:
            passed = [row for row in rows if row[column] is not None and OPERATORS[sign](row[column], value)]
        yield column, sign, value, identities(passed)


def identities(rows):
    return sorted((row["offset"], row["field"]) for row in rows)


def check_filters(lake, count=40):
    delta = DeltaTable(lake.out / "silver" / "points")
    points = delta.to_pyarrow_dataset()
    for column, sign, value, expected in random_filters(lake.rows("silver/points"), count):
        where = pc.field(column).is_null() if value is None else OPERATORS[sign](pc.field(column), value)
        assert identities(points.to_table(filter=where).to_pylist()) == expected, where
        query = f'SELECT "offset", field FROM points WHERE "{column}" {sign}'
        found = duckdb.execute(query) if value is None else duckdb.execute(f"{query} ?", [value])
        assert sorted(found.fetchall()) == expected, where
        if value is not None:
            assert identities(delta.to_pandas(filters=[(column, sign, value)]).to_dict("records")) == expected


def test_filters_on_delta_tables_match_the_plain_rows(tmp_path):
    check_filters(varied_points(tmp_path))


@pytest.mark.full
def test_filters_in_spark_match_the_plain_rows(spark, tmp_path):
    lake = varied_points(tmp_path)
    points = points_table(lake.out).read(spark, POINTS)
    for column, sign, value, expected in random_filters(lake.rows("silver/points"), 20):
        where = points[column].isNull() if value is None else OPERATORS[sign](points[column], value)
        assert identities(points.where(where).collect()) == expected


def expire_history(path):
    old = time.time() - 40 * 86_400
    for file in (path / "_delta_log").iterdir():
        os.utime(file, (old, old))
    delta = DeltaTable(path)
    delta.alter.set_table_description("a commit without progress")
    delta.create_checkpoint()
    delta.cleanup_metadata()
    assert not (path / "_delta_log" / f"{1:020}.json").exists()


def test_expired_delta_history_neither_repeats_nor_loses_messages(tmp_path):
    lake = Lake(None, tmp_path, "delta")
    for number in range(4):
        lake.publish(("t", str(number)))
        if number < 3:
            lake.decode(RULE)
    for name in ("silver/points", "bronze/messages"):
        expire_history(tmp_path / name)
    lake.decode(RULE)
    assert lake.values("r") == [0, 1, 2, 3]
    expire_history(tmp_path / "silver" / "points")
    shutil.rmtree(tmp_path / "silver" / "points" / "_batches")
    with pytest.raises(Refused, match="no longer says which messages are decoded"):
        lake.decode(RULE)


def ingested(folder, layout="parquet"):
    write_log(islice(messages(Options()), 24), folder / "log", node="n", epoch=1, gz=False)
    flags = f"--log {folder}/log --out {folder}/out --once --kind messages --max-records 2 --table {layout}"
    assert ingest.run_local(ingest.parser().parse_args(flags.split())) == 0
    return Lake(None, folder / "out", layout)


@pytest.mark.parametrize("layout", ["parquet", "delta"])
def test_decoding_needs_neither_file_times_nor_a_listing_of_bronze(tmp_path, monkeypatch, layout):
    lake = ingested(tmp_path, layout)
    for second, file in enumerate(sorted(lake.out.rglob("*.json"))):
        os.utime(file, (time.time() + second,) * 2)
    with monkeypatch.context() as patch:
        patch.delattr(scan.FooterCache, "_listed")
        lake.decode()
    assert sum(lake.balance()) == len(lake.rows("bronze/messages")) == 24


def test_a_glob_never_sees_a_row_twice_during_compaction(spark, tmp_path, monkeypatch):
    lake = Lake(None, tmp_path)
    for _ in range(4):
        lake.publish(("t", "1"))
    seen = []

    def look(name):
        query = f"""SELECT "offset" FROM '{tmp_path}/bronze/messages/**/*.parquet'"""
        seen.append(duckdb.sql(query).fetchall())

    for module in (compact, tables):
        monkeypatch.setattr(module, "crash_point", look)
    [table] = compact.tables_below(tmp_path)
    [work] = compact.plan(table, datetime.now(UTC) + timedelta(days=36_500))
    assert compact.compact(spark, table, work)
    assert len(seen) > 5 and len(seen[-1]) == 4
    assert all(len(set(rows)) == len(rows) for rows in seen)


def test_a_new_key_leaves_the_files_of_a_delta_table_alone(tmp_path):
    lake = Lake(None, tmp_path, "delta")
    files = set()
    for device in "abc":
        lake.publish(("t", json.dumps({"Zb": {device: {"t": 1}}})))
        lake.decode(RULE)
        assert files < (files := set(wide_table(tmp_path, "r").files()))

    def devices():
        rows = DeltaTable(tmp_path / "silver" / "r").to_pyarrow_dataset().to_table()
        rows = rows.sort_by("offset")["value"].to_pylist()
        return [{name: each["t"] for name, each in row["Zb"].items() if each} for row in rows]

    assert devices() == [{"a": 1}, {"b": 1}, {"c": 1}]
    DeltaTable(tmp_path / "silver" / "r").optimize.compact()
    lake.publish(("t", '{"Zb":{"a":{"t":1.5}}}'))
    lake.decode(RULE)
    assert devices() == [{"a": 1}, {"b": 1}, {"c": 1}, {"a": 1.5}]


def test_a_failed_task_names_the_cause_and_the_file(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    lake.publish(*(("t", str(number)) for number in range(200)))
    [file] = tmp_path.rglob("part-*")
    file.write_bytes(b"PAR1" + b"\xff" * 200 + file.read_bytes()[204:])
    with pytest.raises(Exception, match="cannot read") as caught:
        lake.decode(RULE)
    assert f"cannot read {file}: " in why(caught.value)


def test_a_source_returns_the_columns_of_a_given_schema(spark, tmp_path):
    from spark.source import register

    register(spark)
    write_log(records(Options(messages=5)), tmp_path, node="n", epoch=1, gz=False)
    rows = spark.read.format("mqttlog").schema("payload binary, topic string").load(str(tmp_path)).collect()
    assert len(rows) >= 5 and all("/" in row.topic and len(row) == 2 for row in rows)
    with pytest.raises(Exception, match="payload is binary"):
        spark.read.format("mqttlog").schema("payload string").load(str(tmp_path)).collect()


@pytest.mark.full
def test_filter_pushdown_reads_an_intact_hour_of_a_log_with_a_gap(spark, tmp_path):
    from spark.source import register

    register(spark)
    write_log(records(Options(messages=400, duration=4 * 3600)), tmp_path, node="n", epoch=1, gz=False)
    expected = spark.read.format("mqttlog").load(str(tmp_path)).where("hour = 20").count()
    next(tmp_path.glob("**/kind=messages/*/hour=21/*.jsonl")).unlink()
    setting = "spark.sql.python.filterPushdown.enabled"
    spark.conf.set(setting, "true")
    try:
        rows = spark.read.format("mqttlog").option("filterPushdown", True).load(str(tmp_path))
        assert rows.where("date = '2026-11-27' AND hour = 20").count() == expected > 0
    finally:
        spark.conf.unset(setting)
