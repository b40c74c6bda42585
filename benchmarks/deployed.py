"""Measure the CPU time of a message in the set-ups that people deploy.

    python benchmarks/deployed.py [SETUP...] [--compiled PYTHON] [--release FOLDER] [--write]

All brokers of a set-up keep running with their fleets connected, while the load moves from one to the next
every quarter second. docs/performance.md describes the method.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import platform
import re
import resource
import shlex
import statistics
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path

import peers
from mqttload import compare
from run import build, free_ports
from scenarios import BACKLOG, VARIED
from tables import COMPILED, RELEASE, SOURCE, between, markdown, short

DOCUMENT = peers.HERE.parent / "docs" / "performance.md"
TURN_SECONDS = 0.25
DEVICE_BUDGET_US = 5e6  # half of a core during the ten seconds between two messages of a device
CONNECTS_PER_TURN = 500
PASSWORD = "benchmark"
ACL = "user subscriber-0\ntopic read load/#\n\npattern readwrite load/%c/#\n"
MOSQUITTO = "mosquitto"
TWIN = "identical code"


@dataclass(frozen=True)
class Setup:
    title: str
    features: str  # words that `pybroker_command`, `mosquitto_settings` and `load_command` understand
    goals: tuple[float, ...] = ()  # mosquitto / source, mosquitto / compiled, source / 0.2.0
    load: str = ""  # the generator's arguments for one turn, unless the load is a fleet

    def has(self, feature: str) -> bool:
        return feature in self.features.split()

    @property
    def is_fleet(self) -> bool:
        return not (self.load or self.has("connect"))


PIPELINED = f"{VARIED} --secs {TURN_SECONDS} --warmup 0"
SETUPS = {
    "plain": Setup("daemon", "", (0.7, 1.0, 0.85)),
    "embedded": Setup("embedded", "embedded", (0.7, 1.0, 0.85)),
    "acl": Setup("passwords and ACL patterns", "acl", (0.65, 0.9, 0.85)),
    "tls": Setup("TLS", "tls", (0.7, 0.9, 0.85)),
    "log": Setup("message log", "log", (0.55, 0.8, 0.85)),
    "hook": Setup("embedded, with `async on_publish`", "embedded hook", (0.55, 0.8, 0.7)),
    "combined": Setup("TLS, ACL, log and persistent sessions", "tls acl log session", (0.6, 0.8, 0.7)),
    "retained": Setup("retained, QoS 0", "retain", (0.6, 0.6)),
    "connect": Setup("One device connects and subscribes", "connect", (0.5, 0.7, 0.7)),
    "pipelined-0": Setup("Pipelined: QoS 0", "", load=PIPELINED),
    "pipelined-1": Setup("Pipelined: QoS 1", "", load=f"{PIPELINED} --qos 1"),
    "offline": Setup(
        "One at a time to an offline session, then delivered", "", load=f"{BACKLOG} --count 300 --window 1"
    ),
}


@dataclass(frozen=True)
class Build:
    """An installation of pybroker."""

    python: str
    tree: str  # empty if the interpreter has it installed


def login_files(devices: int) -> tuple[Path, Path]:
    """Return a password file in mosquitto's format, with a user for each device, and an ACL file."""
    passwords, acl = peers.CACHE / f"passwords-{devices}", peers.CACHE / "devices.acl"
    if not passwords.exists():
        users = ["subscriber-0", *(f"device-{number}" for number in range(devices))]
        draft = passwords.with_suffix(f".{os.getpid()}")
        draft.touch(0o600)
        draft.write_text("".join(f"{user}:{PASSWORD}\n" for user in users))
        subprocess.run([peers.find_program("mosquitto_passwd"), "-U", draft], check=True)
        draft.replace(passwords)
    acl.write_text(ACL)
    return passwords, acl


def tls_files() -> tuple[Path, Path]:
    return peers.certificate() or sys.exit("the TLS set-ups need openssl")


def pybroker_command(setup: Setup, python: str, devices: int) -> str:
    address = "tcp://127.0.0.1:{port}"
    if setup.has("embedded"):
        return shlex.join([python, str(peers.HERE / "embedded.py"), address, *["hook"] * setup.has("hook")])
    words = [python, "-m", "broker", "--listen", address]
    settings: dict[str, object] = {"store.path": "{dir}/b.db"}
    if setup.has("tls"):
        words += ["--listen", "tls://127.0.0.1:{port2}"]
        settings["tls.certificate"], settings["tls.key"] = tls_files()
    if setup.has("acl"):
        settings["auth.password_file"], settings["acl.file"] = login_files(devices)
    if setup.has("log"):
        settings["message_log.path"] = "{dir}/messages"
    return shlex.join([*words, *(f"--set={name}={value}" for name, value in settings.items())])


