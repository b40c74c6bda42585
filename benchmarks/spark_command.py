"""Measure `python -m spark` as a scheduled job runs it: each time in a new JVM. Linux only.

    python -m benchmarks.spark_command [--release CHECKOUT] [--only PART ...] [--choices] [--cache FOLDER]

The figures are the CPU time and the peak memory of the command and all its processes. With another checkout,
the versions take turns on the same logs, and must write equal gold tables. DuckDB compares the tables.
--choices adds a table of the cheaper ways to process the part `bulk`, and of a plain Spark job.

Each version has a new cache, so its second run writes the class archive, and the later ones use it.
To leave out the parts `first` and `second`, pass a --cache that has an archive, such as ~/.cache.
"""

from __future__ import annotations

import argparse
import ctypes
import json
import os
import random
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from itertools import count, islice, takewhile
from pathlib import Path
from typing import NamedTuple

import duckdb

from benchmarks.spark import ROOT, cpu, tree
from benchmarks.tables import markdown
from broker.message_log.line import EventRecord, MessageRecord, Publisher
from spark.gold.tables import GOLD_TABLES
from spark.tools.logfiles import Segments

RULES = """[[rule]]
name = "plant"
filter = "site/#"
format = "json"
event_time = { path = "ts" }
meters = { energy = "total" }
"""
DEVICES = 300
START_MICROSECONDS = int(datetime(2026, 11, 27, 6, tzinfo=UTC).timestamp()) * 10**6
GAP_MICROSECONDS = 100_000
LATE_SHARE = 0.03
REPEATED_SHARE = 0.02
PR_SET_CHILD_SUBREAPER = 36
SAMPLE_SECONDS = 0.5
SAMPLES_PER_MEMORY = 6  # reading it takes the kernel a while
LOG = "--log=../log"
OUT = "--out=out"
SCHEMAS = "--schemas=../rules.toml"
COMMAND = ("spark", LOG, OUT, SCHEMAS)
# For each part: the devices, the fields of a message, and the messages that arrive before each run.
PARTS = {
    "first": (DEVICES, 7, [24]),
    "second": (DEVICES, 7, [24]),
    "few": (DEVICES, 7, [24]),
    "bulk": (DEVICES, 7, [200_000, 100]),
    "large": (DEVICES, 7, [500_000]),
    "wide": (10, 300, [24_000]),
}


class Version(NamedTuple):
    checkout: Path
    cache: Path  # has the class archive


class Cost(NamedTuple):
    seconds: float
    peak_bytes: int


