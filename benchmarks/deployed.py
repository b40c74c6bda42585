"""Measure the CPU time of a message in the set-ups that people deploy.

    python -m benchmarks.deployed [SETUP...] [--compiled PYTHON] [--release FOLDER] [--write]

All brokers of a set-up keep running with their fleets connected, while the load moves from one to the next
every quarter second. docs/reference/performance.md describes the method.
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
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from benchmarks import peers
from benchmarks.generator import BACKLOG, SHARED, VARIED, build
from benchmarks.mqttload import compare
from benchmarks.peers import free_ports
from benchmarks.small_machine import read_number
from benchmarks.tables import COMPILED, RELEASE, SOURCE, between, markdown, short
from broker.config import VERSION

DOCUMENT = peers.HERE.parent / "docs" / "reference/performance.md"
TURN_SECONDS = 0.25
STALL_SECONDS = 0.02
DEVICE_BUDGET_US = 5e6  # half of a core during the ten seconds between two messages of a device
CONNECTS_PER_TURN = 500
PASSWORD = "benchmark"
ACL = "user subscriber-0\ntopic read load/#\n\npattern readwrite load/%c/#\n"
MOSQUITTO = "mosquitto"
COMPILED_RELEASE = "compiled release"
OLDER = "older release"
TWIN = "identical code"
VARIANT = "variant"
# The load generator's arguments for each feature of a set-up.
LOAD_ARGUMENTS = {
    "tls": "--tls",
    "acl": f"--pass {PASSWORD}",
    "session": "--session",
    "retain": "--retain",
    "identifier": "--sub-id 7",
    "properties": "--properties expiry,content_type,user",
    "group": "--share --subs 5",
    "churn": "--churn 100",
    "120-bytes": "--size 120 --vary 0",
    "3.1.1": "--mqtt 4",
}


@dataclass(frozen=True)
class Setup:
    title: str
    features: str  # words that `pybroker_command`, `mosquitto_settings` and `load_command` understand
    load: str = ""  # the generator's arguments for one turn, unless the load is a fleet
    is_optional: bool = False  # it runs only when named, and has no row in the manual

    def has(self, feature: str) -> bool:
        return feature in self.features.split()

    @property
    def is_fleet(self) -> bool:
        return not (self.load or self.has("connect"))


def optional(title: str, load: str, features: str = "") -> Setup:
    """Return a set-up that shows what one of the broker's shortcuts gains, or what a hook costs."""
    return Setup(title, features, load=load, is_optional=True)


ONE_TURN = f"--secs {TURN_SECONDS} --warmup 0"
PIPELINED = f"{VARIED} {ONE_TURN}"
SETUPS = {
    "plain": Setup("daemon", ""),
    "churn": Setup("a device reconnects after every 100 messages", "churn"),
    "home": Setup("retained, to a Subscription Identifier", "retain identifier"),
    "properties": Setup("properties and persistent sessions", "properties session"),
    "group": Setup("a shared group of five, and persistent sessions", "group session"),
    "real": Setup(
        "TLS, ACL, reconnects, retained, properties and persistent sessions",
        "tls acl churn retain identifier properties session",
    ),
    "embedded": Setup("embedded", "embedded"),
    "hook": Setup("embedded, with `async on_publish`", "embedded hook"),
    "waiting": optional("embedded, with an `on_publish` that sleeps for 1 ms", "", "embedded waiting"),
    "waiting-serve": optional("that sleeping hook under `serve()`", "", "embedded waiting serve"),
    "tenant": optional("embedded, with hooks for a tenant's prefix", "", "embedded tenant"),
    "tenant-serve": optional("those tenant hooks under `serve()`", "", "embedded tenant serve"),
    "acl": Setup("passwords and ACL patterns", "acl"),
    "tls": Setup("TLS", "tls"),
    "log": Setup("message log", "log"),
    "qos-0": Setup("QoS 0", "qos-0"),
    "retained": Setup("retained, QoS 0", "retain qos-0"),
    "connect": Setup("One device connects and subscribes", "connect"),
    "pipelined-0": Setup("Pipelined: QoS 0", "", load=PIPELINED),
    "pipelined-1": Setup("Pipelined: QoS 1", "", load=f"{PIPELINED} --qos 1"),
    "offline": Setup(
        "One at a time to an offline session, then delivered", "", load=f"{BACKLOG} --count 300 --window 1"
    ),
    "stalling": optional("persistent sessions, with a stall in each turn", "", "properties session stall"),
    "login": optional("embedded, with `on_connect`", "", "embedded login"),
    "fan-out": optional("Single messages to 100 subscribers", f"latency {ONE_TURN} --rate 200 --subs 100"),
    "identical-0": optional("Pipelined: identical packets, QoS 0", f"throughput {ONE_TURN}"),
    "identical-1": optional("Pipelined: identical packets, QoS 1", f"throughput {ONE_TURN} --qos 1"),
    "pipelined-2": optional("Pipelined: QoS 2, window 20", f"{PIPELINED} --qos 2 --window 20"),
    "pipelined-hook": optional(
        "Pipelined: QoS 1, embedded, with `async on_publish`", f"{PIPELINED} --qos 1", "embedded hook"
    ),
    "pipelined-group": optional("Pipelined: QoS 1, a shared group of ten", f"{SHARED} {ONE_TURN} --qos 1"),
    "pipelined-retained": optional("Pipelined: retained, delivered and deleted", "retained --count 5000"),
    "pipelined-backlog": optional(
        "Pipelined to an offline session, then delivered", f"{BACKLOG} --count 5000"
    ),
}


