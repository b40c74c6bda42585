"""Silver as a whole: batches, changing types, other readers, crashes, decoding again, and the audit."""

import json
import shutil
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from itertools import count

import duckdb
import pandas
import pyarrow as pa
import pytest
from deltalake import DeltaTable
from pyarrow import parquet

from spark import compact
from spark.silver import scan, transaction, worker
from spark.silver.tables import POINTS, points_table, read_wide, wide_table
from spark.storage import locate
from spark.tools.samples import Options, messages
from tests.spark.bronze import NOON, SECOND, gap, message, said
from tests.spark.lake import Lake
from tests.spark.test_payloads import RULE, SPARKPLUG, sparkplug

HOUR = 3600 * SECOND


@pytest.fixture(params=["parquet", "delta"])
def lake(request, tmp_path):
    return Lake(None, tmp_path, request.param)


def printed(capsys):
    return [json.loads(line) for line in capsys.readouterr().out.splitlines()]


def test_batches_follow_each_other_and_are_bounded(lake, capsys):
    decoder = lake.decoder(RULE, max_records=4)
    assert not decoder.step()
    lake.put(said(0, "t", "0"), said(1, "$SYS/x", "1"))
    lake.put(said(2, "t", b"\xff"), gap(3, 40))
    lake.put(said(0, "t", "4", epoch=101))
    assert [decoder.step(), decoder.step(), decoder.step()] == [True, True, False]
    first, second = printed(capsys)
    assert (first["batch"], first["rows"], first["bad"], first["unmatched"]) == (0, 3, 1, 1)
    assert first["reasons"] == {"r": {"not UTF-8": 1}}
    assert first["end"] == second["start"] == {"n1": {"e": 100, "o": 4}}
    assert lake.balance() == (2, 1, 1)


def test_other_tools_read_one_table_after_types_change(lake, capsys):
    odd = {"T": 5, "é,;{}()=\n`": 6}
    for hour, payload in enumerate(
        [17, {"t": 21, "s": 1}, {"t": 21.5}, {"t": 7}, {"s": "off", "": 1, **odd}]
    ):
        lake.publish(("t", json.dumps(payload)), at=NOON + hour * HOUR)
        lake.decode(RULE)
    assert [line["schemas"].get("r", {}).get("version") for line in printed(capsys)] == [1, 2, 3, None, 4]
    path = lake.out / "silver" / "r"
    if lake.layout == "delta":
        frame = DeltaTable(path).to_pyarrow_dataset().to_table().to_pandas()
    else:
        frame = pandas.read_parquet(path)
        query = f"SELECT value.t, value.s FROM '{path}/**/*.parquet' ORDER BY received_at"
        assert duckdb.sql(query).fetchall() == [
            (None, None),
            (21, "1"),
            (21.5, None),
            (7, None),
            (None, "off"),
        ]
    frame = frame.sort_values("offset")
    found = [(value["t"], value["s"], value["T_2"]) for value in frame["value"][1:]]
    assert found == [(21, "1", None), (21.5, None, None), (7, None, None), (None, "off", 5)]
    assert [extra and json.loads(extra) for extra in frame["extra"]] == [17, None, None, None, payload]


def test_changing_a_declared_schema_keeps_old_values(lake):
    lake.publish(("t", '{"a":1,"m":{"x":2}}'))
    lake.decode(RULE | {"schema": "a INT, m MAP<STRING, INT>"})
    lake.publish(("t", '{"a":2.5}'))
    lake.decode(RULE | {"schema": "a DOUBLE, local TIMESTAMP_NTZ"})
    found = [(row["value"]["a"], row["extra"]) for row in lake.rows("r")]
    assert found == [(1, '{"a":1,"m":{"x":2}}'), (2.5, None)]


def test_spark_decodes_and_reads_the_tables(spark, lake):
    lake.spark = spark
    schema = "a SHORT, d DEC(6,2), m MAP<STRING, STRUCT<`x y`: INTEGER>>"
    for number in (21, 21.5):
        lake.publish(("d", '{"a":1,"d":2.50,"m":{"k":{"x y":3}}}'), ("t", f'{{"t":{number},"T":1}}'))
        lake.decode(RULE | {"name": "d", "filter": "d", "schema": schema}, RULE)
    expected = {"a": 1, "d": Decimal("2.50"), "m": {"k": {"x y": 3}}}
    assert [row.value.asDict(True) for row in read_wide(spark, lake.out, "d").collect()] == [expected] * 2
    assert sorted(row.value.t for row in read_wide(spark, lake.out, "r").collect()) == [21, 21.5]
    points = points_table(lake.out).read(spark, POINTS).where("field = 't'")
    assert sorted(row.number for row in points.collect()) == [21, 21.5]


def test_results_do_not_depend_on_how_work_is_divided(tmp_path, monkeypatch):
    options = Options(messages=300, devices=20, broken=0.1, changes_at=150)
    rows = [message(offset, record) for offset, record in enumerate(messages(options))]
    whole, divided = Lake(None, tmp_path / "whole"), Lake(None, tmp_path / "divided")
    whole.put(*rows)
    whole.decode()
    for name in ("TASK_ROWS", "CHUNK_ROWS", "READ_ROWS"):
        monkeypatch.setattr(scan, name, 30)
    monkeypatch.setattr(worker, "BUFFERED_POINTS", 70)
    monkeypatch.setattr(worker, "ROW_GROUP_BYTES", 40_000)
    divided.put(*rows)
    divided.decode()
    assert divided.rows("silver/points") == whole.rows("silver/points")
    assert divided.balance() == whole.balance()
    assert len({parquet.read_schema(file) for file in wide_table(divided.out, "zigbee").files()}) == 1