def untidy_messages(devices: int, fields: int) -> Iterator[MessageRecord]:
    """Yield readings with a time, a total and texts. Some are late, and some repeat their predecessor.

    The numbers are multiples of a quarter, so their sums do not depend on the order of addition.
    """
    rng = random.Random(1)
    publishers = [Publisher(f"d{number}", number + 1, 5) for number in range(devices)]
    payloads: dict[int, bytes] = {}
    for number in count():
        device = number % devices
        arrival = START_MICROSECONDS + number * GAP_MICROSECONDS
        if device not in payloads or rng.random() >= REPEATED_SHARE:
            second = arrival // 10**6 - (rng.randrange(60, 1800) if rng.random() < LATE_SHARE else 0)
            values = {
                "ts": second * 1000,
                "energy": 1000 + (second - START_MICROSECONDS // 10**6) // 30 / 4,
                "mode": rng.choice(("auto", "auto", "manual")),
                "firmware": f"v1.{device % 4}",
            }
            values |= {f"probe{index}": 20 + rng.randrange(40) / 4 for index in range(fields - len(values))}
            payloads[device] = json.dumps(values).encode()
        yield MessageRecord(arrival, f"site/{device % 20}/d{device}", 4, publishers[device], payloads[device])


class Log:
    """A log that also has the events of each device's first connection, as a broker's log has."""

    def __init__(self, folder: Path) -> None:
        self._messages = Segments(folder, "messages", "n", 1, 20_000, False)
        self._events = Segments(folder, "events", "n", 1, 20_000, False)
        self._connected: set[Publisher] = set()

    def add(self, messages: Iterable[MessageRecord]) -> None:
        for message in messages:
            if message.publisher not in self._connected:
                self._connected.add(message.publisher)
                self._events.add(EventRecord(message.at, "connect", message.publisher, (("rc", 0),)))
                self._events.add(EventRecord(message.at, "session", message.publisher, (("st", "created"),)))
            self._messages.add(message)
        self._messages.close()
        self._events.close()


def memory_bytes() -> int:
    """Return the memory of the processes below this one. A page that several share counts once."""
    total = 0
    for pid in tree(os.getpid())[1:]:
        with suppress(OSError):
            found = re.search(r"Pss: +(\d+) kB", Path(f"/proc/{pid}/smaps_rollup").read_text())
            total += int(found[1]) << 10 if found else 0
    return total


def adopt_orphans() -> None:
    """The JVM outlives the command. As a child of this process, it is counted to its end."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1)


def run_module(version: Version, folder: Path, arguments: Sequence[str]) -> Cost:
    """Run `python -m` in *folder*, which is beside the log."""
    folder.mkdir(exist_ok=True)
    command = [sys.executable, "-m", *arguments]
    environment = os.environ | {"PYTHONPATH": str(version.checkout), "XDG_CACHE_HOME": str(version.cache)}
    environment["SPARK_LOCAL_IP"] = "127.0.0.1"
    began = cpu() - time.process_time()
    peak = 0
    with tempfile.TemporaryFile("w+") as output:
        process = subprocess.Popen(command, cwd=folder, env=environment, stdout=output, stderr=output)
        for sample in takewhile(lambda _: process.poll() is None, count()):
            cpu()  # remembers the time of the workers
            if sample % SAMPLES_PER_MEMORY == 0:
                peak = max(peak, memory_bytes())
            time.sleep(SAMPLE_SECONDS)
        with suppress(ChildProcessError):
            while True:
                os.wait()
        if process.returncode:
            output.seek(0)
            sys.exit(f"{version.checkout} ended with status {process.returncode}:\n{output.read()[-5000:]}")
    return Cost(cpu() - time.process_time() - began, peak)


def measure_choices(version: Version, folder: Path, flags: Sequence[str], whole: Cost) -> dict[str, float]:
    """Return the CPU seconds of each way to process the new messages. Each keeps tables of its own."""
    ingest = run_module(version, folder / "silver", ["spark.ingest", LOG, OUT, "--once"])
    decode = run_module(version, folder / "silver", ["spark.decode", OUT, SCHEMAS, "--once"])
    sensors = run_module(version, folder / "sensors", [*COMMAND, "--sensors-only", *flags])
    baseline = run_module(version, folder / "baseline", ["benchmarks.spark_baseline", "../log", "out"])
    return {
        "Ingest alone": ingest.seconds,
        "Up to silver": ingest.seconds + decode.seconds,
        "`--sensors-only`": sensors.seconds,
        "Everything": whole.seconds,
        "Baseline": baseline.seconds,
    }


def different_tables(one: Path, other: Path) -> list[str]:
    """Return the names of the gold tables whose rows differ between two folders of tables."""

    def checksum(table: Path) -> object:
        files = [str(file) for file in table.rglob("*.parquet")]
        query = "SELECT count(*), sum(hash(rows::VARCHAR)) FROM read_parquet(?) AS rows"
        return duckdb.execute(query, [files]).fetchone() if files else (0, None)

    names = (definition.name for definition in GOLD_TABLES.values())
    return [name for name in names if checksum(one / name) != checksum(other / name)]


def measure(part: str, folder: Path, versions: Sequence[Version], options: argparse.Namespace) -> bool:
    """Print the cost of each run of *part*. Return True if the versions wrote equal tables."""
    devices, fields, (first, *later) = PARTS[part]
    (folder / "rules.toml").write_text(RULES)
    log = Log(folder / "log")
    messages = untidy_messages(devices, fields)
    are_equal = True
    choices = {}
    for size in (min(first, options.messages or first), *later):
        log.add(islice(messages, size))
        arguments = [*COMMAND, *options.flag]
        ours, *others = (run_module(each, folder / str(at), arguments) for at, each in enumerate(versions))
        line = f"{part:6} {size:7,} messages: {ours.seconds:6.1f} s, {size / ours.seconds:5.0f} a second"
        line += f", {ours.peak_bytes / 1e9:.1f} GB"
        for release in others:
            different = different_tables(folder / "0/out", folder / "1/out")
            are_equal = are_equal and not different
            line += f"; {ours.seconds / release.seconds:.2f} of the release's {release.seconds:.1f} s"
            line += f"; different tables: {', '.join(different) or 'none'}"
        print(line, flush=True)
        if options.choices and part == "bulk":
            heading = f"{size:,} {'more' if choices else 'messages'}"
            choices[heading] = measure_choices(versions[0], folder, options.flag, ours)
    if choices:
        columns = list(choices.values())
        rows = ([name, *(f"{column[name]:.0f}" for column in columns)] for name in columns[0])
        print(markdown(["CPU seconds", *choices], rows), flush=True)
    return are_equal


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--release", type=Path, help="another checkout, to compare with")
    add("--only", nargs="+", choices=PARTS, default=list(PARTS))
    add("--choices", action="store_true", help="also measure the cheaper ways, and the baseline")
    add("--cache", type=Path, metavar="FOLDER", help="the XDG_CACHE_HOME of all versions")
    add("--messages", type=int, metavar="N", help="at most so many in the first run of a part")
    add("--flag", action="append", default=[], help="for the command, as in --flag=--redo")
    add("--keep", type=Path, metavar="FOLDER", help="leave the logs and tables there")
    options = parser.parse_args()
    adopt_orphans()
    checkouts = [ROOT, options.release.absolute()] if options.release else [ROOT]
    results = []
    with tempfile.TemporaryDirectory() as temporary:
        versions = [
            Version(checkout, Path(options.cache or f"{temporary}/cache{index}").absolute())
            for index, checkout in enumerate(checkouts)
        ]
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # an installed package has bytecode
        for part in options.only:
            folder = Path(options.keep or temporary, part)
            folder.mkdir(parents=True)
            results.append(measure(part, folder, versions, options))
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
