"""Compare channel round trips with the npm package's server, and measure idle memory. Linux only.

    python -m benchmarks.channels

Run tests/install.sh first.

The npm server's logging is turned off. A round trip is a payload of about 90 bytes and its echo, both
confirmed. Each figure is the median of three alternating runs. One Node.js process generates the load,
either with prepared frames (`raw`), which measures the server, or through the npm client (`npm`), whose own
cost then limits the rate.

Idle memory is the growth of the daemon's resident set for 10,000 registered clients. It excludes kernel
socket buffers.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import resource
import subprocess
import sys
from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path
from statistics import median
from typing import NamedTuple

from broker.channels import ChannelClient

JS = Path(__file__).resolve().parents[1] / "tests" / "system/end_to_end" / "js"
FLAGS = ["--listen=ws://127.0.0.1:0", "--channels", "--set=store.path=:memory:", "--log-level=warning"]
PYBROKER = [sys.executable, "-m", "broker", "serve", *FLAGS]
NODE = ["node", str(JS / "channels_server.mjs")]
SCENARIOS = [(1, 1), (1, 100), (50, 1)]  # pairs of clients, and round trips in flight for each


class Server(NamedTuple):
    pid: int
    url: str

    def cpu_seconds(self) -> float:
        fields = Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def resident_bytes(self) -> int:
        return int(Path(f"/proc/{self.pid}/statm").read_text().split()[1]) * resource.getpagesize()


@contextlib.contextmanager
def start(command: Sequence[str], front_end: str = "channels") -> Iterator[Server]:
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            url = next(line.split()[-1] for line in process.stdout if line.startswith(f"{front_end} at"))
            yield Server(process.pid, f"{url}?failures=error")
        finally:
            process.kill()


def measure(server: Server, driver: str, pairs: int, window: int, total: int) -> tuple[float, float]:
    """Return round trips per second, and the server's CPU microseconds for each."""
    total = max(total // pairs, 1) * pairs
    before = server.cpu_seconds()
    command = ["node", str(JS / "channels_load.mjs"), server.url, driver, *map(str, (pairs, window, total))]
    rate = float(subprocess.check_output(command, timeout=120))
    return rate, (server.cpu_seconds() - before) / total * 1e6


def compare(rounds: int, total: int) -> None:
    with start(PYBROKER) as ours, start(NODE) as theirs:
        for server in (ours, theirs):
            measure(server, "raw", 1, 10, total)  # warm up
        for driver, (pairs, window) in product(("raw", "npm"), SCENARIOS):
            runs = [
                measure(ours, driver, pairs, window, total) + measure(theirs, driver, pairs, window, total)
                for _ in range(rounds)
            ]
            rate, cpu, node_rate, node_cpu = map(median, zip(*runs, strict=True))
            print(
                f"{driver}, {pairs} pairs, {window} in flight: pybroker {rate:,.0f}/s ({cpu:.0f} us CPU), "
                f"Node {node_rate:,.0f}/s ({node_cpu:.0f} us CPU), ratio {rate / node_rate:.2f}"
            )


async def measure_idle(count: int) -> None:
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    with start(PYBROKER) as server:
        before = server.resident_bytes()
        clients = [ChannelClient(server.url) for _ in range(count)]
        for first in range(0, count, 100):
            await asyncio.gather(*(client.connect("idle") for client in clients[first : first + 100]))
        each = (server.resident_bytes() - before) / count
        print(f"{count:,} idle clients: {each:,.0f} bytes each")
        await asyncio.gather(*(client.close() for client in clients))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3, help="runs of each scenario on each server")
    parser.add_argument("--round-trips", type=int, default=6000, help="in each run")
    parser.add_argument("--idle", type=int, default=10_000, help="idle clients; 0 skips this part")
    args = parser.parse_args()
    compare(args.rounds, args.round_trips)
    if args.idle:
        asyncio.run(measure_idle(args.idle))


if __name__ == "__main__":
    main()
