"""Measure a cluster on loopback in about three minutes. See docs/reference/performance-features.md.

python -m benchmarks.cluster [--before FOLDER] [--only PART]

It needs Linux, a C compiler, nats-server 2.10 and the `test` extra.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median

from benchmarks.generator import build
from tests.cluster.fleet import connect_fleet
from tests.cluster.flood import flood, memory_bytes
from tests.cluster.harness import KEPT, ROOT, Cluster, DaemonNode
from tests.cluster.links import DistantLink
from tests.cluster.traffic import Traffic
from tests.support.nats import Process, find_server

PIPELINED = "throughput --topics 50 --vary 200 --window 1000 --warmup 0.1"
FLEET = "fleet --pubs 2000 --warmup 0.3"
BUDGET_MIB = 32


@contextlib.contextmanager
def new_cluster(servers: int = 1) -> Iterator[Cluster]:
    program = find_server((2, 10))
    with tempfile.TemporaryDirectory() as folder, Cluster(Path(folder), servers, program=program) as cluster:
        yield cluster


def single_broker(cluster: Cluster, *flags: str, root: Path = ROOT) -> DaemonNode:
    return cluster.serve("--listen=127.0.0.1:0", "--set=store.path=:memory:", *flags, root=root).wait_ready()


def run_load(load: str, nodes: Sequence[DaemonNode], measured: Sequence[Process]) -> dict[str, float]:
    ports = ",".join(str(node.port()) for node in nodes)
    pids = ",".join(str(each.process.pid) for each in measured)
    command = [str(build()[0]), *load.split(), "--port", ports, "--pid", pids, "--stall", "20"]
    return json.loads(subprocess.check_output(command, timeout=120))


def cpu_us(process: Process) -> float:
    threads = Path(f"/proc/{process.process.pid}/task").glob("*/schedstat")
    return sum(int(path.read_text().split()[0]) for path in threads) / 1000


def row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def heading(*cells: str) -> None:
    print()
    row(*cells)
    row(*["---"] * len(cells))


def listed(values: Sequence[float]) -> str:
    return ", ".join(f"{value:.1f}" for value in values)


def local(options: argparse.Namespace) -> None:
    """Compare the local engine with that of another source tree."""
    if not options.before:
        return
    heading("Local engine, messages per CPU second", "Ratio to --before", "Range")
    with new_cluster() as cluster:
        nodes = [single_broker(cluster), single_broker(cluster, root=options.before.resolve())]
        for node in nodes:
            os.sched_setaffinity(node.process.pid, {min(os.sched_getaffinity(0))})
        for qos in (0, 1):
            ratios = []
            for index in range(9):
                rates = {}
                for node in nodes[:: 1 if index % 2 else -1]:
                    result = run_load(f"{PIPELINED} --qos {qos} --secs {options.secs / 4}", [node], [node])
                    rates[node] = result["delivered_per_s"] / result["broker_cpu"]
                ratios.append(rates[nodes[0]] / rates[nodes[1]])
            row(f"QoS {qos}", f"{median(ratios):.2f}", f"{min(ratios):.2f} to {max(ratios):.2f}")


def throughput(options: argparse.Namespace) -> None:
    heading("Messages a second", "One broker, no fast lane", "Between two nodes", "Ratio")
    with new_cluster() as cluster:
        single = single_broker(cluster, "--set=capacity.fast_lane=false")
        source, destination = cluster.start_daemons(2)
        for qos in (0, 1):
            load = f"{PIPELINED} --qos {qos} --secs {options.secs / 2}"
            rates: dict[DaemonNode, list[float]] = {single: [], source: []}
            for first, second in [(single, single), (source, destination)] * 3:
                result = run_load(f"{load} --sub-port {second.port()}", [first], [first])
                rates[first].append(result["delivered_per_s"])
            alone, across = map(median, rates.values())
            row(f"QoS {qos}", f"{alone:,.0f}", f"{across:,.0f}", f"{across / alone:.2f}")


def fleet(options: argparse.Namespace) -> None:
    heading(f"Fleet, {options.rate:,}/s", "Each node, CPU µs per message", "NATS", "p99 latency, ms", "Lost")
    for count in range(4):
        with new_cluster() as cluster:
            nodes = cluster.start_daemons(count) or [single_broker(cluster)]
            measured = [*nodes, cluster.server]
            for qos in (0, 1):
                load = f"{FLEET} --rate {options.rate} --qos {qos} --secs {options.secs}"
                result = run_load(load, nodes, measured)
                costs = [result[f"cpu_us_{each.process.pid}"] for each in measured]
                title = f"{('Local engine', 'One node', 'Two nodes', 'Three nodes')[count]}, QoS {qos}"
                nats = listed(costs[-1:]) if count else ""
                row(title, listed(costs[:-1]), nats, f"{result['p99_us'] / 1000:.1f}", result["lost"])


def roles(options: argparse.Namespace) -> None:
    """Separate the costs of accepting, delivering and only following a message, with replicated streams."""
    heading("QoS 1, CPU µs per message", "Publishers' node", "Consumer's node", "Other node", "Busiest NATS")
    with new_cluster(3) as cluster:
        nodes = cluster.start_daemons(3)
        measured = [*nodes, *cluster.servers]
        flags = f"--qos 1 --secs {options.secs} --sub-port {nodes[1].port()}"
        before = {each: cpu_us(each) for each in measured}
        count = run_load(f"{PIPELINED} {flags}", nodes[:1], measured)["delivered"]
        pipelined = [(cpu_us(each) - before[each]) / count for each in measured]
        result = run_load(f"{FLEET} --rate {options.rate} --session {flags}", nodes[:1], measured)
        scattered = [result[f"cpu_us_{each.process.pid}"] for each in measured]
        for title, costs in ((f"Fleet, {options.rate:,}/s", scattered), ("Pipelined", pipelined)):
            row(title, *(f"{cost:.1f}" for cost in (*costs[:3], max(costs[3:]))))


def sessions(options: argparse.Namespace) -> None:
    heading("For each connected, persistent session", "Node", "NATS")
    count = options.sessions
    with new_cluster() as cluster:
        node = cluster.daemon()
        before = {each: cpu_us(each) for each in (node, cluster.server)}
        nats_bytes = memory_bytes(cluster.server)
        result = run_load(f"idle --session --clients {count} --hold 1", [node], [node])
        nats_bytes = memory_bytes(cluster.server) - nats_bytes
        row("Memory, bytes", f"{result['bytes_per_conn']:,.0f}", f"{nats_bytes / count:,.0f}")
        row("Stored bytes", "", cluster.server.api("STREAM.INFO.MQ_STATE")["state"]["bytes"] // count)
        costs = [f"{(cpu_us(each) - start) / count:,.0f}" for each, start in before.items()]
        row("CPU µs to connect, subscribe and get one message", *costs)


def failures(options: argparse.Namespace) -> None:
    heading("Failure", "Result")
    with new_cluster() as cluster:
        survivor, *nodes = cluster.start_daemons(4)
        traffic = Traffic(survivor, survivor)  # gives the claim something to replay
        times = []
        for node in nodes:
            node.connect("device", **KEPT).subscribe("commands", qos=1)
            traffic.flow(1)
            node.kill()
            started = time.perf_counter()
            survivor.connect("device", session_present=True, **KEPT)
            times.append((time.perf_counter() - started) * 1000)
        row("CONNACK after `kill -9` at 750 messages a second, worst of 3", f"{max(times):.0f} ms")
    for qos in (0, 1):
        with new_cluster() as cluster:
            node = cluster.daemon({"capacity.maximum_bytes": BUDGET_MIB << 20})
            growth, _ = flood(node, cluster.server.pause, qos, size=1000)
            title = (
                f"Memory growth in a QoS {qos} flood while NATS is frozen, with a budget of {BUDGET_MIB} MiB"
            )
            row(title, f"{growth / 2**20:.0f} MiB")


def recovery_seconds(count: int, has_wills: bool, delay: float) -> float:
    """Return the time until all devices of a killed node have their CONNACK from another."""
    with new_cluster() as cluster:
        url = cluster.server.url
        if delay:
            link = DistantLink(cluster.server, delay)
            cluster.cleanup.callback(link.close)
            url = link.url
        doomed = cluster.daemon()
        survivor = cluster.daemon(servers=url)
        with connect_fleet(doomed, count, has_wills):
            doomed.kill()
        started = time.perf_counter()
        with connect_fleet(survivor, count, has_wills, session_present=True):
            return time.perf_counter() - started


def recovery(options: argparse.Namespace) -> None:
    heading("Return after `kill -9`", "Without wills, s", "With retained wills, s", "Ratio")
    few = options.sessions // 10
    growth = []
    for delay in (0, 0.01):
        link = f"{delay * 1000:g} ms added to NATS"
        seconds = {}
        for count in (few, 10 * few):
            plain = recovery_seconds(count, False, delay)
            wills = seconds[count] = recovery_seconds(count, True, delay)
            row(f"{count:,} devices, {link}", f"{plain:.1f}", f"{wills:.1f}", f"{plain / wills:.2f}")
        growth.append((link, f"{seconds[10 * few] / seconds[few]:.1f}"))
    heading("Ten times the devices, with wills", "Growth of the time")
    for cells in growth:
        row(*cells)


def main() -> None:
    parts = {part.__name__: part for part in (local, throughput, fleet, roles, sessions, failures, recovery)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--before", type=Path, help="a source tree to compare the local engine with")
    parser.add_argument("--only", action="append", choices=parts, help="run only this part; repeatable")
    parser.add_argument("--secs", type=float, default=1.5, help="length of a fleet run; others scale with it")
    parser.add_argument("--rate", type=int, default=8000, help="messages a second of the fleet")
    parser.add_argument("--sessions", type=int, default=5000, help="devices for memory and recovery")
    options = parser.parse_args()
    if options.before and not (options.before / "broker").is_dir():
        parser.error(f"{options.before} is not a pybroker source tree")
    for name in options.only or parts:
        parts[name](options)


if __name__ == "__main__":
    main()
