"""Measure how simultaneous logins affect another client's latency: python -m benchmarks.logins

The daemon has 1,000 users. One client sends itself a message every millisecond, without waiting for the
previous one. The benchmark compares its 99th percentile latency on an idle broker with that while all users
log in at once, from the first connection to the last CONNACK.

Cheap hashes let logins arrive as fast as the event loop can set up sessions, so messages wait behind them.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import select
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path

from broker import Version
from broker.auth.hashes import hash_pbkdf2
from broker.packet.codec import encode
from broker.packet.packets import Connect, Publish, Subscribe, SubscribeRequest
from broker.runtime import system

VERSION = Version.MQTT_3_1_1
PASSWORD = b"benchmark"
PROBE = encode(Publish("probe", b"x"), VERSION)
PROBE_INTERVAL_SECONDS = 0.001
IDLE_SECONDS = 2.0
TIMEOUT_SECONDS = 300

held_open: list[socket.socket] = []  # in the load process, so that disconnects are not measured


@contextlib.contextmanager
def daemon(passwords: Path) -> Iterator[int]:
    command = [sys.executable, "-m", "broker", "-p", "0", "--set", "store.path=:memory:"]
    command += ["--set", f"auth.password_file={passwords}"]
    command += ["--set", f"limits.authentication_timeout={TIMEOUT_SECONDS}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as process:
        try:
            assert process.stdout is not None
            yield int(re.findall(r":(\d+) ", process.stdout.readline())[0])
        finally:
            process.kill()


def send_connect(port: int, user: int) -> socket.socket:
    sock = socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS)
    sock.sendall(encode(Connect(f"c{user}", VERSION, user_name=f"u{user}", password=PASSWORD), VERSION))
    return sock


def expect(sock: socket.socket, packet: bytes) -> None:
    if (received := sock.recv(len(packet))) != packet:
        raise RuntimeError(f"expected {packet.hex()} from the broker, got {received.hex()}")


def log_in(port: int, users: int) -> None:
    held_open.extend(send_connect(port, user) for user in range(1, users + 1))
    for sock in held_open:
        expect(sock, b"\x20\x02\0\0")


def probe_p99(sock: socket.socket, is_done: Callable[[], bool]) -> float:
    """Send on a schedule, so that a stall delays many samples instead of one. Return milliseconds."""
    sent: deque[float] = deque()
    latencies: list[float] = []
    due_at = 0.0
    received_bytes = 0
    while sent or len(latencies) < 2 or not is_done():
        if (now := time.perf_counter()) >= due_at:
            due_at = now + PROBE_INTERVAL_SECONDS
            sent.append(now)
            sock.sendall(PROBE)
        if select.select([sock], [], [], due_at - now)[0]:
            count, received_bytes = divmod(received_bytes + len(sock.recv(65536)), len(PROBE))
            latencies += [time.perf_counter() - sent.popleft() for _ in range(count)]
    return 1000 * statistics.quantiles(latencies, n=100, method="inclusive")[98]


def measure(passwords: Path, users: int) -> tuple[float, float, float]:
    """Return the p99 when idle, the p99 during the logins, and the seconds that they took."""
    with ProcessPoolExecutor(1) as load, daemon(passwords) as port, send_connect(port, 0) as sock:
        load.submit(os.nice, 19).result()  # real clients would not take the broker's cores
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        expect(sock, b"\x20\x02\0\0")
        sock.sendall(encode(Subscribe(1, [SubscribeRequest("probe")]), VERSION))
        expect(sock, b"\x90\x03\0\1\0")
        starts_at = time.monotonic() + IDLE_SECONDS
        idle = probe_p99(sock, lambda: time.monotonic() >= starts_at)
        logins = load.submit(log_in, port, users)
        busy = probe_p99(sock, logins.done)
        logins.result()
        return idle, busy, time.monotonic() - starts_at


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--users", type=int, default=1000)
    parser.add_argument("--iterations", type=int, nargs="+", default=[101, 20_000], help="of each hash")
    args = parser.parse_args()
    system.raise_descriptor_limit()
    count = args.users + 1
    for iterations in args.iterations:
        with ThreadPoolExecutor(os.cpu_count()) as pool:
            hashes = pool.map(hash_pbkdf2, [PASSWORD] * count, [iterations] * count)
        with tempfile.TemporaryDirectory() as folder:
            passwords = Path(folder, "passwords")
            passwords.write_text("".join(f"u{user}:{each}\n" for user, each in enumerate(hashes)))
            idle, busy, seconds = measure(passwords, args.users)
        print(
            f"{args.users} logins at {iterations} iterations in {seconds:.1f} s: p99 {idle:.2f} ms idle, "
            f"{busy:.2f} ms meanwhile, ratio {idle / busy:.2f}"
        )


if __name__ == "__main__":
    main()
