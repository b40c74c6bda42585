"""Run the benchmark and the three-host set-up of docs/cluster.md on loopback."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster.harness import KEPT, ROOT
from tests.project.test_docs import blocks
from tests.support.nats import NatsServer, find_server, wait_for, wait_for_replication
from tests.support.ports import free_port
from tests.support.tools import require_tool

GUIDE = ROOT / "docs" / "cluster.md"
LOGIN = {"user_name": "ann", "password": b"secret"}


@pytest.mark.full
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_benchmark_loses_no_message_between_nodes():
    require_tool("cc", install="gcc libc6-dev")
    find_server((2, 10))
    command = [sys.executable, "benchmarks/cluster.py", "--only=throughput", "--secs=0.2"]
    table = subprocess.check_output(command, cwd=ROOT, text=True)  # the load generator fails on a loss
    assert "| QoS 1 |" in table


@pytest.mark.full
def test_three_hosts_survive_the_loss_of_one(cluster, tmp_path):
    ports = {}

    def write(language, host) -> Path:
        text = re.sub(r"(listen.*)10\.0\.0\.1", rf"\g<1>10.0.0.{host}", blocks(GUIDE, language)[0])
        text = re.sub(
            r"[\d.]+:\d+", lambda match: f"127.0.0.1:{ports.setdefault(match[0], free_port())}", text
        )
        text = text.replace("host1", f"host{host}").replace("/var/lib/nats", f"{tmp_path}/data{host}")
        path = tmp_path / f"host{host}.{language}"
        path.write_text(text)
        return path

    command = [sys.executable, "-m", "broker", "passwd", tmp_path / "passwords", "ann"]
    subprocess.run(command, input=b"secret\n", cwd=ROOT, check=True)
    servers = []
    for host in (1, 2, 3):
        servers.append(
            NatsServer(find_server((2, 10)), tmp_path, f"host{host}", write("text", host).read_text())
        )
        cluster.cleanup.callback(servers[-1].kill)
    wait_for_replication(servers, **{"user": "pybroker", "pass": "node-secret"})
    first, second, third = [cluster.serve("-c", write("toml", host)) for host in (1, 2, 3)]

    payload = bytes(2 << 20)  # above the default max_payload
    first.connect("device", **LOGIN, **KEPT).subscribe("firmware", qos=1)
    second.connect(**LOGIN).publish("firmware", payload, 1)
    assert third.get("/ready")[0] == 200
    command = [sys.executable, "-m", "broker", "ctl", "nodes", "-c", write("toml", 1)]
    assert "host3" in subprocess.check_output(command, cwd=ROOT, text=True)
    assert "storage limit" not in first.log
    first.kill()
    servers[0].kill()

    def reconnect():
        device = third.client()
        try:
            device.connect("device", **LOGIN, **KEPT)
        except AssertionError:  # refused while the servers elect leaders
            return None
        return device

    wait_for(reconnect, "CONNACK").expect("PUBLISH", payload=payload)
