"""The benchmark's tables, from made-up results."""

import importlib
import shutil
import sys
from pathlib import Path

import pytest


@pytest.fixture
def load(monkeypatch):
    """Return a function that imports a module from benchmarks/."""
    monkeypatch.syspath_prepend(str(Path(__file__).parents[2] / "benchmarks"))
    return importlib.import_module


def result(broker, name="fleet-8k-qos0", setting="", **figures):
    return {"name": name, "broker": broker, "setting": setting, "_error": None, **figures}


BASELINE = [
    result("mosquitto", setting="nodelay", cpu_us=30, p99_us=400),
    result("mosquitto", setting="nagle", cpu_us=20, p99_us=40_000),
]


@pytest.mark.parametrize(
    ("broker", "runs", "cell"),
    [
        ("pybroker", [{"cpu_us": 25}], "25.0 (0.80x) ✓"),
        ("pybroker", [{"cpu_us": 10}, {"cpu_us": 40}, {"cpu_us": 900}], "40.0 (0.50x) ✗"),
        ("compiled", [{"cpu_us": 20}], "20.0 (1.00x) ✗"),
        ("epoll floor", [{"cpu_us": 10}], "10.0 (2.00x)"),
        ("FlashMQ", [{"cpu_us": 10}], "2.00x"),
        ("pybroker", [{"cpu_us": 10, "lost": 1}], "10.0 (2.00x) lost or reordered ✗"),
        ("pybroker", [{"cpu_us": 10, "rate": 8000, "delivered_per_s": 5000}], "10.0 (2.00x) behind ✗"),
        ("pybroker", [{"cpu_us": 10}, {"_error": "stalled"}], "10.0 (2.00x) failed ✗"),
        ("pybroker", [{"_error": "stalled"}], "failed ✗"),
    ],
)
def test_cells_compare_with_the_better_setting_and_show_faults(load, broker, runs, cell):
    results = load("tables").Results([*BASELINE, *(result(broker, **each) for each in runs)])
    assert f"| 8,000/s: QoS 0 | 20.0 | {cell} |" in results.table("fleet-cpu")


def test_release_appears_only_in_the_regression_table(load):
    runs = []
    for broker, value in (("pybroker", 800), ("release", 1000)):
        runs += [
            result(broker, "varied-qos0", delivered_per_s=value),
            result(broker, "idle", bytes_per_conn=value),
        ]
    results = load("tables").Results(runs)
    assert "| Varied, QoS 0 | 1,000 | 800 | 0.80 | regression |" in results.regressions()
    assert "| 1,000 | 800 | 1.25 | ok |" in results.regressions()
    assert "release" not in results.table("pipelined")


def test_manual_gets_the_medians_and_their_spread(load, monkeypatch, tmp_path):
    deployed = load("deployed")
    monkeypatch.setattr(deployed, "DOCUMENT", Path(shutil.copy(deployed.DOCUMENT, tmp_path)))
    p99_us = {"mosquitto": 200, "pybroker": 500, "compiled": 400}
    rounds = [
        deployed.Round({"mosquitto": 60, "pybroker": us, "compiled": 50}, p99_us) for us in (80, 100, 120)
    ]
    deployed.write_document({deployed.SETUPS["tls"]: rounds}, "A machine.")
    document = deployed.DOCUMENT.read_text(encoding="utf-8")
    assert "| Fleet: TLS | 60.0 | 100 | 0.60 (0.50–0.75) | 50.0 | 1.20 (1.20–1.20) |" in document
    assert "| TLS | 50,000 | 100,000 | 200 | 500 | 400 |" in document
    assert "A machine." in document and "goal" not in document.lower()


def test_missing_markers_are_an_error(load):
    with pytest.raises(ValueError, match="markers of chart"):
        load("tables").between("text", "chart", "new")


def test_scenario_names_are_unique(load):
    scenarios = load("scenarios").SCENARIOS
    assert len({each.name for each in scenarios}) == len(scenarios)


def test_growth_is_described(load):
    growth = load("growth")
    square_root = [(1, 1.0), (100, 10.0), (10_000, 100.0)]
    assert growth.slope(square_root) == pytest.approx(0.5)
    assert "grows: 1.00 us with 1, 100 us with 10,000" in growth.words(growth.SERIES[0], "it", square_root)
    assert "stays the same" in growth.words(growth.SERIES[0], "it", [(1, 2.0), (1000, 2.0)])


def test_flashmq_runs_with_both_settings_and_a_larger_buffer_only_for_large_messages(load):
    for contender, nodelay in zip(load("peers").flashmq(sys.executable), ("true", "false"), strict=True):
        for scenario in load("scenarios").SCENARIOS:
            _, conf = contender.start(scenario)
            assert f"tcp_nodelay {nodelay}" in conf
            assert ("client_max_write_buffer_size" in conf) == scenario.name.endswith(("-4k", "-256k"))
