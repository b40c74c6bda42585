"""Runs one configuration on mosquitto and on pybroker, and connects clients to either."""

import getpass
import os
import socket
import subprocess
import time
from contextlib import contextmanager

from tests.conformance.client import Raw
from tests.conformance.transports import Tcp
from tests.support.tools import require_tool

WAIT = 30


def wait_until(condition):
    deadline = time.monotonic() + WAIT
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def write_config(folder, *lines):
    (folder / "m.conf").write_text("\n".join([f"user {getpass.getuser()}", *lines, ""]))


@contextmanager
def mosquitto(folder):
    """Run the folder's m.conf, and stop so that mosquitto saves its data. $MOSQUITTO names another build."""
    program = os.environ.get("MOSQUITTO") or require_tool("mosquitto")
    log = folder / "stderr.log"
    with (
        log.open("w") as file,
        subprocess.Popen([program, "-c", "m.conf"], cwd=folder, stderr=file) as server,
    ):
        try:
            wait_until(lambda: "running" in log.read_text() or server.poll() is not None)
            assert server.poll() is None, log.read_text()
            yield server
            server.terminate()
            server.wait(WAIT)
        finally:
            server.kill()


@contextmanager
def connected(port, client_id="", version=5, expiry=0, **options):
    """Yield a client that acknowledges nothing by itself. Leave once the broker has noticed its end."""
    if expiry and version == 5:
        options["session_expiry_interval"] = expiry
    transport = Tcp(f"tcp://127.0.0.1:{port}", timeout=WAIT)
    with transport.sock:
        client = Raw(transport, version)
        client.connect(client_id, clean_start=not expiry, **options)
        yield client
        transport.sock.shutdown(socket.SHUT_WR)
        while transport.recv(WAIT):
            pass


def read_until(client, topic_name):
    """Return the packets before the next message on this topic."""
    packets = []
    while (packet := client.recv(WAIT)).topic_name != topic_name:
        packets.append(packet)
    return packets
