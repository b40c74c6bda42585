"""kill -9, over and over, under load: nothing acknowledged is lost [B33]."""

from __future__ import annotations

import random
import re
from pathlib import Path

import pytest

from tests.system.faults.checker import EARLIER_RETAINED_VALUE
from tests.system.faults.daemon import MEMORY
from tests.system.faults.storm import Plan, Report, storm


def run(store: str | Path, plan: Plan) -> Report:
    report = storm(store, plan)
    print(f"seed {plan.seed}: {report}")
    assert report.counts["Arrived"] > 20 * plan.rounds, f"seed {plan.seed}: hardly anything came: {report}"
    return report


@pytest.mark.full
@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("paging", [False, True])
def test_acknowledged_messages_survive(tmp_path: Path, rounds: int, paging: bool) -> None:
    plan = Plan(rounds, random.randrange(1 << 32), paging=paging)
    report = run(tmp_path / "storm.db", plan)
    assert not report.breaches, f"seed {plan.seed}: {report}"
    assert report.kills >= rounds


@pytest.mark.parametrize("paging", [False, True])
def test_acknowledged_messages_survive_a_few_kills(tmp_path: Path, paging: bool) -> None:
    report = run(
        tmp_path / "storm.db", Plan(3, seed=1, early=0, stops=0, slow=0, shortest=0.6, paging=paging)
    )
    assert not report.breaches, report
    assert report.kills == 3


@pytest.mark.full
def test_delay_retained_costs_only_the_latest_retained_values(tmp_path: Path) -> None:
    report = run(tmp_path / "storm.db", Plan(12, seed=2, settings=("store.delay_retained=#",)))
    assert [each for each in report.breaches if not re.search(EARLIER_RETAINED_VALUE, each)] == []


@pytest.mark.full
def test_broken_connections_alone_do_no_harm() -> None:
    plan = Plan(8, random.randrange(1 << 32), kill=False)
    report = run(MEMORY, plan)
    assert not report.breaches, f"seed {plan.seed}: {report}"


@pytest.mark.full
def test_storm_detects_losses_without_a_store() -> None:
    """The same storm over a broker without a store: the checker must not be content."""
    report = run(MEMORY, Plan(3, 1, early=0, stops=0, shortest=0.8, patience=2.0))
    assert any(breach.startswith("session_present_says_the_truth") for breach in report.breaches), report
