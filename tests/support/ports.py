"""Ports for the servers that tests start."""

import contextlib
import os
import random
import socket

WORKERS = 8
_worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % WORKERS
_unused_ports = list(range(12_000 + _worker, 32_000, WORKERS))  # parallel workers never share a port
random.SystemRandom().shuffle(_unused_ports)


def free_port(host="127.0.0.1"):
    """Return a port below the ephemeral range, so that no connection takes it while its server is down."""
    while True:
        port = _unused_ports.pop()
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind((host, port))
            return port
