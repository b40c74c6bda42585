"""Measure `python -m spark` as a scheduled job runs it: each time in a new JVM. Linux only.

    python -m benchmarks.spark_command [--release CHECKOUT] [--only PART ...]

The figure is the CPU time of the command and all its processes. With another checkout, the versions take
turns on the same logs, and must write equal gold tables. DuckDB compares the tables.

The parts share a new cache, so the second run writes the class archive, and the later ones use it.
"""

from __future__ import annotations

import argparse
import ctypes
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from itertools import count, islice
from pathlib import Path

import duckdb

from benchmarks.spark import ROOT, cpu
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
# For each part: the devices, the fields of a message, and the messages that arrive before each run.
PARTS = {
    "first": (DEVICES, 7, [24]),
    "second": (DEVICES, 7, [24]),
    "few": (DEVICES, 7, [24]),
    "bulk": (DEVICES, 7, [50_000, 100]),
    "large": (DEVICES, 7, [500_000]),
    "wide": (10, 300, [24_000]),
}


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


def run_command(checkout: Path, folder: Path, flags: Sequence[str]) -> float:
    """Run the command in *folder*, which is beside the log. Return its CPU seconds."""
    folder.mkdir(exist_ok=True)
    command = [sys.executable, "-m", "spark", "--log=../log", "--out=out", "--schemas=../rules.toml", *flags]
    environment = os.environ | {"PYTHONPATH": str(checkout), "SPARK_LOCAL_IP": "127.0.0.1"}
    began = cpu() - time.process_time()
    with tempfile.TemporaryFile("w+") as output:
        process = subprocess.Popen(command, cwd=folder, env=environment, stdout=output, stderr=output)
        while process.poll() is None:
            cpu()  # remembers the time of the workers
            time.sleep(SAMPLE_SECONDS)
        with suppress(ChildProcessError):
            while True:
                os.wait()
        if process.returncode:
            output.seek(0)
            sys.exit(f"{checkout} ended with status {process.returncode}:\n{output.read()[-5000:]}")
    return cpu() - time.process_time() - began


def different_tables(one: Path, other: Path) -> list[str]:
    """Return the names of the gold tables whose rows differ between two folders of tables."""

    def checksum(table: Path) -> object:
        files = [str(file) for file in table.rglob("*.parquet")]
        query = "SELECT count(*), sum(hash(rows::VARCHAR)) FROM read_parquet(?) AS rows"
        return duckdb.execute(query, [files]).fetchone() if files else (0, None)

    names = (definition.name for definition in GOLD_TABLES.values())
    return [name for name in names if checksum(one / name) != checksum(other / name)]


def measure(part: str, folder: Path, checkouts: Sequence[Path], flags: Sequence[str]) -> bool:
    """Print the cost of each run of *part*. Return True if the checkouts wrote equal tables."""
    devices, fields, batches = PARTS[part]
    (folder / "rules.toml").write_text(RULES)
    log = Log(folder / "log")
    messages = untidy_messages(devices, fields)
    are_equal = True
    for size in batches:
        log.add(islice(messages, size))
        seconds = [run_command(each, folder / str(index), flags) for index, each in enumerate(checkouts)]
        line = f"{part:6} {size:7,} messages: {seconds[0]:6.1f} s, {size / seconds[0]:5.0f} a second"
        if len(checkouts) > 1:
            different = different_tables(folder / "0/out", folder / "1/out")
            are_equal = are_equal and not different
            line += f"; {seconds[0] / seconds[1]:.2f} of the release's {seconds[1]:.1f} s"
            line += f"; different tables: {', '.join(different) or 'none'}"
        print(line, flush=True)
    return are_equal


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--release", type=Path, help="another checkout, to compare with")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--flag", action="append", default=[], help="for the command, as in --flag=--redo")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="leave the logs and tables there")
    options = parser.parse_args()
    # The JVM outlives the command. As a child of this process, it is counted to its end.
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1)
    checkouts = [ROOT, options.release.absolute()] if options.release else [ROOT]
    results = []
    with tempfile.TemporaryDirectory() as temporary:
        os.environ["XDG_CACHE_HOME"] = temporary
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # an installed package has bytecode
        for part in options.only:
            folder = Path(options.keep or temporary, part)
            folder.mkdir(parents=True)
            results.append(measure(part, folder, checkouts, options.flag))
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
