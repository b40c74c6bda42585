"""Count the Python calls that the event loop makes for each message of deployed.py.

    python -m benchmarks.calls [SETUP...] [--release FOLDER] [--functions N]

The count hardly depends on the speed of the machine. It falls at higher rates, because more messages then
share a wake-up and a commit.
"""

from __future__ import annotations

import argparse
import contextlib
import marshal
import os
import signal
import sys
import tempfile
import time
from collections import Counter
from dataclasses import replace
from pathlib import Path

from benchmarks import peers
from benchmarks.deployed import SETUPS, Build, Contender, Setup, choose_setups, make_parser, prepare
from benchmarks.tables import markdown, short

RESULT_TIMEOUT_SECONDS = 30


def count_calls(setup: Setup, installed: Build, options: argparse.Namespace) -> dict[str, float]:
    """Return the calls of each function for one message or device."""
    with contextlib.ExitStack() as stack:
        result = Path(stack.enter_context(tempfile.TemporaryDirectory()), "profile")
        profiled = replace(installed, arguments=(str(peers.HERE / "profiled.py"), str(result)))
        broker = Contender(stack, setup, profiled, options)
        for _ in range(options.turns):
            broker.take_turn()
        before = broker.count
        os.kill(broker.pid, signal.SIGUSR1)
        for _ in range(options.turns):
            broker.take_turn()
        os.kill(broker.pid, signal.SIGUSR1)
        deadline = time.monotonic() + RESULT_TIMEOUT_SECONDS
        while not result.exists():
            if time.monotonic() > deadline:
                sys.exit("the broker did not write its profile")
            time.sleep(0.01)
        calls: Counter[str] = Counter()
        for (file, _, function), (_, count, *_) in marshal.loads(result.read_bytes()).items():
            calls[f"{'/'.join(Path(file).parts[-2:])}: {function}"] += count
    return {name: count / (broker.count - before) for name, count in calls.most_common()}


def main() -> None:
    parser = make_parser(__doc__, SETUPS, devices=2000)
    parser.add_argument("--turns", type=int, default=6, help="measured turns, after as many to warm up")
    parser.add_argument("--functions", type=int, default=0, metavar="N", help="list the N most called")
    options = parser.parse_args()
    setups = choose_setups(parser, options.setups, SETUPS)
    builds = {name: each for name, each in prepare(options).items() if each is not None and each.tree}
    rows = []
    for setup in setups.values():
        row = [setup.title]
        for name, installed in builds.items():
            calls = count_calls(setup, installed, options)
            row.append(short(sum(calls.values())))
            for function in list(calls)[: options.functions]:
                print(f"# {name}  {calls[function]:6.2f}  {function}", file=sys.stderr)
        rows.append(row)
    print(markdown(["Calls", *builds], rows))


if __name__ == "__main__":
    main()
