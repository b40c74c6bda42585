"""Measure what matters on a small computer: the bytes that a quiet home writes, and a restart.

    python -m benchmarks.small_machine writes [--release FOLDER] [--seconds 120]
    python -m benchmarks.small_machine restart [--release FOLDER] [--retained 1000000]

`writes` runs a home in which 100 devices each send 120 bytes every ten seconds, and one persistent consumer
is connected. It scales the kernel's count of the bytes that the daemon has written to a day. That count
leaves out the file system's own journal.

`restart` retains a million QoS 0 messages of 60 bytes, stops the broker, and measures the time to its first
CONNACK.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks import peers
from benchmarks.generator import build
from benchmarks.tables import RELEASE, SOURCE, markdown

HOME_DEVICES = 100
HOME_RATE = 10  # messages a second
HOME_LOADS = {
    "Retained, QoS 0": "--qos 0 --retain",
    "QoS 1, not retained": "--qos 1",
    "Retained, QoS 1": "--qos 1 --retain",
}
SECONDS_PER_DAY = 86_400
START_TIMEOUT_SECONDS = 300
CONNECT = b"\x10\x0d\0\x04MQTT\x04\x02\0\0\0\x01p"
PINGREQ = b"\xc0\0"
PACKETS_PER_WRITE = 1000


def daemon_command(folder: str, port: int, *settings: str) -> list[str]:
    options = [f"--set={each}" for each in (f"store.path={folder}/broker.db", *settings)]
    return [sys.executable, "-m", "broker", f"--listen=tcp://127.0.0.1:{port}", *options]


def mosquitto_command(folder: str, port: int) -> list[str]:
    lines = [f"listener {port} 127.0.0.1", "allow_anonymous true"]
    lines += ["persistence true", f"persistence_location {folder}/"]
    lines += ["user root"] if os.geteuid() == 0 else []
    Path(folder, "mosquitto.conf").write_text("\n".join(lines) + "\n")
    return [peers.find_program("mosquitto"), "-c", f"{folder}/mosquitto.conf"]


@contextlib.contextmanager
def running(command: list[str], tree: str, port: int) -> Iterator[tuple[int, socket.socket]]:
    """Start a broker. Yield its process ID and a connection, once that has had its CONNACK."""
    env = {**os.environ, **peers.BYTECODE, "PYTHONPATH": tree}
    quiet = subprocess.DEVNULL
    with subprocess.Popen(command, cwd=peers.CACHE, env=env, stdout=quiet, stderr=quiet) as process:
        try:
            with connect(process, port) as connection:
                yield process.pid, connection
        finally:
            process.terminate()


def connect(process: subprocess.Popen[bytes], port: int) -> socket.socket:
    deadline = time.monotonic() + START_TIMEOUT_SECONDS
    while process.poll() is None and time.monotonic() < deadline:
        try:
            connection = socket.create_connection(("127.0.0.1", port), START_TIMEOUT_SECONDS)
        except ConnectionRefusedError:
            time.sleep(0.01)
            continue
        connection.sendall(CONNECT)
        if connection.recv(4) == b"\x20\x02\0\0":
            return connection
        connection.close()
    sys.exit(f"the broker did not start: {process.args}")


def read_number(pid: int, file: str, name: str) -> int:
    found = re.search(rf"^{name}:\s+(\d+)", Path(f"/proc/{pid}/{file}").read_text(), re.MULTILINE)
    assert found is not None
    return int(found[1])


def measure_writes(trees: dict[str, str], seconds: float) -> str:
    """Run all loads on all brokers at the same time, and return a table of the gigabytes a day."""
    ports = peers.free_ports()
    homes = {}
    with contextlib.ExitStack() as stack:
        for title, load in HOME_LOADS.items():
            for name, tree in trees.items():
                port = next(ports)
                folder = stack.enter_context(tempfile.TemporaryDirectory(dir=peers.CACHE))
                pid, _ = stack.enter_context(running(daemon_command(folder, port), tree, port))
                words = f"fleet --devices --session --pubs {HOME_DEVICES} --topics {HOME_DEVICES} --size 120"
                words += f" --vary 0 --warmup 0 --secs 10 --rate {HOME_RATE} --turns --port {port} {load}"
                command = [str(build()[0]), *words.split()]
                fleet = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
                homes[title, name] = (pid, stack.enter_context(fleet))
        fleets = [fleet for _, fleet in homes.values()]
        take_turn(fleets, 10 * HOME_RATE)  # every topic gets its first value
        before = {key: read_number(pid, "io", "write_bytes") for key, (pid, _) in homes.items()}
        turns = max(1, round(seconds / 10))
        for _ in range(turns):
            take_turn(fleets, HOME_RATE)
        written = {
            key: read_number(pid, "io", "write_bytes") - before[key] for key, (pid, _) in homes.items()
        }
    rows = []
    for title in HOME_LOADS:
        per_day = [written[title, name] * SECONDS_PER_DAY / (10 * turns) / 1e9 for name in trees]
        rows.append([title, *(f"{each:.2f}" for each in per_day)])
    return markdown(["GB a day", *trees], rows)


def take_turn(fleets: list[subprocess.Popen[str]], rate: int) -> None:
    for fleet in fleets:
        print(f"0 {rate}", file=fleet.stdin, flush=True)
    for fleet in fleets:
        assert fleet.stdout is not None
        result = json.loads(fleet.stdout.readline() or sys.exit("the load generator failed"))
        if result["lost"]:
            sys.exit(f"messages were lost: {result}")


def retain(connection: socket.socket, count: int) -> None:
    """Retain *count* messages of 60 bytes at QoS 0, and wait until the broker has read them."""
    for first in range(0, count, PACKETS_PER_WRITE):
        packets = []
        for number in range(first, min(count, first + PACKETS_PER_WRITE)):
            topic = b"site/%d/device/%d/state" % divmod(number, 1000)
            packets.append(bytes((0x31, 2 + len(topic) + 60, 0, len(topic))) + topic + bytes(60))
        connection.sendall(b"".join(packets) + PINGREQ)
        connection.recv(2)


def measure_restart(trees: dict[str, str], count: int) -> str:
    """Return a table of the time to the first CONNACK after a restart, and of the memory."""
    rows = []
    for name, tree in {"mosquitto": "", **trees}.items():
        port = next(peers.free_ports())
        with tempfile.TemporaryDirectory(dir=peers.CACHE) as folder:
            limit = f"capacity.maximum_retained_messages={count}"
            memory = "capacity.maximum_bytes=4GB"
            command = daemon_command(folder, port, limit, memory) if tree else mosquitto_command(folder, port)
            with running(command, tree, port) as (pid, connection):
                retain(connection, count)
                time.sleep(2)  # the last commits
                before_kb = read_number(pid, "status", "VmRSS")
            began = time.monotonic()
            with running(command, tree, port) as (pid, connection):
                seconds = time.monotonic() - began
                peak_kb = read_number(pid, "status", "VmHWM")
                last_topic = b"site/%d/device/%d/state" % divmod(count - 1, 1000)
                connection.sendall(
                    bytes((0x82, 5 + len(last_topic), 0, 1, 0, len(last_topic))) + last_topic + b"\0"
                )
                received = b""
                while last_topic not in received:
                    received += connection.recv(4096) or sys.exit(f"{name} has lost its retained messages")
        rows.append([name, f"{seconds:.1f}", f"{before_kb / 1000:.0f}", f"{peak_kb / 1000:.0f}"])
    return markdown(["Broker", "Restart, s", "MB before", "Peak MB after"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("what", choices=("writes", "restart"))
    parser.add_argument("--release", type=Path, metavar="FOLDER", help="add the source tree of a release")
    parser.add_argument("--seconds", type=float, default=120, help="how long to count the writes")
    parser.add_argument("--retained", type=int, default=1_000_000, help="messages in the restarted store")
    options = parser.parse_args()
    trees = {SOURCE: str(peers.HERE.parent)}
    if options.release:
        peers.check_source_tree(options.release)
        trees[RELEASE] = str(options.release.resolve())
    build()  # creates the cache folder too
    if options.what == "writes":
        print(measure_writes(trees, options.seconds))
    else:
        print(measure_restart(trees, options.retained))


if __name__ == "__main__":
    main()
