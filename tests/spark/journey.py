"""Everything that the pipeline does to its tables, for any format and place.

As a program, this takes the folder for the log and JSON with the arguments for `Pipeline`.
"""

import json
import sys
from pathlib import Path
from unittest import mock

import pytest
from pyspark.sql import SparkSession

from spark.errors import Foreign
from spark.gold.sensors import Sensors
from spark.gold.tables import SENSOR_TABLES
from spark.silver.tables import Silver
from spark.tables.lake import DERIVED
from tests.spark.decoding import NOON, SECOND, sparkplug
from tests.spark.lake import Lake, is_killed

HOUR = 3600 * SECOND
DAY = 24 * HOUR
PLANT = {"name": "plant", "filter": "plant/+", "format": "json"}
EDGE = {"name": "edge", "filter": "spBv1.0/#", "format": "sparkplug"}
METER = {"name": "meter", "filter": "meter", "format": "json", "schema": "kw SMALLINT"}


def travel(lake):
    lake.publish(("plant/old", {"t": 1}), sparkplug("NBIRTH", "birth"), at=NOON - 3 * DAY)
    lake.publish(("plant/oven", {"t": 20}), ("plant/oven", "{"), ("meter", {"kw": 4}), ("plant/x", {}))
    lake.decode(PLANT, EDGE)

    # A new field, with a name that Delta stores only with column mapping; then a kill between two tables.
    lake.publish(("plant/oven", {"t": 21, "door state": "open"}), sparkplug("NDATA", "gzip"))
    assert is_killed(lambda: lake.decode(PLANT, EDGE), 0, "after one table")
    lake.decode(PLANT, EDGE)

    # A wider type, and a rule for a topic that had none.
    lake.publish(("plant/fridge", {"t": 4.5}), at=NOON + HOUR)
    pipeline = lake.decode(PLANT, EDGE, METER)
    pipeline.compact("0s")
    results = lake.results()
    assert results.pop(1)["p"] == 1
    assert results == {
        0: {"t": 1},
        2: {"t": 20},
        3: "not JSON",
        4: {"kw": 4},
        6: {"t": 21, "door state": "open"},
        7: {"p": 2.5},
        8: {"t": 4.5},
    }
    found = [value and (value["t"], value["door state"]) for value in lake.values("plant")]
    assert found == [(1, None), (20, None), None, (21, "open"), (4.5, None)]
    report = pipeline.report()
    assert report["ok"] and report["totals"]["messages"] == 9
    assert report["decoding"] == {
        "bronze": 9,
        "decoded": 8,
        "quarantined": 1,
        "unmatched": 0,
        "pending": 0,
        "failed_hours": [],
    }

    assert pipeline.delete(topics="plant/oven") == {"messages": 3, "events": 0}
    assert pipeline.delete(before="2026-11-27") == {"messages": 2, "events": 0}
    assert lake.results() == {4: {"kw": 4}, 7: {"p": 2.5}, 8: {"t": 4.5}}
    assert sorted(row.number for row in pipeline.table("gold/latest").collect()) == [2.5, 4, 4.5]
    topics = {row["topic"] for row in pipeline.table("gold/topics").collect()}
    assert topics == {"meter", "plant/x", "plant/fridge", "spBv1.0/g/NDATA/e"}
    [audit] = pipeline.table("gold/audit").collect()
    assert (audit["ok"], audit["first"], audit["last"], audit["deleted"]) == (True, 2, 8, 3)
    if database := lake.settings.get("database"):
        query = f"SELECT max(value.t), count(*) FROM {database}.silver_plant WHERE date = '2026-11-27'"
        assert tuple(lake.spark.sql(query).first()) == (4.5, 2)


def continue_sensors(lake):
    """In a database, a sensor table of an earlier release gains its columns, and then takes new readings."""
    pipeline = lake.pipeline()
    name = f"{lake.settings['database']}.gold_latest"
    latest = SENSOR_TABLES["latest"]
    lake.spark.sql(f"DROP TABLE IF EXISTS {name}")
    earlier = {"latest": latest._replace(columns=latest.columns.partition(", topic")[0])}
    lake.publish(("plant/gas", {"t": 700}), at=NOON + HOUR)
    with (
        mock.patch.dict(SENSOR_TABLES, earlier),
        mock.patch("spark.gold.sensors.LAYOUT", None),
        lake.decode(PLANT, EDGE, METER).step(),
        pipeline.lake.locked(DERIVED),
    ):
        Sensors(pipeline.lake, Silver(pipeline.lake)).refresh()
    assert "topic" not in lake.spark.table(name).columns
    for level in (701, 703):
        lake.publish(("plant/gas", {"t": level}), at=NOON + HOUR)
        lake.decode(PLANT, EDGE, METER).update_sensors()

    def of_gas(table, *columns):
        return sorted(pipeline.table(table).where("topic = 'plant/gas'").select(*columns).collect())

    assert of_gas("gold/latest", "number", "readings") == [(703, 3)]
    assert of_gas("gold/intervals", "count", "increase") == [(3, 3)]
    assert of_gas("gold/readings", "number") == [(700,), (701,), (703,)]


def respect_deletion_vectors(lake):
    """With Delta's jar, a row that a user has deleted stays deleted, and the audit misses it."""
    pipeline = lake.pipeline(PLANT, EDGE, METER)
    points = f"{lake.settings['database']}.silver_points"
    lake.publish(("plant/a", {"t": 20}), ("plant/b", {"t": 9999}), at=NOON + 2 * HOUR)
    lake.publish(("meter", {"kw": 5}), at=NOON + 2 * HOUR)
    assert pipeline.run(lake.log)["ok"]
    lake.spark.sql(f"ALTER TABLE {points} SET TBLPROPERTIES ('delta.enableDeletionVectors' = true)")
    lake.spark.sql(f"ALTER TABLE {points} ADD COLUMN site STRING COMMENT 'where'")
    lake.spark.sql(f"DELETE FROM {points} WHERE number = 9999")
    pipeline.redo(["meter"])
    report = pipeline.report()
    assert not report["ok"] and max(each["max"] for each in report["values"]["series"]) == 20
    assert lake.spark.table(points).schema["site"].metadata["comment"] == "where"


def respect_other_tables(lake, format):
    """A user's table that takes the name of a gold table is refused. Once it is gone, gold is rebuilt."""
    pipeline = lake.pipeline()
    pipeline.report()
    name = f"{lake.settings['database']}.gold_values"
    count = lake.spark.table(name).count()
    lake.spark.sql(f"DROP TABLE {name}")
    lake.spark.sql(f"CREATE TABLE {name} USING {format} AS SELECT 'mine' note, 7 id")
    for job in (pipeline.report, lambda: lake.pipeline().ingest(lake.log)):
        with pytest.raises(Foreign, match=name):
            job()
    assert lake.spark.table(name).collect() == [("mine", 7)]
    lake.spark.sql(f"DROP TABLE {name}")
    pipeline.report()
    assert lake.spark.table(name).count() == count > 0


if __name__ == "__main__":
    session = SparkSession.builder.getOrCreate()
    session.sparkContext.setLogLevel("ERROR")
    lake = Lake(session, Path(sys.argv[1]), **json.loads(sys.argv[2]))
    travel(lake)
    if "database" in lake.settings:
        is_delta = "Delta" in session.conf.get("spark.sql.extensions")
        respect_other_tables(lake, "delta" if is_delta else "iceberg")
        if is_delta:
            respect_deletion_vectors(lake)
        continue_sensors(lake)