def mosquitto_settings(setup: Setup, devices: int) -> str:
    lines = ["max_queued_messages 0", "set_tcp_nodelay true", "listener {port} 127.0.0.1"]
    if os.geteuid() == 0:
        lines.insert(0, "user root")
    if setup.has("tls"):
        lines += ["listener {port2} 127.0.0.1", "certfile {}\nkeyfile {}".format(*tls_files())]
    if setup.has("acl"):
        lines.append("password_file {}\nacl_file {}".format(*login_files(devices)))
    else:
        lines.append("allow_anonymous true")
    return "\n".join(lines)


def on_core(core: int) -> int:
    return core if len(os.sched_getaffinity(0)) > 1 else -1


def load_command(setup: Setup, port: int) -> list[str]:
    fleet = f"fleet --devices --warmup 0 {'--retain' if setup.has('retain') else '--qos 1'}"
    words = [str(build()[0]), *(setup.load or fleet).split(), "--port", str(port), "--stall", "20"]
    words += [f"--{feature}" for feature in ("tls", "session") if setup.has(feature)]
    if setup.has("acl"):
        words += ["--pass", PASSWORD]
    return words if on_core(1) < 0 else ["taskset", "-c", "1", *words]


class Contender:
    """A running broker and its load."""

    def __init__(
        self, stack: contextlib.ExitStack, setup: Setup, installed: Build | None, options: argparse.Namespace
    ) -> None:
        """*installed* is None for mosquitto."""
        if installed is None:
            command = shlex.quote(peers.find_program(options.mosquitto)) + " -c {conf}"
            settings, env = mosquitto_settings(setup, options.devices), {}
        else:
            command = pybroker_command(setup, installed.python, options.devices)
            settings, env = None, {**peers.BYTECODE, "PYTHONPATH": installed.tree}
        self._broker = compare.Broker(setup.title, command, settings, on_core(0), str(peers.CACHE), True, env)
        ports = free_ports()
        plain_port, tls_port = next(ports), next(ports)
        self._broker.start(plain_port, tls_port)
        stack.callback(self._broker.stop)
        self._load = load_command(setup, tls_port if setup.has("tls") else plain_port)
        self._fleet: subprocess.Popen[str] | None = None
        self._setup = setup
        if setup.is_fleet:
            size = ["--pubs", str(options.devices), "--topics", str(8 * options.devices)]
            pace = ["--rate", str(options.rate), "--secs", str(TURN_SECONDS), "--turns"]
            fleet = subprocess.Popen(
                [*self._load, *size, *pace], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
            self._fleet = stack.enter_context(fleet)
        self._cpu_seconds = 0.0
        self._delivered = 0

    def take_turn(self) -> tuple[float, float]:
        """Return the CPU time for each message or device, and the p99 latency, both in µs.

        The time runs from the end of the previous turn, so it includes any work that the broker put off.
        """
        pids = self._broker.pids()
        if self._setup.has("connect"):
            flags = ["--pubs", str(CONNECTS_PER_TURN), "--secs", "0", "--pid", ",".join(map(str, pids))]
            return json.loads(subprocess.check_output([*self._load, *flags]))["connect_cpu_us"], 0.0
        if self._fleet is None:
            result = json.loads(subprocess.check_output(self._load))
            count = result["delivered"]
        else:
            assert self._fleet.stdin is not None and self._fleet.stdout is not None
            print(file=self._fleet.stdin, flush=True)
            result = json.loads(self._fleet.stdout.readline() or sys.exit("the load generator failed"))
            count = result["delivered"] - self._delivered
            self._delivered += count
        if result["lost"] or result["duplicated"]:
            sys.exit(f"messages were lost or reordered: {result}")
        before, self._cpu_seconds = self._cpu_seconds, compare.cpu_seconds(pids)
        return (self._cpu_seconds - before) * 1e6 / count, result.get("p99_us", 0.0)


@dataclass(frozen=True)
class Round:
    cpu_us: dict[str, float]
    p99_us: dict[str, float]


def measure(setup: Setup, builds: dict[str, Build | None], options: argparse.Namespace) -> Round:
    """Start the brokers, warm them up, and return their mean CPU time and their median p99."""
    with contextlib.ExitStack() as stack:
        brokers = {}
        for name, installed in builds.items():
            brokers[name] = Contender(stack, setup, installed, options)
            brokers[name].take_turn()  # logins can time out if all fleets connect at once
        turns = [
            {name: broker.take_turn() for name, broker in brokers.items()}
            for _ in range(options.warm_turns - 1 + options.turns)
        ][-options.turns :]
    return Round(
        {name: statistics.fmean(turn[name][0] for turn in turns) for name in builds},
        {name: statistics.median(turn[name][1] for turn in turns) for name in builds},
    )


def median_cpu(rounds: list[Round], name: str) -> float:
    return statistics.median(each.cpu_us[name] for each in rounds)


def median_p99(rounds: list[Round], name: str) -> float:
    return statistics.median(each.p99_us[name] for each in rounds)


def ratio(rounds: list[Round], above: str, below: str) -> str:
    """Return the median ratio of two brokers' CPU times, with its lowest and highest value."""
    values = [each.cpu_us[above] / each.cpu_us[below] for each in rounds]
    return f"{statistics.median(values):.2f} ({min(values):.2f}–{max(values):.2f})"


def describe(setup: Setup, rounds: list[Round]) -> Iterator[tuple[str, str]]:
    """Yield the heading and the text of each cell in a set-up's printed row."""
    names = list(rounds[0].cpu_us)
    yield "Set-up", setup.title
    for name in names:
        yield f"{name}, µs", short(median_cpu(rounds, name))
    pairs = [(MOSQUITTO, SOURCE), (MOSQUITTO, COMPILED), (SOURCE, RELEASE), (SOURCE, TWIN)]
    for (above, below), goal in zip_longest(pairs, setup.goals):
        if below in names:
            yield f"{above} / {below}", ratio(rounds, above, below) + (f", goal {goal}" if goal else "")
    yield "p99, µs", " / ".join(short(median_p99(rounds, name)) for name in names if setup.is_fleet)


def write_document(results: dict[Setup, list[Round]], machine: str) -> None:
    """Replace the tables of the manual."""
    cpu_rows = []
    device_rows = []
    for setup, rounds in results.items():
        row = [
            f"Fleet: {setup.title}" if setup.is_fleet else setup.title,
            short(median_cpu(rounds, MOSQUITTO)),
        ]
        for name in (SOURCE, COMPILED):
            row += [short(median_cpu(rounds, name)), ratio(rounds, MOSQUITTO, name)]
        cpu_rows.append(row)
        if setup.is_fleet:
            devices = [round(DEVICE_BUDGET_US / median_cpu(rounds, name), -3) for name in (SOURCE, COMPILED)]
            latencies = [median_p99(rounds, name) for name in (MOSQUITTO, SOURCE, COMPILED)]
            device_rows.append([setup.title, *map(short, devices + latencies)])
    cpu_head = ["Load", MOSQUITTO, SOURCE, "ratio", "[compiled](#the-compiled-build)", "ratio"]
    device_head = [
        "Fleet",
        "Devices",
        "Devices, compiled",
        f"p99 µs, {MOSQUITTO}",
        "p99 µs",
        "p99 µs, compiled",
    ]
    text = between(
        DOCUMENT.read_text(encoding="utf-8"), "cpu", f"{markdown(cpu_head, cpu_rows)}\n\n{machine}"
    )
    DOCUMENT.write_text(between(text, "devices", markdown(device_head, device_rows)), encoding="utf-8")


def describe_machine(options: argparse.Namespace) -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    return (
        f"Measured on {os.cpu_count()} cores of {model[1] if model else platform.machine()}, with "
        f"{platform.python_implementation()} {platform.python_version()} and "
        f"{peers.mosquitto(options.mosquitto)[0].title}.\n"
        f"Each figure is the median of {options.rounds} rounds of {options.turns} turns."
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    add = parser.add_argument
    add("setups", nargs="*", metavar="SETUP", help=f"any of {', '.join(SETUPS)} (default: all)")
    add("--compiled", metavar="PYTHON", help="add the compiled build that this interpreter has installed")
    add("--release", type=Path, metavar="FOLDER", help="add the source tree of an earlier release")
    add("--twin", action="store_true", help="add this tree a second time, to see the noise")
    add("--write", action="store_true", help="update docs/performance.md; needs --compiled and all set-ups")
    add("--mosquitto", default="mosquitto", metavar="BINARY")
    add("--rounds", type=int, default=3, help="each round starts new brokers")
    add("--turns", type=int, default=8, help="measured turns in a round")
    add("--warm-turns", type=int, default=4, help="earlier turns that are not measured; at least 1")
    add("--devices", type=int, default=2000)
    add("--rate", type=int, default=3000, help="messages a second")
    options = parser.parse_args()
    if unknown := set(options.setups) - set(SETUPS):
        parser.error(f"unknown set-up: {', '.join(sorted(unknown))}")
    if min(options.rounds, options.turns, options.warm_turns, options.devices, options.rate) < 1:
        parser.error("all numbers must be at least 1")
    if options.write and (options.setups or not options.compiled):
        parser.error("--write needs --compiled, and measures all set-ups")
    builds = {MOSQUITTO: None, SOURCE: Build(sys.executable, str(peers.HERE.parent))}
    if options.compiled:
        peers.compiled(options.compiled)  # exits unless it has a compiled build
        builds[COMPILED] = Build(peers.find_program(options.compiled), "")
    if options.release:
        peers.release(options.release)  # exits unless it is a source tree
        builds[RELEASE] = Build(sys.executable, str(options.release.resolve()))
    if options.twin:
        builds[TWIN] = builds[SOURCE]
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    build()
    results = {}
    rows = []
    for setup in (SETUPS[name] for name in options.setups or SETUPS):
        results[setup] = [measure(setup, builds, options) for _ in range(options.rounds)]
        rows.append(dict(describe(setup, results[setup])))
        print("#", *rows[-1].values(), sep="  ", file=sys.stderr, flush=True)
    print(markdown(list(rows[0]), [list(row.values()) for row in rows]))
    if options.write:
        write_document(results, describe_machine(options))


if __name__ == "__main__":
    main()
