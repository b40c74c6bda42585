"""Compare this tree with an earlier one, closely enough to see a difference of 5 %.

    python benchmarks/alternate.py FOLDER PATTERN... [--turns 30]

For each scenario of `run.py` that matches a pattern, both daemons keep running while the load alternates
between them every quarter second. The result is the median of the turns' ratios.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import statistics
import subprocess
import sys
from collections.abc import Callable, Iterator
from fnmatch import fnmatch
from functools import partial
from pathlib import Path

import peers
from mqttload import compare
from run import build, free_ports, load_arguments
from scenarios import SCENARIOS, Scenario
from tables import markdown, short

TURN_SECONDS = 0.25
BROKER_CORE = 0
LOAD_CORE = 1

Result = dict[str, float]


@contextlib.contextmanager
def running(tree: Path, scenario: Scenario) -> Iterator[Callable[[], Result]]:
    """Start the daemon of *tree*, and yield a function that runs one turn of the load."""
    contender = peers.pybroker(str(tree), sys.executable, env={"PYTHONPATH": str(tree.resolve())})
    command, settings = contender.start(scenario) or sys.exit(f"{scenario.name} cannot run here")
    broker = compare.Broker(str(tree), command, settings, BROKER_CORE, str(peers.CACHE), True, contender.env)
    ports = free_ports()
    port, other_port = next(ports), next(ports)
    broker.start(port, other_port)
    try:
        load = [word for word in load_arguments(scenario, TURN_SECONDS) if word != "--keep"]
        load += ["--port", str(port if scenario.over == "tcp" else other_port)]
        load += ["--pid", ",".join(map(str, broker.pids()))]
        yield partial(run_load, load, itertools.count())
    finally:
        broker.stop()


def run_load(load: list[str], turn_numbers: Iterator[int]) -> Result:
    command = ["taskset", "-c", str(LOAD_CORE), str(build()[0]), *load]
    if load[0] == "fleet":  # later turns must not match the sessions and retained messages that it leaves
        command += ["--prefix", f"t{next(turn_numbers):03}"]
    return dict(json.loads(subprocess.check_output(command, timeout=180)))


def measure(earlier: Path, scenario: Scenario, turns: int) -> Iterator[list[str]]:
    """Yield a table row for each figure of the scenario."""
    with running(earlier, scenario) as old, running(peers.HERE.parent, scenario) as new:
        results = [(old(), new()) for _ in range(turns + 1)][1:]  # the first turn warms up
    for figure in scenario.figures:
        pairs = [(before[figure.key], after[figure.key]) for before, after in results]
        medians = [short(statistics.median(values)) for values in zip(*pairs, strict=True)]
        ratio = statistics.median(after / before for before, after in pairs)
        yield [f"{scenario.name}: {figure.key}", *medians, f"{ratio:.2f}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("folder", type=Path, help="the earlier source tree")
    parser.add_argument("patterns", nargs="+", metavar="PATTERN", help="see `run.py --all --list`")
    parser.add_argument("--turns", type=int, default=30)
    args = parser.parse_args()
    if not (args.folder / "broker" / "__main__.py").exists():
        parser.error(f"{args.folder} is not a source tree of pybroker")
    chosen = [each for each in SCENARIOS if any(fnmatch(each.name, pattern) for pattern in args.patterns)]
    if not chosen:
        parser.error("no scenario matches")
    build()
    rows = [row for scenario in chosen for row in measure(args.folder, scenario, args.turns)]
    print(markdown(["Figure", "earlier", "this tree", "this tree / earlier"], rows))


if __name__ == "__main__":
    main()
