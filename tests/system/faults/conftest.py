"""`--rounds`: how often the kill storm kills the broker; `--cuts`: how many power losses there are."""

from __future__ import annotations

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rounds", type=int, default=50, help="kills in tests/system/faults/test_kill_storm.py")
    parser.addoption("--cuts", type=int, help="simulated power losses; default: 30, or 300 with --full")


@pytest.fixture
def rounds(request: pytest.FixtureRequest) -> int:
    # Not known when all of `tests` is run: then pytest reads this file too late.
    return int(request.config.getoption("--rounds", default=50))


@pytest.fixture
def cuts(request: pytest.FixtureRequest) -> int:
    option = request.config.getoption
    return option("--cuts", default=None) or (300 if option("--full") else 30)
