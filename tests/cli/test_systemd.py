"""The systemd unit and the notifications that it waits for."""

import socket
import subprocess
import sys

import pytest

from tests.support.process import FREE, ROOT, WAIT, daemon
from tests.support.tools import require_tool

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="systemd runs only on Linux")


@pytest.mark.parametrize("prefix", ["", "@"])
def test_ready_means_listening(tmp_path, prefix):
    name = f"{prefix}{tmp_path}/notify"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager, socket.socket(socket.AF_UNIX) as client:
        manager.bind(name.replace("@", "\0"))
        manager.settimeout(WAIT)
        with daemon("--listen", f"unix:{tmp_path}/mqtt", NOTIFY_SOCKET=name) as running:
            assert manager.recv(100) == b"READY=1"
            client.connect(f"{tmp_path}/mqtt")
            running.process.terminate()
            assert manager.recv(100) == b"STOPPING=1"
            assert running.end()[0] == 0


def test_a_missing_socket_is_only_logged(tmp_path):
    with daemon(*FREE, NOTIFY_SOCKET=f"{tmp_path}/none") as running:
        running.until(running.err, "cannot send READY=1")
        running.process.terminate()
        assert running.end()[0] == 0


def test_the_unit_is_valid(tmp_path):
    analyze = require_tool("systemd-analyze", install="systemd")
    text = (ROOT / "deploy" / "pybroker.service").read_text()
    unit = tmp_path / "pybroker.service"
    unit.write_text(text.replace("/opt/pybroker/bin/pybroker", sys.executable))
    done = subprocess.run([analyze, "verify", unit], capture_output=True, text=True, timeout=WAIT)
    assert done.returncode == 0 and unit.name not in done.stderr, done.stderr