@pytest.mark.parametrize("layout", [pytest.param("parquet", marks=pytest.mark.full), "delta"])
def test_compacted_tables_are_decoded_and_rewritten(shared_session, tmp_path, layout):
    lake = Lake(None, tmp_path, layout)
    for number in range(6):
        lake.publish(("t", '{"a":[1],"s":"x"}' if number < 5 else '{"a":[1.5]}'), ("t", "{"), ("$x", ""))
        if number < 3:
            lake.decode(RULE | {"tags": ["root"]})
    session = shared_session.get() if layout == "parquet" else None
    for table in compact.tables_below(lake.out):
        [work] = compact.plan(table, datetime.max.replace(tzinfo=UTC))
        assert compact.compact(session, table, work)
    lake.decode(RULE)
    assert lake.balance() == (6, 6, 6)
    assert lake.gold().quarantine() == [{"rule": "r", "reason": "not JSON", "count": 6}]
    lake.decoder(SPARKPLUG, RULE).redo(["plant"])
    assert [value["a"] for value in lake.values("r")] == [[1]] * 5 + [[1.5]]
    assert lake.balance() == (6, 6, 6)


def crash_at(monkeypatch, step):
    """Make the transaction fail at its *step*th crash point."""
    steps = count()

    def crash_point(name):
        if next(steps) == step:
            raise InterruptedError(name)

    monkeypatch.setattr(transaction, "crash_point", crash_point)


@pytest.mark.parametrize("action", ["step", "redo"])
def test_a_crash_at_any_point_loses_and_repeats_nothing(lake, tmp_path_factory, monkeypatch, action):
    lake.publish(("t", '{"a":1}'), ("t", "{"))
    lake.decode(RULE)
    lake.publish(("t", '{"a":1.5}'), ("$x", ""))
    for step in count():
        copy = Lake(None, shutil.copytree(lake.out, tmp_path_factory.mktemp("crash") / "out"), lake.layout)
        crash_at(monkeypatch, step)
        with suppress(InterruptedError):
            getattr(copy.decoder(RULE), action)()
            break
        copy.decode(RULE)
        assert copy.results() == {0: {"a": 1}, 1: "not JSON", 2: {"a": 1.5}}
        assert copy.values("r") == [{"a": 1}, {"a": 1.5}]
        assert copy.balance() == (2, 1, 1)
    assert step >= 6


def test_a_failed_batch_is_decoded_with_the_corrected_rules(lake, monkeypatch):
    lake.publish(("t", "1"))
    crash_at(monkeypatch, 0)
    with pytest.raises(InterruptedError):
        lake.decode(RULE)
    lake.decode(RULE | {"name": "corrected"})
    assert (lake.values("r"), lake.values("corrected")) == ([], [1])


def test_redo_changes_only_the_chosen_rule_and_period(lake):
    first = {"name": "first", "filter": "a", "format": "number"}
    second = {"name": "second", "filter": "b", "format": "number"}
    for hour in range(2):
        lake.publish(("a", "on"), ("a", "1"), ("b", "off"), ("c", "3"), at=NOON + hour * HOUR)
    lake.decode(first, second)
    before = lake.results()
    assert lake.balance() == (2, 4, 2)
    rules = (first | {"format": "boolean"}, second | {"format": "boolean"}, RULE)
    lake.decoder(*rules).redo(["first", "r"], since=("2026-11-27", 13))
    assert lake.results() == before | {4: {"value": 1}, 7: {"value": 3}}
    assert lake.balance() == (4, 3, 1)
    lake.decoder(*rules).redo()
    assert lake.balance() == (8, 0, 0)
    lake.decoder(second).redo(["first"], until=("2026-11-27", 13))  # the rule was removed
    assert lake.balance() == (6, 0, 2)


def test_redo_finds_sparkplug_births_outside_its_period(lake):
    lake.publish(sparkplug("NBIRTH", "birth"))
    lake.publish(sparkplug("NDATA", "gzip"), at=NOON + HOUR)
    lake.decode(RULE | {"filter": "other"})
    lake.decoder(SPARKPLUG).redo(["plant"], since=("2026-11-27", 13))
    lake.publish(sparkplug("NDATA", "template"), at=NOON + HOUR)
    lake.decode(SPARKPLUG)
    assert lake.results() == {1: {"p": 2.5}, 2: {"Motor/rpm": -900}}
    assert lake.balance() == (2, 0, 1)


@pytest.mark.parametrize("kept", [[0, 1, 2], [0, 1, 2, 3, 3], [1, 1, 2, 2]])
def test_audit_finds_lost_and_repeated_rows_and_redo_repairs_them(tmp_path, kept):
    lake = Lake(None, tmp_path)
    lake.publish(*[("t", "1")] * 4)
    assert lake.gold().decoding()["pending"] == 4
    lake.decode(RULE)
    [file] = wide_table(lake.out, "r").files()
    parquet.write_table(parquet.ParquetFile(file).read().take(pa.array(kept)), file)
    assert lake.gold().decoding()["failed_hours"] == ["2026-11-27T12"]
    assert not lake.gold().gold.ok
    lake.decoder(RULE).redo()
    assert lake.balance() == (4, 0, 0)


def test_decode_crash_and_redo_on_s3(s3_url, monkeypatch):
    lake = Lake(None, locate(s3_url) / "tables", "delta")
    lake.publish(("t", '{"a":1}'), sparkplug("NBIRTH", "birth"))
    lake.decode(RULE)
    lake.publish(("t", '{"a":1.5}'))
    crash_at(monkeypatch, 1)
    with pytest.raises(InterruptedError):
        lake.decode(RULE)
    lake.decoder(SPARKPLUG, RULE).redo(["plant"])
    assert lake.values("r") == [{"a": 1}, {"a": 1.5}]
    assert lake.balance() == (3, 0, 0)
