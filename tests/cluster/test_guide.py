"""Run the benchmark and the three-host set-up of docs/cluster.md."""

import subprocess
import sys

import pytest

from tests.cluster.harness import ROOT
from tests.support.nats import VERSIONS, find_server
from tests.support.tools import require, require_tool


@pytest.mark.full
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_benchmark_loses_no_message_between_nodes():
    require_tool("cc", install="gcc libc6-dev")
    find_server((2, 10))
    command = [sys.executable, "benchmarks/cluster.py", "--only=throughput", "--secs=0.2"]
    table = subprocess.check_output(command, cwd=ROOT, text=True)  # the load generator fails on a loss
    assert "| QoS 1 |" in table


@pytest.mark.full
@pytest.mark.parametrize("version", ["2.10", "newest"])
def test_three_hosts_survive_the_loss_of_one(tmp_path, version):
    require_tool("nsenter", install="util-linux")
    require_tool("ip", install="iproute2")
    # The new network has no route to any other, and its processes end with the first.
    isolate = [require_tool("unshare", install="util-linux"), "--map-root-user", "--net"]
    isolate += ["--pid", "--kill-child", "--mount-proc"]
    require(subprocess.run([*isolate, "true"]).returncode == 0, "a kernel that allows user namespaces")
    arguments = [tmp_path, find_server(*VERSIONS[version]), require_tool("haproxy")]
    command = [*isolate, sys.executable, "-m", "tests.cluster.three_hosts", *arguments]
    subprocess.run(command, cwd=ROOT, check=True)
