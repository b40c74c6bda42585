"""The tables in each format and place that needs no further jar. test_deployments.py has the others."""

import uuid

import pytest

from spark.maintenance import delete_days
from tests.spark.decoding import NOON, RULE
from tests.spark.journey import DAY, travel
from tests.spark.lake import Lake

FULL = pytest.mark.full


@FULL
@pytest.mark.parametrize("table", ["parquet", "delta"])
def test_in_a_folder(spark, tmp_path, table):
    travel(Lake(spark, tmp_path / ("my läke +{x}" + "[1]" * (table == "parquet")), table))


@FULL
def test_in_a_catalog(spark, tmp_path):
    travel(Lake(spark, tmp_path, database=f"iot_{uuid.uuid4().hex}"))


@FULL
@pytest.mark.parametrize("table", [None, "parquet"])
def test_in_a_bucket_without_a_connector(spark, tmp_path, s3_url, table):
    travel(Lake(spark, tmp_path, table, out=f"{s3_url}/my läke"))


@FULL
def test_in_a_file_system_of_the_session(spark, tmp_path):
    """Hadoop's view file system gives a local folder another scheme, which Python cannot open."""
    spark.conf.set("fs.viewfs.mounttable.test.link./data", tmp_path.as_uri())
    spark.sparkContext._jsc.hadoopConfiguration().set(
        "fs.viewfs.mounttable.test.link./data", tmp_path.as_uri()
    )
    lake = Lake(spark, tmp_path, out="viewfs://test/data/tables")
    lake.source = "viewfs://test/data/log"
    travel(lake)


@pytest.mark.full
def test_a_catalog_that_forgot_its_tables_is_told_again(spark, tmp_path):
    """The default catalog of a notebook's session ends with the session."""
    database = f"iot_{uuid.uuid4().hex}"
    lake = Lake(spark, tmp_path, database=database)
    lake.publish(("t", {"a": 1}))
    lake.decode(RULE)
    for table in spark.sql(f"SHOW TABLES IN {database}").where("NOT isTemporary").collect():
        spark.sql(f"DROP TABLE {database}.{table.tableName}")
    lake.decode(RULE)
    assert spark.sql(f"SELECT value.a FROM {database}.silver_r").collect() == [(1,)]
    assert spark.sql(f"SELECT count(*) FROM {database}.silver_points").collect() == [(1,)]
    assert spark.sql(f"SELECT count(*) FROM {database}.quarantine_unmatched").collect() == [(0,)]


def test_old_days_and_a_device_are_deleted_from_a_catalog(spark, tmp_path):
    lake = Lake(spark, tmp_path, database="deleting")
    lake.publish(("old", "1"), at=NOON - 2 * DAY)
    lake.publish(("private", "2"), ("kept", "3"))
    pipeline = lake.decode(RULE)
    with pipeline.step():  # unlike Pipeline.delete, this leaves gold to the next step
        assert delete_days(pipeline.lake, "2026-11-27", dry_run=False) == {"messages": 1, "events": 0}
    assert pipeline.delete(topics="private") == {"messages": 1, "events": 0}
    for name in ("bronze_messages", "silver_points", "gold_topics"):
        assert spark.table(f"deleting.{name}").select("topic").dropna().collect() == [("kept",)]
    assert spark.sql("SELECT ok, deleted FROM deleting.gold_audit").collect() == [(True, 1)]


@FULL
def test_gold_is_registered_again_without_a_report(spark, tmp_path):
    lake = Lake(spark, tmp_path, database="forgetful")
    lake.publish(("t", "1"))
    lake.pipeline().run(lake.log)
    spark.sql("DROP TABLE forgetful.gold_values")
    lake.decode()
    assert spark.sql("SELECT sum FROM forgetful.gold_values").collect() == [(1,)]
