"""The brokers that are compared: how each is found, installed if it is missing, and started for a scenario.

Each is a Contender: for a scenario it gives a command and the text of a configuration file, or nothing if it
cannot take part. In both, {port} is where plain TCP must listen, {port2} where the scenario's WebSocket or
TLS must, {dir} an empty folder and {conf} the file. Installed peers live in `.bench_cache` beside this file.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from scenarios import Scenario
from tables import COMPILED, FLOOR, RELEASE

HERE = Path(__file__).resolve().parent
CACHE = HERE / ".bench_cache"
Started = tuple[str, str | None]  # the command, the text of its configuration

# An installed program starts from bytecode. Compiling at each start would also distort the memory figures.
BYTECODE = {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": str(CACHE / "bytecode")}
NODELAY = {"nodelay": "true", "nagle": "false"}  # neither is better for every load, so peers run with both
LARGE = 4096  # bytes of a message


@dataclass(frozen=True)
class Contender:
    title: str
    start: Callable[[Scenario], Started | None]
    setting: str = ""  # of the contenders with one title, the better one counts
    env: dict[str, str] = field(default_factory=dict)


def certificate() -> tuple[Path, Path] | None:
    """A self-signed certificate and its key, made once; None without openssl."""
    files = CACHE / "certificate.pem", CACHE / "key.pem"
    if not all(map(Path.exists, files)):
        if not shutil.which("openssl"):
            return None
        CACHE.mkdir(exist_ok=True)
        make = [
            "openssl",
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:prime256v1",
            "-nodes",
        ]
        make += ["-subj", "/CN=localhost", "-days", "3650", "-out", str(files[0]), "-keyout", str(files[1])]
        subprocess.run(make, check=True, capture_output=True)
    return files


# ---- pybroker


def pybroker(title: str, python: str, flags: str = "", env: dict[str, str] | None = None) -> Contender:
    """Return the daemon with its default settings, which include a store on disk."""

    def start(scenario: Scenario) -> Started | None:
        hooked = f"{shlex.quote(str(HERE / 'hooked.py'))} {scenario.hooks}"
        program = hooked if scenario.hooks else "-m broker"
        words = [python, program, "--listen tcp://127.0.0.1:{port}", "--set store.path={dir}/b.db"]
        if scenario.over == "ws":
            words.append("--listen ws://127.0.0.1:{port2}/mqtt")
        if scenario.over == "tls":
            files = certificate()
            if files is None:
                return None
            words.append("--listen tls://127.0.0.1:{port2}")
            words.append(f"--set tls.certificate={shlex.quote(str(files[0]))}")
            words.append(f"--set tls.key={shlex.quote(str(files[1]))}")
        return " ".join([*words, flags]), None

    return Contender(title, start, env={**BYTECODE, **(env or {})})


def from_source(title: str, flags: str = "") -> Contender:
    """This tree, whatever else is installed."""
    return pybroker(title, shlex.quote(sys.executable), flags, {"PYTHONPATH": str(HERE.parent)})


def compiled(python: str) -> Contender:
    python = find_program(python)
    ask = [python, "-I", "-c", "import broker.client; print(broker.client.__file__)"]
    if not subprocess.run(ask, capture_output=True, text=True).stdout.strip().endswith(".so"):
        sys.exit(f"{python} does not have a compiled build of pybroker; see docs/performance.md")
    return pybroker(COMPILED, shlex.quote(python), env={"PYTHONPATH": ""})


def release(folder: Path) -> Contender:
    if not (folder / "broker" / "__main__.py").exists():
        sys.exit(f"{folder} is not a source tree of pybroker")
    daemon = pybroker(RELEASE, shlex.quote(sys.executable), env={"PYTHONPATH": str(folder.resolve())})
    return Contender(
        RELEASE, lambda each: daemon.start(each) if each.tracks_regressions else None, env=daemon.env
    )


def floor() -> Contender:
    command = shlex.join([sys.executable, str(HERE / "floor.py")]) + " {port}"
    return Contender(FLOOR, lambda scenario: (command, None) if scenario.has_floor else None)


def find_program(name: str) -> str:
    """Return an absolute path, because brokers run in a scratch folder."""
    found = shutil.which(name, path=os.environ.get("PATH", "") + ":/usr/sbin:/usr/local/sbin")
    return os.path.abspath(found or sys.exit(f"cannot find the program {name}"))


# ---- mosquitto and FlashMQ


def mosquitto(binary: str = "mosquitto") -> list[Contender]:
    command = find_program(binary)
    version = subprocess.run([command, "-h"], capture_output=True, text=True).stdout.split()[2]
    return [
        Contender(f"mosquitto {version}", partial(_mosquitto, command, value), name)
        for name, value in NODELAY.items()
    ]


def _mosquitto(command: str, nodelay: str, scenario: Scenario) -> Started | None:
    lines = ["allow_anonymous true", "max_queued_messages 0", f"set_tcp_nodelay {nodelay}"]
    lines.append("listener {port} 127.0.0.1")
    if os.geteuid() == 0:
        lines.insert(0, "user root")
    if scenario.over != "tcp":
        lines.append("listener {port2} 127.0.0.1")
    if scenario.over == "ws":
        lines.append("protocol websockets")
    if scenario.over == "tls":
        files = certificate()
        if files is None:
            return None
        lines += [f"certfile {files[0]}", f"keyfile {files[1]}"]
    if scenario.hooks:
        lines.append(f"acl_file {allowed()}")
    return shlex.quote(command) + " -c {conf}", "\n".join(lines)


def allowed() -> Path:
    """Where pybroker has hooks, the others have a list of what everybody may do."""
    acl = CACHE / "allowed.acl"
    acl.write_text("topic readwrite load/#\n")
    return acl


def flashmq(binary: str) -> list[Contender]:
    command = find_program(binary)
    common = "allow_anonymous true\nthread_count 1\nlog_file {dir}/flashmq.log\nstorage_dir {dir}\n"
    # It drops what is more; the first is counted in 16 bits.
    common += "max_qos_msg_pending_per_client 65535\nmax_qos_bytes_pending_per_client 2147483647\n"

    def start(nodelay: str, scenario: Scenario) -> Started | None:
        bound = f"  inet_protocol ip4\n  inet4_bind_address 127.0.0.1\n  tcp_nodelay {nodelay}\n"
        conf = common + f"listen {{\n  protocol mqtt\n{bound}  port {{port}}\n}}\n"
        if any(int(size) >= LARGE for size in re.findall(r"--size (\d+)", scenario.load)):
            conf = "client_max_write_buffer_size 268435456\n" + conf  # it drops of these what is more
        files = certificate()
        if scenario.over == "tls" and files is None:
            return None
        if scenario.hooks:
            conf += f"mosquitto_acl_file {allowed()}\n"
        if scenario.over == "ws":
            conf += f"listen {{\n  protocol websockets\n{bound}  port {{port2}}\n}}\n"
        if scenario.over == "tls" and files is not None:
            keys = f"  fullchain {files[0]}\n  privkey {files[1]}\n"
            conf += f"listen {{\n  protocol mqtt\n{bound}  port {{port2}}\n{keys}}}\n"
        return f"{shlex.quote(command)} --config-file {{conf}}", conf

    return [Contender("FlashMQ", partial(start, value), name) for name, value in NODELAY.items()]


# ---- other brokers


def plain_only(command: str, conf: str | None) -> Callable[[Scenario], Started | None]:
    """A broker that is measured over plain TCP, in memory and without hooks only."""

    def start(scenario: Scenario) -> Started | None:
        special = scenario.over != "tcp" or scenario.hooks
        return None if special else (command, conf)

    return start


def amqtt() -> list[Contender]:
    home = CACHE / "amqtt"
    python = home / "bin" / "python"
    if not (home / "bin" / "amqtt").exists():
        made = subprocess.run([sys.executable, "-m", "venv", str(home)], check=False).returncode
        if (
            made
            or subprocess.run([str(python), "-m", "pip", "install", "-q", "amqtt"], check=False).returncode
        ):
            return []
    ask = "from importlib.metadata import version; print(version('amqtt'))"
    version = subprocess.run(
        [str(python), "-c", ask], capture_output=True, text=True, check=True
    ).stdout.strip()
    conf = (
        "listeners:\n  default:\n    type: tcp\n    bind: 127.0.0.1:{port}\n"
        "plugins:\n  amqtt.plugins.authentication.AnonymousAuthPlugin:\n    allow_anonymous: true\n"
    )
    return [
        Contender(
            f"amqtt {version}", plain_only(f"{shlex.quote(str(home / 'bin' / 'amqtt'))} -c {{conf}}", conf)
        )
    ]


def aedes() -> list[Contender]:
    home = CACHE / "aedes"
    package = home / "node_modules" / "aedes" / "package.json"
    if not shutil.which("node") or not shutil.which("npm"):
        return []
    if not package.exists():
        home.mkdir(parents=True, exist_ok=True)
        (home / "package.json").write_text('{"private": true}\n')
        install = ["npm", "install", "--no-audit", "--no-fund", "--silent", "aedes"]
        if subprocess.run(install, cwd=home, check=False).returncode:
            return []
    shutil.copy(HERE / "aedes.mjs", home)
    version = next(line for line in package.read_text().splitlines() if '"version"' in line).split('"')[3]
    return [
        Contender(
            f"aedes {version}", plain_only(f"node {shlex.quote(str(home / 'aedes.mjs'))} {{port}}", None)
        )
    ]
