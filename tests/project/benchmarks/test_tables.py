"""The benchmark's tables, from made-up results."""

import shutil
from pathlib import Path

import pytest

from benchmarks import deployed, slow_paths, tables
from broker.config import VERSION


def test_manual_gets_the_medians_and_their_spread(monkeypatch, tmp_path):
    monkeypatch.setattr(deployed, "DOCUMENT", Path(shutil.copy(deployed.DOCUMENT, tmp_path)))
    p99_us = {"mosquitto": 200, "pybroker": 500, "compiled": 400}
    rounds = [
        deployed.Round({"mosquitto": 60, "pybroker": us, "compiled": 50}, p99_us, {}, {})
        for us in (80, 100, 120)
    ]
    deployed.write_document({deployed.SETUPS["tls"]: rounds}, "A machine.")
    document = deployed.DOCUMENT.read_text(encoding="utf-8")
    assert "| Fleet: TLS | 60.0 | 100 | 0.60 (0.50–0.75) | 50.0 | 1.20 (1.20–1.20) |" in document
    assert "| TLS | 50,000 | 100,000 | 200 | 500 | 400 |" in document
    assert "A machine." in document and "goal" not in document.lower()
    assert f"pybroker {VERSION}" in document.partition("<!-- devices: begin")[2].partition("devices: end")[0]


@pytest.mark.parametrize(("lost", "ending"), [("0", " |"), ("1,000", ", 1,000 lost |")])
def test_table_of_slow_paths_hides_no_loss(monkeypatch, tmp_path, lost, ending):
    monkeypatch.setattr(deployed, "DOCUMENT", Path(shutil.copy(deployed.DOCUMENT, tmp_path)))
    slow_paths.write_document(f"| Load | 9/s, 0.10 s, {lost} lost |", "A machine.")
    document = deployed.DOCUMENT.read_text(encoding="utf-8")
    assert f"| Load | 9/s, 0.10 s{ending}\n\nA machine." in document
    assert ("Neither broker lost" in document) == (lost == "0")


def test_missing_markers_are_an_error():
    with pytest.raises(ValueError, match="markers of chart"):
        tables.between("text", "chart", "new")


def test_optional_set_up_runs_only_when_named():
    parser = deployed.make_parser("", deployed.SETUPS, devices=1)
    usual = deployed.choose_setups(parser, [], deployed.SETUPS)
    assert "pipelined-1" in usual and "pipelined-2" not in usual
    assert list(deployed.choose_setups(parser, ["pipelined-2"], deployed.SETUPS)) == ["pipelined-2"]
