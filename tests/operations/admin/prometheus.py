"""Finds the unpacked Prometheus."""

import os
from pathlib import Path

import pytest


@pytest.fixture(autouse=True)
def unpacked_prometheus(monkeypatch):
    folder = Path(__file__).parents[3] / "build/prometheus/usr/bin"  # see tests/install.sh
    monkeypatch.setenv("PATH", str(folder), prepend=os.pathsep)
