"""Measure what monitoring costs, and how the cost of a page grows with its table.

    python -m benchmarks.admin [ROUNDS [ENTRIES]]

Needs a C compiler for the load generator.

The first part measures QoS 1 throughput over loopback TCP while `/metrics` and the overview page's request
are each fetched once a second, in alternating rounds with a broker that has no HTTP listener. The script
sends the requests itself, so that no browser or Prometheus competes for the CPU. One more round shows the
cost of the Topics page.

The second part measures the broker's CPU time for a page of 100 clients or retained messages, at 10,000 and
at 100,000 entries: for the first page, and averaged over all pages.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import re
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from statistics import mean

from benchmarks.generator import build
from broker import Broker, Capacity, Config, Http, Version
from broker.packet.codec import encode
from broker.packet.packets import Connect
from broker.transport.memory import MemoryListener

LOAD_SECONDS = 1
POLL_SECONDS = 1
OVERVIEW = ["/metrics", "/api/v1/status"]
TOPICS = ["/api/v1/status", "/api/v1/topics"]


def fetch(connection: HTTPConnection, path: str) -> bytes:
    connection.request("GET", path)
    response = connection.getresponse()
    body = response.read()
    if response.status != 200:
        raise SystemExit(f"{path}: {response.status} {body!r}")
    return body


def print_row(name: str, baseline: float, measured: float) -> None:
    print(f"| {name} | {baseline:,.0f} | {measured:,.0f} | {measured / baseline:.2f} |", flush=True)


# ---- throughput


@contextmanager
def daemon(*flags: str) -> Iterator[list[str]]:
    """Run a broker, and yield its MQTT port followed by any HTTP port."""
    command = [sys.executable, "-m", "broker", "-p", "0", "--set", "store.path=:memory:", *flags]
    with subprocess.Popen([*command, "--log-level", "error"], stdout=subprocess.PIPE, text=True) as process:
        try:
            ports = []
            for line in process.stdout or ():
                ports += re.findall(r"://127\.0\.0\.1:(\d+)", line)
                if line.startswith("try:"):
                    break
            yield ports
        finally:
            process.terminate()


def message_rate(ports: list[str], paths: list[str]) -> float:
    """Return the messages per second while *paths* are polled."""
    command = [str(build()[0]), "throughput", "--port", ports[0], "--qos", "1", "--secs", str(LOAD_SECONDS)]
    with (
        closing(HTTPConnection("127.0.0.1", int(ports[-1]), 60)) as connection,
        subprocess.Popen(command, stdout=subprocess.PIPE) as load,
    ):
        pause = POLL_SECONDS / 2  # puts a poll in the middle of each second
        while True:
            for path in paths:
                fetch(connection, path)
            try:
                return float(json.loads(load.communicate(timeout=pause)[0])["delivered_per_s"])
            except subprocess.TimeoutExpired:
                pause = POLL_SECONDS


def compare_throughput(rounds: int) -> None:
    with daemon() as plain, daemon("--http", "0") as monitored:
        pairs = [(message_rate(plain, []), message_rate(monitored, OVERVIEW)) for _ in range(rounds)]
        watched = message_rate(monitored, TOPICS)
    baseline, polled = sorted(pairs, key=lambda pair: pair[1] / pair[0])[rounds // 2]  # the median ratio
    print_row("messages/s, scraped with the overview open", baseline, polled)
    print_row("messages/s, with the topics page watching #", baseline, watched)


# ---- paging


def page_seconds(connection: HTTPConnection, table: str) -> Iterator[float]:
    """Read a list, and yield the CPU time that the broker's thread spends on each page."""
    cursor = ""
    while cursor is not None:
        before = time.process_time() - time.thread_time()
        cursor = json.loads(fetch(connection, f"/api/v1/{table}?cursor={cursor}"))["next"]
        yield time.process_time() - time.thread_time() - before


def measure_pages(url: str, entries: int) -> dict[str, float]:
    costs = {}
    with closing(HTTPConnection(url.removeprefix("http://"), timeout=60)) as connection:
        for table in ("clients", "retained"):
            costs[f"{table}, first page"] = mean(next(page_seconds(connection, table)) for _ in range(200))
            pages = list(page_seconds(connection, table))
            if len(pages) * 100 < entries:
                raise SystemExit(f"{table}: {len(pages)} pages are too few for {entries} entries")
            costs[f"{table}, mean of all pages"] = mean(pages)
    return costs


async def compare_pages(largest: int) -> None:
    capacity = Capacity(maximum_connections=largest, maximum_retained_messages=largest, sweep_interval=0)
    costs = defaultdict(list)
    async with Broker(Config(http=Http(listen="0"), capacity=capacity), listen="memory:") as broker:
        listener = broker.listeners[0]
        assert isinstance(listener, MemoryListener) and broker.http_address
        connections = []
        for entries in (largest // 10, largest):
            for number in range(len(connections), entries):
                connections.append(listener.connect())
                connections[-1].write(encode(Connect(f"device-{number:06}", Version.MQTT_5), Version.MQTT_5))
                await connections[-1].read()
                await broker.publish(f"devices/{number:06}/state", b"online", retain=True)
            for name, cost in (await asyncio.to_thread(measure_pages, broker.http_address, entries)).items():
                costs[name].append(cost * 1e6)
        for name, (small, large) in costs.items():
            print_row(f"CPU us, {name}: {largest // 10:,} and {largest:,}", small, large)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rounds", type=int, nargs="?", default=7)
    parser.add_argument("entries", type=int, nargs="?", default=100_000)
    args = parser.parse_args()
    print("| what | baseline | measured | ratio |\n|---|---|---|---|")
    compare_throughput(args.rounds)
    asyncio.run(compare_pages(args.entries))


if __name__ == "__main__":
    main()
