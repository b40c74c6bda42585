"""Compare the time to import and start a plain `Broker()` with that of an earlier source tree.

    python benchmarks/startup.py FOLDER [--rounds N]

Each run is a new interpreter with cached bytecode, and the two trees take turns. The time begins before the
first import, so it includes asyncio, and ends when the broker listens on loopback.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

GOAL = 0.7
PROGRAM = """
import time

began = time.process_time()

import asyncio
from broker import Broker

async def main():
    async with Broker(listen="tcp://127.0.0.1:0"):
        print(1000 * (time.process_time() - began))

asyncio.run(main())
"""


def measure_ms(tree: Path, bytecode_folder: str) -> float:
    """Return the CPU time of one import and start."""
    environ = {**os.environ, "PYTHONPATH": str(tree), "PYTHONPYCACHEPREFIX": bytecode_folder}
    environ.pop("PYTHONDONTWRITEBYTECODE", None)
    return float(subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=tree, env=environ))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="the source tree to compare with")
    parser.add_argument("--rounds", type=int, default=30)
    arguments = parser.parse_args()
    if arguments.rounds < 1 or not (arguments.folder / "broker").is_dir():
        parser.error("the folder must contain the package `broker`, and --rounds must be at least 1")
    trees = (arguments.folder.resolve(), Path(__file__).resolve().parents[1])
    with tempfile.TemporaryDirectory() as bytecode_folder:
        rounds = [[measure_ms(tree, bytecode_folder) for tree in trees] for _ in range(arguments.rounds + 1)]
    del rounds[0]  # it wrote the bytecode
    earlier, current = map(statistics.median, zip(*rounds, strict=True))
    ratio = statistics.median(after / before for before, after in rounds)
    print("| Import plus start | Earlier, CPU ms | This tree, CPU ms | Ratio | Goal |")
    print("| --- | ---: | ---: | ---: | ---: |")
    print(f"| `Broker()` | {earlier:.0f} | {current:.0f} | {ratio:.2f} | {GOAL} |")


if __name__ == "__main__":
    main()
