"""Tables, checkpoints and rules written by pybroker 0.1.0 and 0.2.0; see data/make_release_tables.py."""

import json
import tarfile
from pathlib import Path

import duckdb
import pytest
from deltalake import DeltaTable

from spark import __main__ as pipeline
from spark import ingest
from spark.decode import Decoder
from spark.silver.rules import read_rules
from spark.silver.tables import read_wide, wide_table
from spark.tables import open_table
from tests.spark.lake import Lake
from tests.spark.test_decode import crash_at
from tests.spark.test_right_answers import check_filters, expire_history


@pytest.fixture
def release(tmp_path, request):
    version = getattr(request, "param", "0.1.0")
    with tarfile.open(Path(__file__).parent / "data" / f"release-{version}.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(tmp_path)
    return tmp_path


@pytest.mark.parametrize("layout", ["parquet", "delta"])
@pytest.mark.parametrize("crash", [None, 0, 3, 7])
def test_upgrade_keeps_every_row_once(release, monkeypatch, layout, crash):
    lake = Lake(None, release / layout, layout)
    rules = read_rules(release / "rules.toml")
    before = {offset: result for offset, result in lake.results().items() if offset < 5}
    if crash is not None:
        crash_at(monkeypatch, crash)
        with pytest.raises(InterruptedError):
            Decoder(None, lake.out, rules, None, 100).step()
    assert Decoder(None, lake.out, rules, None, 100).step()
    assert lake.results() == before | {5: {"temperature": 22, "humidity": 40}, 6: "not JSON"}
    assert lake.balance() == (4, 2, 1)
    found = [(value["temperature"], value["Mode"], value["mode_2"]) for value in lake.values("zigbee")]
    assert found == [(21, 1, "2"), (21.5, None, "eco"), (22, None, None)]
    if layout == "parquet":
        query = f"SELECT sum(value.temperature) FROM '{lake.out}/silver/zigbee/**/*.parquet'"
        assert duckdb.sql(query).fetchall() == [(64.5,)]
    else:
        assert len(DeltaTable(wide_table(lake.out, "zigbee").path).to_pyarrow_dataset().to_table()) == 3
        assert len(DeltaTable(lake.out / "silver" / "points").to_pyarrow_dataset().to_table()) == 9
    lake.decoder().redo()
    assert lake.results()[2] == {"value": "unavailable"}
    assert lake.balance() == (6, 1, 0)


@pytest.mark.parametrize("layout", ["parquet", pytest.param("delta", marks=pytest.mark.full)])
def test_one_command_continues_from_the_old_checkpoints(spark, release, monkeypatch, capsys, layout):
    lake = Lake(spark, release / layout, layout)
    old = read_wide(spark, lake.out, "zigbee").collect()
    assert sorted(row.value.temperature for row in old) == [21, 21.5, 22]
    monkeypatch.chdir(release)
    flags = f"--log log --out {layout} --schemas rules.toml --format json"
    assert pipeline.run(pipeline.parser().parse_args(flags.split()), spark) == 0
    assert "3/3 computing the report" in capsys.readouterr().err
    assert [row["offset"] for row in lake.rows("bronze/messages")] == list(range(8))
    assert lake.results()[7] == {"speed": -3, "level": -4}
    birth, data = lake.values("sparkplug")
    assert (birth["timestamp"].hour, birth["metrics"][0]["number"], data["seq_error"]) == (12, -1, None)
    report = json.loads((release / "report.json").read_text())
    counts = {"bronze": 8, "decoded": 5, "quarantined": 2, "unmatched": 1, "pending": 0}
    assert report["decoding"] == counts | {"failed_hours": []}
    assert report["unmatched"] == [{"topic": "other/topic", "messages": 1, "bytes": 1}]
    assert report["values"]["series"][0]["field"] == "temperature"


@pytest.mark.filterwarnings("ignore:The pyarrow engine:DeprecationWarning")
@pytest.mark.parametrize("layout", ["parquet", "delta"])
@pytest.mark.parametrize("release", ["0.1.0", "0.2.0"], indirect=True)
def test_tables_of_a_release_continue_and_are_repaired(release, layout):
    lake = Lake(None, release / layout, layout)
    before = {offset: result for offset, result in lake.results().items() if offset < 5}
    flags = f"--log {release}/log --out {lake.out} --kind messages --once"
    assert ingest.run_local(ingest.parser().parse_args(flags.split())) == 0
    for _ in range(2):
        decoder = Decoder(None, lake.out, read_rules(release / "rules.toml"), None, 100)
        while decoder.step():
            pass
        if layout == "delta":
            check_filters(lake, 20)
            expire_history(lake.out / "silver" / "points")
    assert [row["offset"] for row in lake.rows("bronze/messages")] == list(range(8))
    new = {5: {"temperature": 22, "humidity": 40}, 6: "not JSON", 7: {"speed": -3, "level": -4}}
    assert lake.results() == before | new
    assert sum(lake.balance()) == 8
    assert not any(open_table(lake.out, name).needs_repair() for name in ("bronze/messages", "silver/points"))
