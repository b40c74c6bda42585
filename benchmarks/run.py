"""Compare pybroker with other MQTT brokers on many loads. README.md describes the method.

python benchmarks/run.py
python benchmarks/run.py --compiled ENV/bin/python --release ../pybroker-0.1.0
python benchmarks/run.py --scenario 'fleet-8k-*'
python benchmarks/run.py --all --rounds 5
"""

from __future__ import annotations

import argparse
import fnmatch
import itertools
import math
import os
import random
import re
import resource
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import peers
import tables
from mqttload import compare
from peers import CACHE, HERE, Contender
from quiet import Quiet
from scenarios import SCENARIOS, TABLES, Scenario

SOURCE = HERE / "mqttload" / "mqttload.c"
DEFAULT_MINUTES = 6.3  # the default benchmark starts no scenario after this
REGRESSION_ROUNDS = 5
FLEET_TIME_FACTOR = 1.5  # a fleet sends few messages, so its percentiles need a longer run


def main() -> None:
    options = parse_options()
    chosen = [each for each in SCENARIOS if each.default or options.all]
    if options.scenario:
        chosen = [
            each for each in SCENARIOS if any(fnmatch.fnmatch(each.name, name) for name in options.scenario)
        ]
    if not chosen:
        sys.exit("no scenario has this name; see --list --all")
    if options.list:
        print("\n".join(f"{each.name:24} {each.over:4} {each.load}" for each in chosen))
        return
    runs = list(run(build(), contenders(options), chosen, options))
    results = tables.Results(runs)
    print("\n\n".join(results.table(name) for name in TABLES if any(results.rows(name))))
    if any(each["broker"] == tables.RELEASE for each in runs):
        print("\n" + results.regressions())


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--scenario", action="append", metavar="PATTERN", help="run only these scenarios; repeatable")
    add("--all", action="store_true", help="run the optional scenarios too")
    add("--list", action="store_true", help="list the scenarios instead of running them")
    add("--rounds", type=int, help="repeat every scenario this often, without a time limit")
    add("--secs", type=float, default=1.0, help="measured seconds of a run; below 1, counts shrink too")
    add("--patience", type=float, default=0.0, metavar="SECONDS", help="wait for idle cores before each run")
    add(
        "--broker", action="append", choices=KNOWN, help=f"repeatable (default: {', '.join(DEFAULT_BROKERS)})"
    )
    add("--compiled", metavar="PYTHON", help="add the compiled build that this interpreter has installed")
    add("--release", metavar="FOLDER", help="print a comparison with this source tree of an earlier release")
    add("--mosquitto", action="append", default=[], metavar="BINARY", help="add another version of mosquitto")
    add("--flashmq", default=os.environ.get("FLASHMQ"), metavar="BINARY", help="add FlashMQ")
    add("--variant", action="append", default=[], metavar="NAME=FLAGS", help="add this tree with other flags")
    add("--peer", action="append", default=[], metavar="NAME=COMMAND", help="add any broker; see peers.py")
    add("--conf", action="append", default=[], metavar="NAME=TEXT", help="the configuration file of a --peer")
    return parser.parse_args()


# ---- the brokers

DEFAULT_BROKERS = ("mosquitto", "pybroker", "floor")
KNOWN = {
    "mosquitto": peers.mosquitto,
    "pybroker": lambda: [peers.from_source(tables.SOURCE)],
    "floor": lambda: [peers.floor()],
    "amqtt": peers.amqtt,
    "aedes": peers.aedes,
}


def contenders(options: argparse.Namespace) -> list[Contender]:
    """Return the brokers to measure, starting with the baseline."""
    found: list[Contender] = []
    for name, find in KNOWN.items():
        if name in (options.broker or DEFAULT_BROKERS):
            found += find() or sys.exit(
                f"{name} is not available: install it, or choose others with --broker"
            )
        if name == "pybroker" and options.compiled:
            found.append(peers.compiled(options.compiled))
    if options.release:
        found.append(peers.release(Path(options.release)))
    for binary in options.mosquitto:
        found += peers.mosquitto(binary)
    if options.flashmq:
        found += peers.flashmq(options.flashmq)
    found += [peers.from_source(*split(given)) for given in options.variant]
    confs = {title: text.replace("\\n", "\n") for title, text in map(split, options.conf)}
    for title, command in map(split, options.peer):
        found.append(Contender(title, peers.plain_only(command, confs.get(title))))
    return found


def split(given: str) -> tuple[str, str]:
    name, equals, text = given.partition("=")
    if not equals:
        sys.exit(f"expected NAME=..., got {given!r}")
    return name, text


# ---- the generator


