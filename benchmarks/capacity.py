"""Find the highest rate of single messages that one core sustains from a fleet.

    python -m benchmarks.capacity [SETUP...] [--compiled PYTHON] [--release FOLDER] [--older FOLDER]

The rate rises in steps of a quarter, and the brokers take turns at each step. A broker drops out when the
median p99 latency of its turns reaches 50 ms.
"""

from __future__ import annotations

import argparse
import contextlib
import statistics

from benchmarks.deployed import Build, Contender, Setup, choose_setups, make_parser, prepare
from benchmarks.tables import markdown, short

MAX_P99_US = 50_000
SETUPS = {
    "plain": Setup("plain", ""),
    "stored": Setup("persistent sessions", "session"),
    "group": Setup("a shared group of five, and persistent sessions", "group session"),
    "retained": Setup("retained", "retain"),
}


def highest_rates(setup: Setup, builds: dict[str, Build | None], options: argparse.Namespace) -> list[float]:
    """Return the last rate that each broker sustained, or 0."""
    sustained = dict.fromkeys(builds, 0.0)
    with contextlib.ExitStack() as stack:
        brokers = {}
        for name, installed in builds.items():
            brokers[name] = Contender(stack, setup, installed, options)
            brokers[name].take_turn()
        for step in range(options.steps):
            rate = options.rate * options.step**step
            turns = [
                {name: broker.take_turn(rate)[1] for name, broker in brokers.items()}
                for _ in range(options.turns)
            ]
            for name in tuple(brokers):
                if statistics.median(turn[name] for turn in turns) < MAX_P99_US:
                    sustained[name] = rate
                else:
                    del brokers[name]
    return list(sustained.values())


def main() -> None:
    parser = make_parser(__doc__, SETUPS, devices=5000)
    parser.set_defaults(rate=5120)
    parser.add_argument("--steps", type=int, default=16, help="the most steps to try")
    parser.add_argument("--turns", type=int, default=5, help="turns at each step")
    parser.add_argument("--step", type=float, default=1.25, help="the factor between two rates")
    options = parser.parse_args()
    setups = choose_setups(parser, options.setups, SETUPS)
    builds = prepare(options)
    rows = [[setup.title, *map(short, highest_rates(setup, builds, options))] for setup in setups.values()]
    print(markdown(["Messages a second", *builds], rows))


if __name__ == "__main__":
    main()
