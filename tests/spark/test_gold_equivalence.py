"""The tables of gold, computed with Arrow, equal the Spark queries and the tables of earlier releases."""

import shutil

import pyarrow.dataset
import pytest
from pyspark.sql import functions as F

from spark import ingest
from spark.gold import audit, delivery, traffic
from spark.gold.refresh import Gold
from spark.silver.tables import read_wide, rules_in
from spark.tables import bronze
from spark.tools.logfiles import write_log
from spark.tools.samples import Options, records
from tests.spark.lake import Lake
from tests.spark.test_release_tables import release  # noqa: F401

HLL = "publishers_sketch"  # Java and C++ lay out equal sketches differently


def comparable(table):
    def plain(value):
        return round(value, 2) if isinstance(value, float) else value

    rows = table.select(sorted(set(table.column_names) - {HLL})).to_pylist()
    return sorted(repr({name: plain(value) for name, value in row.items()}) for row in rows)


@pytest.mark.parametrize("release", ["0.2.0"], indirect=True)
def test_released_tables_are_computed_again_with_the_same_rows(release):  # noqa: F811
    old = shutil.copytree(release / "parquet" / "gold", release / "old")
    gold = Gold(lambda: None, release / "parquet")
    gold.refresh()
    assert gold.computed
    for name in (
        "rates",
        "topic_hours",
        "client_hours",
        "top",
        "topics",
        "clients",
        "blocks/messages",
        "series",
    ):
        before, after = (pyarrow.dataset.dataset(each / name).to_table() for each in (old, gold.path))
        assert before.column_names == after.column_names
        assert comparable(before) == comparable(after), name


@pytest.mark.full
def test_arrow_and_spark_compute_the_same(spark, tmp_path):
    options = Options(messages=3000, devices=30, duration=5 * 3600, deliveries=0.5)
    write_log(records(options), tmp_path / "log")
    out = tmp_path / "out"
    assert (
        ingest.run_local(ingest.parser().parse_args(f"--log {tmp_path}/log --out {out} --once".split())) == 0
    )
    Lake(None, out).decode()
    gold = Gold(lambda: None, out)
    gold.refresh()
    gold.session = spark
    messages, events = (bronze(spark, out, kind) for kind in ("messages", "events"))
    minutes = traffic.client_minutes(messages)
    clients, topics = traffic.client_hours(minutes), traffic.topic_hours(messages)
    expected = {
        "rates": traffic.rates(minutes),
        "client_hours": clients,
        "topic_hours": topics,
        "top": traffic.top(topics, clients),
        "topics": traffic.topics(topics),
        "clients": traffic.clients(clients, events),
        "blocks/events": audit.blocks(events),
        "latency": delivery.latency(events),
        "drops": delivery.drops(events, messages),
        "late": delivery.late((rule, read_wide(spark, out, rule)) for rule in rules_in(out)),
    }
    for name, query in expected.items():
        found = gold.read(name)
        assert dict(found.dtypes) == dict(query.dtypes), name
        assert comparable(found.toArrow()) == comparable(query.toArrow()) != [], name
    both = gold.read("rates").select(HLL).union(expected["rates"].select(HLL))
    [[publishers]] = both.agg(F.hll_sketch_estimate(F.hll_union_agg(HLL))).collect()
    assert publishers == messages.select("client_id").distinct().count()
