"""Measure how long a program's own sockets, timers and threads wait while its broker serves a fleet.

    python -m benchmarks.host_latency [--release FOLDER] [--turns 40]

The brokers take turns as in deployed.py. Only the events during a broker's own turns count.
"""

from __future__ import annotations

import contextlib
import shlex
import statistics
import tempfile
import time
from pathlib import Path

from benchmarks import peers
from benchmarks.deployed import SETUPS, Contender, make_parser, prepare
from benchmarks.tables import markdown, short

KINDS = ("socket", "timer", "thread")
WARM_TURNS = 4


def describe(result: Path, kind: str, turns: list[tuple[float, float]]) -> str:
    waits_us = [
        float(seconds) * 1e6
        for each, due, seconds in map(str.split, result.read_text().splitlines())
        if each == kind and any(began <= float(due) <= ended for began, ended in turns)
    ]
    percentiles = statistics.quantiles(waits_us, n=100, method="inclusive")
    return f"{short(percentiles[49])} / {short(percentiles[98])}"


def main() -> None:
    parser = make_parser(__doc__, ["embedded"], devices=2000)
    parser.add_argument("--turns", type=int, default=40)
    options = parser.parse_args()
    builds = {name: installed for name, installed in prepare(options).items() if installed is not None}
    turns: dict[str, list[tuple[float, float]]] = {name: [] for name in builds}
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        brokers = {}
        for name, installed in builds.items():
            program = [installed.python, str(peers.HERE / "host_program.py")]
            command = shlex.join([*program, "tcp://127.0.0.1:{port}", str(Path(folder, name))])
            daemon = peers.Daemon(name, command, env={**peers.BYTECODE, "PYTHONPATH": installed.tree})
            brokers[name] = Contender(stack, SETUPS["embedded"], daemon, options)
            brokers[name].take_turn()
        for _ in range(WARM_TURNS + options.turns):
            for name, broker in brokers.items():
                began = time.monotonic()
                broker.take_turn()
                turns[name].append((began, time.monotonic()))
        stack.close()
        rows = [
            [kind, *(describe(Path(folder, name), kind, turns[name][WARM_TURNS:]) for name in builds)]
            for kind in KINDS
        ]
    print(markdown(["Median / p99 wait, µs", *builds], rows))


if __name__ == "__main__":
    main()