@dataclass(frozen=True)
class Build:
    """An installation of pybroker."""

    python: str
    tree: str  # empty if the interpreter has it installed
    arguments: tuple[str, ...] = ()  # of the interpreter, before the program
    environment: tuple[tuple[str, str], ...] = ()


SOURCE_BUILD = Build(sys.executable, str(peers.HERE.parent))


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


def pybroker_command(setup: Setup, installed: Build, devices: int) -> str:
    address = "tcp://127.0.0.1:{port}"
    python = [installed.python, *installed.arguments]
    if setup.has("embedded"):
        return shlex.join([*python, str(peers.HERE / "embedded.py"), address, *setup.features.split()])
    words = [*python, "-m", "broker", "--listen", address]
    settings: dict[str, object] = {"store.path": "{dir}/b.db"}
    if setup.has("tls"):
        words += ["--listen", "tls://127.0.0.1:{port2}"]
        settings["tls.certificate"], settings["tls.key"] = tls_files()
    if setup.has("acl"):
        settings["auth.password_file"], settings["acl.file"] = login_files(devices)
    if setup.has("churn"):  # a device can be halfway through connecting while another broker's fleet logs in
        settings["limits.connect_timeout"] = settings["tls.handshake_timeout"] = 600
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
    fleet = f"fleet --devices --warmup 0 --qos {0 if setup.has('qos-0') else 1}"
    words = [str(build()[0]), *(setup.load or fleet).split(), "--port", str(port), "--stall", "20"]
    for feature in setup.features.split():
        words += LOAD_ARGUMENTS.get(feature, "").split()
    return words if on_core(1) < 0 else ["taskset", "-c", "1", *words]


