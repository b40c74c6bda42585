"""The pipeline in a session that others use, on a platform without a cache, and over damaged files."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
from pyspark.sql import SparkSession

from spark.errors import Refused
from spark.session import settings_of, temporary_settings
from tests.spark.decoding import NOON
from tests.spark.lake import Lake


def test_other_threads_keep_their_settings_during_a_step(spark, tmp_path):
    pipeline = Lake(spark, tmp_path).pipeline()
    with (
        temporary_settings(spark, {"spark.sql.session.timeZone": "Asia/Tokyo"}),
        ThreadPoolExecutor() as pool,
    ):
        before = settings_of(spark)
        with pipeline.step():
            hour = pool.submit(lambda: spark.sql("SELECT hour(timestamp_seconds(0))").first()[0])
            assert (hour.result(), settings_of(spark)) == (9, before)
    assert pipeline.table("gold/latest").sparkSession is spark


@pytest.mark.full
def test_the_callers_session_stays_the_active_one(spark, tmp_path):
    """Spark looks for data sources, such as `mqtt`, in the active session."""
    lake = Lake(spark, tmp_path, "delta")
    for hour in range(2):
        lake.publish(("t", "1"), at=NOON + hour * 3600 * 10**6)
    lake.decode()
    assert SparkSession.active() is spark
    assert [row["hour"] for row in lake.rows("points")] == [12, 13]


@pytest.mark.full
def test_the_callers_sql_sees_each_update_on_a_platform_without_a_cache(spark, tmp_path):
    lake = Lake(spark, tmp_path, database="uncached")
    with mock.patch.object(type(spark.range(0)), "persist", side_effect=RuntimeError("not supported")):
        for value in (1, 2):
            lake.publish(("zigbee2mqtt/a", {"t": value}))
            assert lake.pipeline().run(lake.log)["ok"]
            assert spark.sql("SELECT number FROM uncached.gold_latest").collect() == [(value,)]


@pytest.mark.full
@pytest.mark.parametrize(
    ("name", "remedy"),
    [("bronze/messages", "ingest the log again"), ("silver/points", "--redo"), ("gold/values", "its table")],
)
def test_a_damaged_file_is_named_with_a_remedy(spark, tmp_path, name, remedy):
    lake = Lake(spark, tmp_path / "my gold")
    lake.publish(("t", "1"))
    pipeline = lake.decode()
    pipeline.update_sensors()
    [file] = (lake.out / name).rglob("*.parquet")
    data = file.read_bytes()
    file.write_bytes(data[:4] + b"\xff" * 600 + data[604:])
    with pytest.raises(Refused, match=remedy) as caught:
        pipeline.report()
    assert f"cannot read {file}" in str(caught.value) and caught.value.code == 3
    if name == "silver/points":
        file.unlink()
        pipeline.redo()
    else:
        shutil.rmtree(lake.out / name if name == "gold/values" else lake.out)
    report = lake.pipeline().run(lake.log)
    assert report["ok"] and report["values"]["total"] == 1
