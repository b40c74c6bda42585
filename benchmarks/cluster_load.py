"""Measure how the CPU time of a cluster's busiest node falls as nodes are added.

    python -m benchmarks.cluster_load [LOAD...] [--before FOLDER] [--set KEY=VALUE]
    python -m benchmarks.cluster_load telemetry --nodes 4 --rounds 1    # a quick look

2,000 devices with persistent sessions, each with a will and a subscription, are spread over the nodes. 4,000
single QoS 1 messages a second come at random times (steady), or 1,000 at once (bursts). A plain broker with a
store file and the clusters all keep running, while the load moves from one to the next. A turn measures one
second, which includes one checkpoint, and each figure is the median of the rounds. Steady turns that fall
behind do not count.

With --before, it also prints what a message costs a node against that source tree. `connections` compares
the cost of a connection that ends at once, with and without a subscriber to device events.

It takes about four minutes, or seven with a comparison. It needs Linux, a C compiler, mosquitto_sub and
nats-server 2.10.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import resource
import subprocess
import sys
from itertools import product
from math import isnan, nan
from pathlib import Path
from statistics import median
from time import sleep
from typing import NamedTuple

from benchmarks.cluster import ROOT, Cluster, DaemonNode, build, cpu_us, heading, new_cluster, row, run_load

BURST_MESSAGES = 1000
SETTLE_SECONDS = 0.2  # for the saves that follow the last connections of a turn
MODES = {"steady": 0, "bursts": BURST_MESSAGES}
MAX_STEADY_DELAY_US = 250_000  # a turn with a higher median has fallen behind
LOADS = {
    "telemetry": "--share --subs {nodes}",  # to a shared subscription with a member on each node
    "commands": "--commands --subs 4 --window 250",  # from four back ends to single devices
    "retained": "--retain --no-consumer --topics {devices}",  # each device replaces its state
    "wildcard": "",  # one consumer takes everything
}


class Setup(NamedTuple):
    nodes: int  # 0 for the plain broker
    is_other: bool = False  # it has the source tree of --before and the settings of --set

    def __str__(self) -> str:
        return f"{self.nodes or 'Plain'}{', other' * self.is_other}"


class Turn(NamedTuple):
    busiest_us: float  # CPU time, divided by all messages
    all_us: float
    nats_us: float
    delay_ms: float  # the median, until the delivery or else the acknowledgement


UNKNOWN = Turn(nan, nan, nan, nan)
Results = dict[tuple[str, str, Setup], Turn]  # by load and mode

COMPARISONS = [(4, 0), (2, 1), (4, 1)]  # numbers of nodes


def start_nodes(cluster: Cluster, count: int, settings: list[str], root: Path = ROOT) -> list[DaemonNode]:
    if count:
        settings = [*(f"{key}={value}" for key, value in cluster.settings.items()), *settings]
    else:
        settings = [f"store.path={cluster.folder / 'plain.db'}"]
    flags = ["--listen=127.0.0.1:0", *(f"--set={each}" for each in settings)]
    nodes = [cluster.serve(*flags, root=root) for _ in range(count or 1)]
    return [node.wait_ready() for node in nodes]


class Contender:
    """A running set-up with its connected fleet."""

    def __init__(
        self, stack: contextlib.ExitStack, load: str, setup: Setup, options: argparse.Namespace
    ) -> None:
        cluster = stack.enter_context(new_cluster())
        root = options.before.resolve() if setup.is_other and options.before else ROOT
        nodes = start_nodes(cluster, setup.nodes, options.set if setup.is_other else [], root)
        self._pids = [each.process.pid for each in (*nodes, cluster.server)]
        ports = ",".join(str(node.port()) for node in nodes)
        flags = (
            f"fleet --devices --session --qos 1 --turns --stall 60 --warmup 0.5 --secs {options.secs} "
            f"--pubs {options.devices} --rate {options.rate} --port {ports} "
            f"--pid {','.join(map(str, self._pids))} "
        ) + LOADS[load].format(nodes=len(nodes), devices=options.devices)
        command = [str(build()[0]), *flags.split()]
        self._fleet = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        stack.enter_context(self._fleet)
        stack.callback(self._fleet.kill)
        self.take_turn("steady")  # connects the fleet

    def take_turn(self, mode: str) -> Turn | None:
        assert self._fleet.stdin is not None and self._fleet.stdout is not None
        print(MODES[mode], file=self._fleet.stdin, flush=True)
        result = json.loads(self._fleet.stdout.readline() or sys.exit("the load generator failed"))
        if result["lost"] or result["duplicated"]:
            sys.exit(f"messages were lost or reordered: {result}")
        *nodes, nats = (result[f"cpu_us_{pid}"] for pid in self._pids)
        delay_us = result.get("p50_us") or result["ack_p50_us"]
        if mode == "steady" and delay_us > MAX_STEADY_DELAY_US:
            return None
        return Turn(max(nodes), sum(nodes), nats, delay_us / 1000)


def measure(load: str, setups: list[Setup], options: argparse.Namespace) -> Results:
    turns: dict[tuple[str, str, Setup], list[Turn]] = {}
    with contextlib.ExitStack() as stack:
        contenders = {setup: Contender(stack, load, setup, options) for setup in setups}
        for mode in options.mode or MODES:
            for _ in range(options.rounds):
                for setup, contender in contenders.items():
                    turns.setdefault((load, mode, setup), []).extend(
                        filter(None, [contender.take_turn(mode)])
                    )
    return {
        key: Turn(*map(median, zip(*each, strict=True))) if each else UNKNOWN for key, each in turns.items()
    }


def lone_publisher_ratio() -> float:
    """Return the rate of a publisher with one message in flight, divided by that without the tick."""
    load = "throughput --qos 1 --window 1 --warmup 0 --secs 0.25"
    with new_cluster() as cluster:
        paced = cluster.daemon()
        unpaced = cluster.daemon(prefix="unpaced", batch_interval=0)
        rates = [
            [run_load(load, [each], [each])["delivered_per_s"] for each in (paced, unpaced)]
            for _ in range(15)
        ]
    return median(first / second for first, second in rates)


def measure_connections(options: argparse.Namespace) -> None:
    """Let clients connect to two nodes and leave. The clusters of the source trees take turns."""
    roots = [ROOT, *([options.before.resolve()] if options.before else [])]
    heading(
        "Connections, CPU µs of both nodes for each", "This tree", *["--before", "Ratio"] * (len(roots) - 1)
    )
    with contextlib.ExitStack() as stack:
        clusters = [start_nodes(stack.enter_context(new_cluster()), 2, [], root) for root in roots]
        for has_subscriber in (False, True):
            if has_subscriber:
                for nodes in clusters:
                    command = ["mosquitto_sub", "-h", "127.0.0.1", "-p", str(nodes[0].port()), "-q", "1"]
                    command += ["-t", "$SYS/clients/+/+"]
                    stack.callback(
                        stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL)).kill
                    )
                sleep(3)  # an earlier release takes a moment to tell the other node
            costs: list[list[float]] = [[] for _ in roots]
            for number in range(options.rounds + 1):
                for index in range(len(roots))[:: 1 if number % 2 else -1]:
                    nodes = clusters[index]
                    before = sum(map(cpu_us, nodes))
                    load = f"connect --count {options.devices} --prefix turn{number}-{has_subscriber}"
                    run_load(load, nodes, nodes)
                    sleep(SETTLE_SECONDS)
                    if number:  # the first turn warms up
                        costs[index].append((sum(map(cpu_us, nodes)) - before) / options.devices)
            cells = [f"{median(each):.0f}" for each in costs]
            if options.before:
                cells.append(f"{median(ours / theirs for ours, theirs in zip(*costs, strict=True)):.3f}")
            row("With a subscriber to device events" if has_subscriber else "Without a subscriber", *cells)


def print_comparison(results: Results) -> None:
    heading("CPU time of all nodes per message", "Nodes", "This tree / other")
    for (load, mode, setup), other in results.items():
        if setup.is_other:
            row(
                f"{load}, {mode}",
                setup.nodes,
                f"{results[load, mode, Setup(setup.nodes)].all_us / other.all_us:.3f}",
            )


def print_ratios(results: Results, lone_ratio: float) -> None:
    def turn(load: str, mode: str, nodes: int) -> Turn:
        return results.get((load, mode, Setup(nodes)), UNKNOWN)

    heading("Speed of the busiest node", "Ratio")
    for (more, fewer), load, mode in product(COMPARISONS, LOADS, MODES):
        ratio = turn(load, mode, fewer).busiest_us / turn(load, mode, more).busiest_us
        if not isnan(ratio):
            row(f"{more} nodes against {fewer or 'a plain broker'}, {load}, {mode}", f"{ratio:.2f}")
    if not isnan(lone_ratio):
        row("A lone publisher's rate, with / without the tick", f"{lone_ratio:.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    add = parser.add_argument
    add(
        "loads",
        nargs="*",
        metavar="LOAD",
        help=f"any of {', '.join(LOADS)}, lone, connections (default: all)",
    )
    add("--before", type=Path, metavar="FOLDER", help="compare with clusters from this source tree")
    add(
        "--set",
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help="compare with this setting; repeatable",
    )
    add(
        "--nodes",
        type=int,
        nargs="+",
        default=[0, 1, 2, 4],
        help="the clusters' sizes; 0 is the plain broker",
    )
    add("--mode", action="append", choices=MODES, help="run only this mode")
    add("--rounds", type=int, default=3)
    add("--secs", type=float, default=1.0, help="measured length of a turn")
    add("--devices", type=int, default=2000)
    add("--rate", type=int, default=4000, help="messages a second")
    options = parser.parse_args()
    loads = options.loads or [*LOADS, "lone", "connections"]
    if unknown := set(loads) - {*LOADS, "lone", "connections"}:
        parser.error(f"unknown load: {', '.join(sorted(unknown))}")
    if options.before and not (options.before / "broker").is_dir():
        parser.error(f"{options.before} is not a pybroker source tree")
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    setups = [Setup(count) for count in options.nodes]
    if options.before or options.set:
        setups += [Setup(count, is_other=True) for count in options.nodes if count]
    results: Results = {}
    heading("Load", "Nodes", "Busiest, CPU µs per message", "All nodes", "NATS", "Median delay, ms")
    for name in (each for each in loads if each in LOADS):
        for (load, mode, setup), turn in measure(name, setups, options).items():
            results[load, mode, setup] = turn
            row(f"{load}, {mode}", setup, *("behind" if isnan(each) else f"{each:.1f}" for each in turn))
    print_ratios(results, lone_publisher_ratio() if "lone" in loads else nan)
    if options.before or options.set:
        print_comparison(results)
    if "connections" in loads:
        measure_connections(options)


if __name__ == "__main__":
    main()