class Contender:
    """A running broker and its load."""

    def __init__(
        self,
        stack: contextlib.ExitStack,
        setup: Setup,
        installed: Build | peers.Daemon | None,
        options: argparse.Namespace,
        turn_seconds: float = TURN_SECONDS,
    ) -> None:
        """*installed* is None for mosquitto."""
        if isinstance(installed, peers.Daemon):
            command, settings, env = installed.command, installed.settings, installed.env
        elif installed is None:
            command = shlex.quote(peers.find_program(options.mosquitto)) + " -c {conf}"
            settings, env = mosquitto_settings(setup, options.devices), {}
        else:
            command = pybroker_command(setup, installed, options.devices)
            settings = None
            env = {**peers.BYTECODE, "PYTHONPATH": installed.tree, **dict(installed.environment)}
        self._broker = compare.Broker(setup.title, command, settings, on_core(0), str(peers.CACHE), True, env)
        ports = free_ports()
        plain_port, tls_port = next(ports), next(ports)
        self.port = plain_port
        self._broker.start(plain_port, tls_port)
        stack.callback(self._broker.stop)
        self._load = load_command(setup, tls_port if setup.has("tls") else plain_port)
        self._fleet: subprocess.Popen[str] | None = None
        self._setup = setup
        if setup.is_fleet:
            size = ["--pubs", str(options.devices), "--topics", str(8 * options.devices)]
            pace = ["--rate", str(options.rate), "--secs", str(turn_seconds), "--turns"]
            fleet = subprocess.Popen(
                [*self._load, *size, *pace], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
            self._fleet = stack.enter_context(fleet)
        self._cpu_seconds = 0.0
        self.count = 0  # of the messages or devices in all turns
        self.puback_p99_us = 0.0  # in the latest turn

    @property
    def pid(self) -> int:
        return int(self._broker.pids()[0])

    @property
    def written_bytes(self) -> int:
        """What the kernel has counted so far, without the file system's own journal."""
        return read_number(self.pid, "io", "write_bytes")

    def _stall(self) -> None:
        """Stop the broker for a moment, as a busy machine does, so that a backlog forms."""
        time.sleep(STALL_SECONDS)
        os.kill(self.pid, signal.SIGSTOP)
        try:
            time.sleep(STALL_SECONDS)
        finally:
            os.kill(self.pid, signal.SIGCONT)

    def take_turn(self, rate: float = 0) -> tuple[float, float]:
        """Return the CPU time for each message or device, and the p99 latency, both in µs.

        The time runs from the end of the previous turn, so it includes any work that the broker put off.
        A fleet changes to *rate* messages a second, if that is given.
        """
        pids = self._broker.pids()
        if self._setup.has("connect"):
            flags = ["--pubs", str(CONNECTS_PER_TURN), "--secs", "0", "--pid", ",".join(map(str, pids))]
            self.count += CONNECTS_PER_TURN
            return json.loads(subprocess.check_output([*self._load, *flags]))["connect_cpu_us"], 0.0
        if self._fleet is None:
            result = json.loads(subprocess.check_output(self._load))
            count = result["delivered"]
        else:
            assert self._fleet.stdin is not None and self._fleet.stdout is not None
            print(f"0 {rate}" if rate else "", file=self._fleet.stdin, flush=True)
            if self._setup.has("stall"):
                self._stall()
            result = json.loads(self._fleet.stdout.readline() or sys.exit("the load generator failed"))
            count = result["delivered"] - self.count
        self.count += count
        self.puback_p99_us = result.get("ack_p99_us", 0.0)
        if result["lost"] or result["duplicated"]:
            sys.exit(f"messages were lost or reordered: {result}")
        before, self._cpu_seconds = self._cpu_seconds, compare.cpu_seconds(pids)
        return (self._cpu_seconds - before) * 1e6 / count, result.get("p99_us", 0.0)


@dataclass(frozen=True)
class Round:
    cpu_us: dict[str, float]
    p99_us: dict[str, float]
    puback_p99_us: dict[str, float]
    written_bytes: dict[str, float]


def measure(
    setup: Setup, builds: Mapping[str, Build | peers.Daemon | None], options: argparse.Namespace
) -> Round:
    """Start the brokers, warm them up, and return their mean costs for a message and their median p99."""
    with contextlib.ExitStack() as stack:
        brokers = {}
        for name, installed in builds.items():
            brokers[name] = Contender(stack, setup, installed, options)
            brokers[name].take_turn()  # logins can time out if all fleets connect at once
        for _ in range(options.warm_turns - 1):
            for broker in brokers.values():
                broker.take_turn()
        before = {name: (broker.written_bytes, broker.count) for name, broker in brokers.items()}
        turns = [
            {name: (*broker.take_turn(), broker.puback_p99_us) for name, broker in brokers.items()}
            for _ in range(options.turns)
        ]
        written = {
            name: (broker.written_bytes - before[name][0]) / (broker.count - before[name][1])
            for name, broker in brokers.items()
        }
    return Round(
        {name: statistics.fmean(turn[name][0] for turn in turns) for name in builds},
        {name: statistics.median(turn[name][1] for turn in turns) for name in builds},
        {name: statistics.median(turn[name][2] for turn in turns) for name in builds},
        written,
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
    pairs = [(MOSQUITTO, SOURCE), (MOSQUITTO, COMPILED), (RELEASE, SOURCE), (COMPILED_RELEASE, COMPILED)]
    pairs += [(OLDER, RELEASE), (TWIN, SOURCE), (SOURCE, VARIANT)]
    for above, below in pairs:
        if above in names and below in names:
            yield f"{above} / {below}", ratio(rounds, above, below)
    yield "p99, µs", " / ".join(short(median_p99(rounds, name)) for name in names if setup.is_fleet)
    for heading, field in (("PUBACK p99, µs", "puback_p99_us"), ("bytes written", "written_bytes")):
        medians = (statistics.median(getattr(each, field)[name] for each in rounds) for name in names)
        yield heading, " / ".join(map(short, medians)) if setup.is_fleet else ""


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
    devices_table = f"{markdown(device_head, device_rows)}\n\nFrom the same run of pybroker {VERSION}."
    DOCUMENT.write_text(between(text, "devices", devices_table), encoding="utf-8")


def describe_machine(options: argparse.Namespace) -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    return (
        f"Measured with pybroker {VERSION}, {peers.mosquitto(options.mosquitto)[0].title} and "
        f"{platform.python_implementation()} {platform.python_version()}, "
        f"on {os.cpu_count()} cores of {model[1] if model else platform.machine()}."
    )


def make_parser(description: str | None, setups: Iterable[str], devices: int) -> argparse.ArgumentParser:
    """Return a parser for the options that choose the set-ups and the brokers."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawTextHelpFormatter)
    add = parser.add_argument
    add("setups", nargs="*", metavar="SETUP", help=f"any of {', '.join(setups)} (default: the usual ones)")
    add("--compiled", metavar="PYTHON", help="add the compiled build that this interpreter has installed")
    add("--release", type=Path, metavar="FOLDER", help="add the source tree of an earlier release")
    add("--older", type=Path, metavar="FOLDER", help="add the source tree of a release before that one")
    add("--compiled-release", metavar="PYTHON", help="add the compiled build of an earlier release")
    add("--mosquitto", default="mosquitto", metavar="BINARY")
    add("--no-mosquitto", action="store_true", help="compare only builds of pybroker")
    add("--devices", type=int, default=devices)
    add("--rate", type=int, default=3000, help="messages a second")
    return parser


def choose_setups(
    parser: argparse.ArgumentParser, names: list[str], known: Mapping[str, Setup]
) -> dict[str, Setup]:
    if unknown := set(names) - set(known):
        parser.error(f"unknown set-up: {', '.join(sorted(unknown))}")
    if names:
        return {name: known[name] for name in names}
    return {name: setup for name, setup in known.items() if not setup.is_optional}


def prepare(options: argparse.Namespace) -> dict[str, Build | None]:
    """Build the load generator, raise the limit on open files, and return the brokers to compare."""
    builds = {MOSQUITTO: None, SOURCE: SOURCE_BUILD}
    if options.no_mosquitto:
        del builds[MOSQUITTO]
    if options.compiled:
        peers.check_compiled(options.compiled)
        builds[COMPILED] = Build(peers.find_program(options.compiled), "")
    for name, tree in ((RELEASE, options.release), (OLDER, options.older)):
        if tree:
            peers.check_source_tree(tree)
            builds[name] = Build(sys.executable, str(tree.resolve()))
    if options.compiled_release:
        peers.check_compiled(options.compiled_release)
        builds[COMPILED_RELEASE] = Build(peers.find_program(options.compiled_release), "")
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    build()
    return builds


def main() -> None:
    parser = make_parser(__doc__, SETUPS, devices=2000)
    add = parser.add_argument
    add("--twin", action="store_true", help="add this tree a second time, to see the noise")
    add("--variant", metavar="NAME=VALUE", help="add this tree with a setting in its environment")
    add(
        "--write",
        action="store_true",
        help="update docs/reference/performance.md; needs --compiled and no SETUP",
    )
    add("--rounds", type=int, default=3, help="each round starts new brokers")
    add("--turns", type=int, default=8, help="measured turns in a round")
    add("--warm-turns", type=int, default=4, help="earlier turns that are not measured; at least 1")
    options = parser.parse_args()
    setups = choose_setups(parser, options.setups, SETUPS)
    if min(options.rounds, options.turns, options.warm_turns, options.devices, options.rate) < 1:
        parser.error("all numbers must be at least 1")
    if options.write and (options.setups or options.no_mosquitto or not options.compiled):
        parser.error("--write needs --compiled, and measures mosquitto and all the usual set-ups")
    builds = prepare(options)
    if options.twin:
        builds[TWIN] = SOURCE_BUILD
    if options.variant:
        name, _, value = options.variant.partition("=")
        builds[VARIANT] = replace(SOURCE_BUILD, environment=((name, value),))
    results = {}
    rows = []
    for setup in setups.values():
        results[setup] = [measure(setup, builds, options) for _ in range(options.rounds)]
        rows.append(dict(describe(setup, results[setup])))
        print("#", *rows[-1].values(), sep="  ", file=sys.stderr, flush=True)
    print(markdown(list(rows[0]), [list(row.values()) for row in rows]))
    if options.write:
        method = f"Each figure is the median of {options.rounds} rounds of {options.turns} turns."
        write_document(results, f"{describe_machine(options)}\n{method}")


if __name__ == "__main__":
    main()