def build() -> tuple[Path, bool]:
    """The generator, built if it is older than its source, and whether it speaks TLS."""
    CACHE.mkdir(exist_ok=True)
    program = CACHE / "mqttload"
    if not program.exists() or program.stat().st_mtime < SOURCE.stat().st_mtime:
        fresh = CACHE / f"mqttload.{os.getpid()}"
        base = ["cc", "-O2", "-o", str(fresh), str(SOURCE), "-lm"]
        with_tls = subprocess.run([*base, "-DMQTTLOAD_TLS", "-lssl", "-lcrypto"], capture_output=True)
        if with_tls.returncode:
            subprocess.run(base, check=True)
        os.replace(fresh, program)  # whole, or not at all: another run may be using the old one
    tls = b"SSL_write" in program.read_bytes()
    if not tls:
        say("no TLS: the headers of OpenSSL are missing (Debian: libssl-dev)")
    return program, tls


def load_arguments(scenario: Scenario, secs: float) -> list[str]:
    """The generator's arguments. A short run also counts less, at least 20."""

    def count(match: re.Match[str]) -> str:
        return str(max(20, int(int(match[1]) * min(1.0, secs))))

    words = re.sub(r"\{count:(\d+)\}", count, scenario.load).split()
    if words[0] == "fleet":
        secs *= FLEET_TIME_FACTOR
    if words[0] in compare.TIMED:
        words += ["--secs", str(secs), "--warmup", str(secs / 5)]
    if scenario.over != "tcp":
        words.append(f"--{scenario.over}")
    return words


# ---- running


def run(
    generator: tuple[Path, bool],
    brokers: Sequence[Contender],
    chosen: Sequence[Scenario],
    options: argparse.Namespace,
) -> Iterator[tables.Run]:
    """Yield the result of each run. The brokers take turns, so that a drift of the machine hits all alike."""
    program, has_tls = generator
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    ports = free_ports()
    quiet = Quiet(options.patience if len(os.sched_getaffinity(0)) > 1 else 0)
    plan = [each for each in chosen if has_tls or each.over != "tls"] * (options.rounds or 1)
    limit = math.inf
    if not options.rounds:
        plan += [each for each in plan if each.tracks_regressions] * (REGRESSION_ROUNDS - 1)
        if not (options.all or options.scenario):
            limit = 60 * DEFAULT_MINUTES
    started = time.monotonic()
    for index, scenario in enumerate(plan):
        if time.monotonic() - started > limit:
            missing = [each.name for each in chosen if each not in plan[:index]]
            say(f"time limit reached (--rounds lifts it); not measured: {', '.join(missing) or 'nothing'}")
            break
        for broker in brokers:
            quiet.wait()
            result = one(str(program), broker, scenario, options.secs, ports)
            if result is not None and quiet.again():
                quiet.wait()
                result = one(str(program), broker, scenario, options.secs, ports)
            if result is not None:
                label = (
                    f"{time.monotonic() - started:.0f} s, {scenario.name}, {broker.title} {broker.setting}"
                )
                say(f"{label.strip()}: {summary(scenario, result)}")
                yield {"name": scenario.name, "broker": broker.title, "setting": broker.setting, **result}
    if options.patience:
        say(f"waited {quiet.waited:.0f} s for idle cores; {quiet.repeated} run(s) measured once more")


def one(
    program: str, contender: Contender, scenario: Scenario, secs: float, ports: Iterator[int]
) -> dict[str, Any] | None:
    """What the generator says, with _cpu, _peak and _error; None if this broker takes no part."""
    started = contender.start(scenario)
    if started is None:
        return None
    cores = len(os.sched_getaffinity(0)) > 1
    scratch = CACHE / "scratch"  # on the disk of the sources: /tmp may be memory, which syncs in no time
    scratch.mkdir(exist_ok=True)
    command, conf = started
    broker = compare.Broker(
        contender.title, command, conf, 0 if cores else -1, str(scratch), True, contender.env
    )
    port, port2 = next(ports), next(ports)
    at = port if scenario.over == "tcp" else port2
    words = load_arguments(scenario, secs)
    try:
        return compare.one_run(broker, words, program, 1 if cores else -1, port, port2, 0.05, at)
    except SystemExit as failed:  # it did not start
        return {"_error": str(failed)}


def free_ports() -> Iterator[int]:
    """Ports of this machine below those that clients get, from a random one on."""
    for offset in itertools.count(random.randrange(10_000)):
        port = 20_000 + offset % 10_000
        with socket.socket() as trial:
            trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                trial.bind(("127.0.0.1", port))
            except OSError:
                continue
        yield port


def summary(scenario: Scenario, answer: dict[str, Any]) -> str:
    if answer["_error"]:
        return "failed: " + " ".join(answer["_error"].split())[-300:]
    return ", ".join(f"{each.key} {tables.short(answer.get(each.key))}" for each in scenario.figures)


def say(text: str) -> None:
    print(f"# {text}", file=sys.stderr, flush=True)


if __name__ == "__main__":
    main()
