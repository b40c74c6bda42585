"""The tables in each format and place that needs no further jar. test_deployments.py has the others."""

import uuid

import pytest

from tests.spark.decoding import RULE
from tests.spark.journey import travel
from tests.spark.lake import Lake

FULL = pytest.mark.full


@FULL
@pytest.mark.parametrize("table", ["parquet", "delta"])
def test_in_a_folder(spark, tmp_path, table):
    travel(Lake(spark, tmp_path / ("my läke +{x}" + "[1]" * (table == "parquet")), table))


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


@FULL
def test_gold_is_registered_again_without_a_report(spark, tmp_path):
    lake = Lake(spark, tmp_path, database="forgetful")
    lake.publish(("t", "1"))
    lake.pipeline().run(lake.log)
    spark.sql("DROP TABLE forgetful.gold_values")
    lake.decode()
    assert spark.sql("SELECT sum FROM forgetful.gold_values").collect() == [(1,)]
