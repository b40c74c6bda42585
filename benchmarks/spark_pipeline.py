"""Measure how the Spark pipeline grows with its history and its batches. Linux only.

    python -m benchmarks.spark_pipeline [--only history|memory]

The session is warm, and the compared runs take turns.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from benchmarks.spark import ROOT, cpu
from broker.message_log.line import MessageRecord, Publisher
from spark.tools.logfiles import Segments, write_log

RULES = '[[rule]]\nname = "all"\nfilter = "site/#"\nformat = "json"\n'
PUBLISHER = Publisher("client", 1, 5, None)
HOUR = 3_600_000_000
WARM_UP_ROUNDS = 3
# Keeps one session, and runs the command for each line of arguments.
DRIVER = """
import contextlib, io, json, resource, sys
from spark import __main__ as command
from spark.session import build
session = build("benchmark")
for line in sys.stdin:
    with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
        assert command.run(command.parser().parse_args(json.loads(line)), session) == 0
    print(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss, flush=True)
"""


class Driver:
    """A process with a warm session."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process
        self.peak_megabytes = 0.0

    def run(self, folder: Path, *more: str) -> float:
        """Run `python -m spark` in *folder*. Return the CPU seconds of Python, the JVM and its workers."""
        assert self.process.stdin and self.process.stdout
        (folder / "rules.toml").write_text(RULES)
        names = {"log": "log", "out": "out", "schemas": "rules.toml", "output": "report.html"}
        flags = [f"--{flag}={folder / name}" for flag, name in names.items()]
        began = cpu(self.process.pid)
        print(json.dumps([*flags, *more]), file=self.process.stdin, flush=True)
        self.peak_megabytes = int(self.process.stdout.readline()) / 1024
        return cpu(self.process.pid) - began


@contextmanager
def driver(checkout: Path) -> Iterator[Driver]:
    environment = os.environ | {"PYTHONPATH": str(checkout), "SPARK_LOCAL_IP": "127.0.0.1"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    command = [sys.executable, "-c", DRIVER]
    with subprocess.Popen(command, cwd=checkout, env=environment, text=True, **pipes) as process:
        yield Driver(process)


def messages(count: int, start: int, step: int = 1000) -> Iterator[MessageRecord]:
    """Yield flat JSON messages with six fields on 1,000 topics, *step* microseconds apart."""
    rng = random.Random(1)
    for n in range(count):
        values = {"temperature": rng.randrange(4000) / 100, "humidity": rng.randrange(1000) / 10}
        values |= {"battery": n % 101, "link": n % 255, "open": n % 3 == 0, "mode": "auto"}
        topic = f"site/{n % 20}/d{n % 1000}"
        yield MessageRecord(start + n * step, topic, 0, PUBLISHER, json.dumps(values).encode(), None, None)


def this_hour() -> int:
    return time.time_ns() // 1000 // HOUR * HOUR


def print_ratio(what: str, measured: float, reference: float, unit: str) -> None:
    print(f"{what:44} {measured:7.1f} / {reference:7.1f} {unit:2} = {measured / reference:5.2f}", flush=True)


def least(jobs: Sequence[Callable[[], float]], rounds: int) -> list[float]:
    """Run the jobs in turn, and return the least figure of each."""
    return [min(each) for each in zip(*([job() for job in jobs] for _ in range(rounds)), strict=True)]


def measure_history(folder: Path, options: argparse.Namespace) -> None:
    """Add one message, and report on the last hour."""

    def cycle_after(hours: int) -> Callable[[], float]:
        work = folder / str(hours)
        log = Segments(work / "log", "messages", "n", 1, 100_000, False)
        for record in messages(10 * hours, this_hour() - hours * HOUR, HOUR // 10):
            log.add(record)

        def cycle() -> float:
            log.add(next(messages(1, time.time_ns() // 1000)))
            log.close()
            return ours.run(work, "--last=1h")

        cycle()
        for segment in sorted(log.root.rglob("*.jsonl"))[:-1]:  # as the log's retention does
            segment.unlink()
        return cycle

    with driver(ROOT) as ours:
        figures = least([cycle_after(options.hours), cycle_after(24)], WARM_UP_ROUNDS + options.rounds)
    print_ratio(f"a cycle after {options.hours:,} hours / after 24", *figures, "s")


def measure_memory(folder: Path, options: argparse.Namespace) -> None:
    """The JVM of a local session is also the executor, and keeps to its default heap of 1 GB."""
    peaks = []
    for count in (options.messages, options.messages // 10):
        write_log(messages(count, this_hour() - HOUR), folder / str(count) / "log")
        with driver(ROOT) as ours:
            ours.run(folder / str(count), f"--max-records={count}", "--format=json")
            peaks.append(ours.peak_megabytes)
    print_ratio(f"driver, a batch of {options.messages:,} / a tenth", *peaks, "MB")


def main() -> None:
    parts = {"history": measure_history, "memory": measure_memory}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=parts)
    parser.add_argument("--messages", type=int, default=1_000_000)
    parser.add_argument("--hours", type=int, default=360, help="of the long history")
    parser.add_argument("--rounds", type=int, default=2)
    options = parser.parse_args()
    for name in [options.only] if options.only else parts:
        with tempfile.TemporaryDirectory() as folder:
            parts[name](Path(folder), options)


if __name__ == "__main__":
    main()
