"""Run the benchmark and the three-host set-up of docs/operations/cluster.md."""

import subprocess
import sys

import pytest

from tests.cluster.harness import ROOT
from tests.cluster.host_faults import FAULTS
from tests.cluster.three_hosts import isolate
from tests.support.nats import find_server
from tests.support.tools import require_tool


@pytest.mark.full
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_benchmark_loses_no_message_between_nodes():
    require_tool("cc", install="gcc libc6-dev")
    find_server((2, 10))
    command = [sys.executable, "-m", "benchmarks.cluster", "--only=throughput", "--secs=0.2"]
    table = subprocess.check_output(command, cwd=ROOT, text=True)  # the load generator fails on a loss
    assert "| QoS 1 |" in table


@pytest.mark.full
@pytest.mark.parametrize("version", ["2.10", "newest"])
@pytest.mark.long
def test_three_hosts_survive_the_loss_of_one(tmp_path, version):
    assert isolate("three_hosts", tmp_path, version) == 0


@pytest.mark.full
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("version", ["2.10", "newest"])
@pytest.mark.long
def test_seeded_faults_disturb_only_the_clients_of_the_faulty_node(tmp_path, version):
    assert isolate("host_faults", tmp_path, version, 0, len(FAULTS)) == 0
