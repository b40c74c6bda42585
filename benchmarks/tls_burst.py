"""Measure a bystander's p99 latency while a fleet connects with TLS.

    python -m benchmarks.tls_burst [--release FOLDER] [--devices 600] [--turns 7]

The brokers keep running, may use every core, and take turns. The bystander sends 500 messages a second
without TLS during the first part of each burst.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks import peers
from benchmarks.deployed import tls_files
from benchmarks.generator import build
from benchmarks.small_machine import daemon_command, running
from benchmarks.tables import RELEASE, SOURCE, markdown, short

BYSTANDER = "latency --rate 500 --secs 0.25 --warmup 0 --prefix bystander"


def take_turn(plain_port: int, tls_port: int, devices: int) -> tuple[float, float]:
    """Return the bystander's p99 and the duration of the burst, both in ms."""
    generator = str(build()[0])
    fleet = f"fleet --devices --tls --pubs {devices} --topics {devices} --secs 0 --warmup 0 --port {tls_port}"
    began = time.monotonic()
    with subprocess.Popen([generator, *fleet.split()], stdout=subprocess.DEVNULL) as burst:
        output = subprocess.check_output([generator, *BYSTANDER.split(), "--port", str(plain_port)])
        if burst.poll() is not None:
            sys.exit("the burst ended before the bystander had finished; raise --devices")
    if burst.returncode:
        sys.exit("the fleet could not connect")
    return json.loads(output)["p99_us"] / 1000, (time.monotonic() - began) * 1000


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--release", type=Path, metavar="FOLDER", help="add the source tree of a release")
    parser.add_argument("--devices", type=int, default=600)
    parser.add_argument("--turns", type=int, default=7)
    options = parser.parse_args()
    trees = {SOURCE: str(peers.HERE.parent)}
    if options.release:
        peers.check_source_tree(options.release)
        trees[RELEASE] = str(options.release.resolve())
    build()
    certificate, key = tls_files()
    free_ports = peers.free_ports()
    ports = {name: (next(free_ports), next(free_ports)) for name in trees}
    with contextlib.ExitStack() as stack:
        for name, (plain_port, tls_port) in ports.items():
            folder = stack.enter_context(tempfile.TemporaryDirectory(dir=peers.CACHE))
            command = daemon_command(folder, plain_port, f"tls.certificate={certificate}", f"tls.key={key}")
            command.append(f"--listen=tls://127.0.0.1:{tls_port}")
            stack.enter_context(running(command, trees[name], plain_port))
        turns = [
            {name: take_turn(*ports[name], options.devices) for name in trees} for _ in range(options.turns)
        ]
    rows = [
        [name, *(short(statistics.median(turn[name][column] for turn in turns)) for column in (0, 1))]
        for name in trees
    ]
    print(markdown(["Broker", "Bystander's p99, ms", "Burst, ms"], rows))


if __name__ == "__main__":
    main()
