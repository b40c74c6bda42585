"""The benchmark's tables, from made-up results."""

import shutil
from pathlib import Path

import pytest

from benchmarks import deployed, tables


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


def test_missing_markers_are_an_error():
    with pytest.raises(ValueError, match="markers of chart"):
        tables.between("text", "chart", "new")


def test_optional_set_up_runs_only_when_named():
    parser = deployed.make_parser("", deployed.SETUPS, devices=1)
    usual = deployed.choose_setups(parser, [], deployed.SETUPS)
    assert "pipelined-1" in usual and "pipelined-2" not in usual
    assert list(deployed.choose_setups(parser, ["pipelined-2"], deployed.SETUPS)) == ["pipelined-2"]
