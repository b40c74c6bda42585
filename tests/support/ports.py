"""Ports that a test must know before a server listens, or after it has stopped. Otherwise use port 0.

These ports lie below the ephemeral range, so neither an outgoing connection nor a bind to port 0 gets one.
A process reserves a block of them by keeping the block's first port bound until it exits. That keeps out
the other test processes of the machine, whichever user runs them.
"""

import atexit
import contextlib
import socket
import threading

BLOCK_SIZE = 40
BLOCK_STARTS = range(12_000, 20_000, BLOCK_SIZE)  # the benchmarks use the ports above

_lock = threading.Lock()
_unused_ports = []


def free_port(host="127.0.0.1"):
    """Return a port on which nothing listens, and which no other call gets while this process lives."""
    with _lock:
        while True:
            if not _unused_ports:
                _unused_ports.extend(_reserve_block())
            port = _unused_ports.pop()
            with socket.socket() as probe, contextlib.suppress(OSError):
                probe.bind((host, port))
                return port


def _reserve_block():
    reservation = socket.socket()
    atexit.register(reservation.close)
    for start in BLOCK_STARTS:
        with contextlib.suppress(OSError):
            reservation.bind(("127.0.0.1", start))
            return range(start + 1, start + BLOCK_SIZE)
    raise RuntimeError(f"all ports from {BLOCK_STARTS.start} to {BLOCK_STARTS.stop} are reserved")
