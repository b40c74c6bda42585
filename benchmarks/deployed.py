"""Measure the CPU time that a device fleet costs in the set-ups that people deploy.

    python benchmarks/deployed.py [SETUP...] [--compiled PYTHON] [--release FOLDER]

All brokers of a set-up keep running with their fleets connected, while the load moves from one to the next
every quarter second. docs/performance.md describes the method.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import resource
import shlex
import statistics
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import peers
from mqttload import compare
from run import build, free_ports
from tables import COMPILED, RELEASE, SOURCE, markdown, short

TURN_SECONDS = 0.25
CONNECTS_PER_TURN = 500
PASSWORD = "benchmark"
ACL = "user subscriber-0\ntopic read load/#\n\npattern readwrite load/%c/#\n"
MOSQUITTO = "mosquitto"
TWIN = "identical code"


@dataclass(frozen=True)
class Setup:
    title: str
    features: str  # words that `pybroker_command`, `mosquitto_settings` and `load_command` understand
    goals: tuple[float, float, float]  # mosquitto / source, mosquitto / compiled, source / 0.2.0

    def has(self, feature: str) -> bool:
        return feature in self.features.split()


SETUPS = {
    "plain": Setup("Daemon", "", (0.7, 1.0, 0.85)),
    "embedded": Setup("Embedded", "embedded", (0.7, 1.0, 0.85)),
    "acl": Setup("Passwords and ACL patterns", "acl", (0.65, 0.9, 0.85)),
    "tls": Setup("TLS", "tls", (0.7, 0.9, 0.85)),
    "log": Setup("Message log", "log", (0.55, 0.8, 0.85)),
    "hook": Setup("Embedded, with `async on_publish`", "embedded hook", (0.55, 0.8, 0.7)),
    "combined": Setup("TLS, ACL, log and persistent sessions", "tls acl log session", (0.6, 0.8, 0.7)),
    "connect": Setup("One device connects and subscribes", "connect", (0.5, 0.7, 0.7)),
    "retained": Setup("Retained QoS 0 messages", "retain", (0.6, 0.6, 1.0)),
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
    words = [str(build()[0]), "fleet", "--devices", "--port", str(port), "--warmup", "0", "--stall", "20"]
    words += ["--retain"] if setup.has("retain") else ["--qos", "1"]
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
        if not setup.has("connect"):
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
        if self._fleet is None:
            flags = ["--pubs", str(CONNECTS_PER_TURN), "--secs", "0", "--pid", ",".join(map(str, pids))]
            return json.loads(subprocess.check_output([*self._load, *flags]))["connect_cpu_us"], 0.0
        assert self._fleet.stdin is not None and self._fleet.stdout is not None
        print(file=self._fleet.stdin, flush=True)
        result = json.loads(self._fleet.stdout.readline() or sys.exit("the load generator failed"))
        if result["lost"] or result["duplicated"]:
            sys.exit(f"messages were lost or reordered: {result}")
        before, self._cpu_seconds = self._cpu_seconds, compare.cpu_seconds(pids)
        earlier, self._delivered = self._delivered, result["delivered"]
        return (self._cpu_seconds - before) * 1e6 / (self._delivered - earlier), result["p99_us"]


@dataclass(frozen=True)
class Round:
    cpu_us: dict[str, float]
    p99_us: dict[str, float]


def measure(setup: Setup, builds: dict[str, Build | None], options: argparse.Namespace) -> Round:
    """Start the brokers, warm them up, and return their mean CPU time and their median p99."""
    with contextlib.ExitStack() as stack:
        brokers = {name: Contender(stack, setup, each, options) for name, each in builds.items()}
        turns = [
            {name: broker.take_turn() for name, broker in brokers.items()}
            for _ in range(options.warm_turns + options.turns)
        ][options.warm_turns :]
    return Round(
        {name: statistics.fmean(turn[name][0] for turn in turns) for name in builds},
        {name: statistics.median(turn[name][1] for turn in turns) for name in builds},
    )


def spread(values: Sequence[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f}–{max(values):.2f})"


def describe(setup: Setup, rounds: list[Round]) -> Iterator[tuple[str, str]]:
    """Yield the heading and the text of each cell in a set-up's row."""
    names = list(rounds[0].cpu_us)
    yield "Set-up", setup.title
    for name in names:
        yield f"{name}, µs", short(statistics.median(each.cpu_us[name] for each in rounds))
    ratios = [(MOSQUITTO, SOURCE), (MOSQUITTO, COMPILED), (SOURCE, RELEASE), (SOURCE, TWIN)]
    for (above, below), goal in zip(ratios, (*setup.goals, 1.0), strict=True):
        if below in names:
            text = spread([each.cpu_us[above] / each.cpu_us[below] for each in rounds])
            yield f"{above} / {below}", f"{text}, goal {goal}"
    latencies = (statistics.median(each.p99_us[name] for each in rounds) for name in names)
    yield "p99, µs", " / ".join(short(each) for each in latencies if each)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    add = parser.add_argument
    add("setups", nargs="*", metavar="SETUP", help=f"any of {', '.join(SETUPS)} (default: all)")
    add("--compiled", metavar="PYTHON", help="add the compiled build that this interpreter has installed")
    add("--release", type=Path, metavar="FOLDER", help="add the source tree of an earlier release")
    add("--twin", action="store_true", help="add this tree a second time, to see the noise")
    add("--mosquitto", default="mosquitto", metavar="BINARY")
    add("--rounds", type=int, default=3, help="each round starts new brokers")
    add("--turns", type=int, default=12, help="measured turns in a round")
    add("--warm-turns", type=int, default=8, help="earlier turns that are not measured; at least 1")
    add("--devices", type=int, default=2000)
    add("--rate", type=int, default=3000, help="messages a second")
    options = parser.parse_args()
    if unknown := set(options.setups) - set(SETUPS):
        parser.error(f"unknown set-up: {', '.join(sorted(unknown))}")
    if min(options.rounds, options.turns, options.warm_turns, options.devices, options.rate) < 1:
        parser.error("all numbers must be at least 1")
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
    rows = []
    for setup in (SETUPS[name] for name in options.setups or SETUPS):
        rows.append(dict(describe(setup, [measure(setup, builds, options) for _ in range(options.rounds)])))
        print("#", *rows[-1].values(), sep="  ", file=sys.stderr, flush=True)
    print(markdown(list(rows[0]), [list(row.values()) for row in rows]))


if __name__ == "__main__":
    main()
