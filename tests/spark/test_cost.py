"""Jobs and table writes make up the fixed cost of a run, and can be counted exactly."""

import pytest

from benchmarks.spark_sensors import Site


@pytest.mark.full
def test_a_routine_update_writes_only_the_sensor_tables(spark, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("benchmarks.spark_sensors.build", lambda _: spark)
    site = Site()
    bulk = site.bulk(1200)
    update = site.update()
    plain = site.plain()
    assert (bulk.writes, update.writes) == (8, 6)
    assert 0 < plain.jobs < bulk.jobs <= 12 and update.jobs <= 19
    assert site.totals()[1] == 5 * 1300
