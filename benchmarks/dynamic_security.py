"""Measure a fleet under dynamic security, and commands on a large file beside mosquitto's plugin.

    python -m benchmarks.dynamic_security [fleet] [commands] [--clients N] [--mosquitto BINARY --plugin FILE]

The brokers keep running while the load moves from one to the next.

`fleet` runs 2,000 devices under dynamic security, and under an ACL file with the same rights. `commands`
changes a file of 20,000 clients, each with a role of its own, while another client sends pings. It reports
the median time of five commands, and the longest wait for a ping.
"""

from __future__ import annotations

import argparse
import contextlib
import glob
import json
import shlex
import socket
import statistics
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

from benchmarks import deployed, peers
from benchmarks.mqttload import compare
from benchmarks.tables import markdown, short
from broker.auth.hashes import hash_pbkdf2
from broker.packet.codec import encode
from broker.packet.enums import Version
from broker.packet.packets import Connect, Packet, Pingreq, Publish, Subscribe, SubscribeRequest
from broker.packet.reader import PacketReader

TOPIC = "$CONTROL/dynamic-security/v1"
ACL_FILE = "ACL file"
DYNAMIC = "dynamic security"
PLUGIN = "plugin {plugin}\nplugin_opt_config_file {file}"
COMMON = "user root\nlog_type error\nset_tcp_nodelay true\nlistener {port} 127.0.0.1\n"
PYBROKER = f"{shlex.quote(sys.executable)} -m broker -c {{conf}} --set http.socket={{dir}}/ctl"
ENVIRONMENT = {**peers.BYTECODE, "PYTHONPATH": str(peers.HERE.parent)}
PROBE_SECONDS = 0.002

Json = dict[str, Any]


def make_role(name: str, topic_filter: str, *acl_types: str) -> Json:
    return {
        "rolename": name,
        "acls": [{"acltype": each, "topic": topic_filter, "allow": True} for each in acl_types],
    }


def write_file(path: Path, roles_by_user: dict[str, Json]) -> Path:
    _, _, iterations, salt, digest = hash_pbkdf2(deployed.PASSWORD.encode(), 101).split("$")
    login = {"iterations": int(iterations), "salt": salt, "password": digest}
    users = sorted(roles_by_user.items())
    clients = [{"username": name, **login, "roles": [{"rolename": role["rolename"]}]} for name, role in users]
    roles = list({role["rolename"]: role for _, role in users}.values())
    path.write_text(json.dumps({"defaultACLAccess": {}, "clients": clients, "roles": roles}))
    path.chmod(0o600)
    return path


def measure_fleets(folder: Path, options: argparse.Namespace) -> str:
    """The roles grant what `deployed.ACL` does."""
    reading = ("subscribePattern", "publishClientReceive")
    device = make_role("device", "load/%c/#", "publishClientSend", *reading)
    users = {f"device-{number}": device for number in range(options.devices)}
    file = write_file(
        folder / "fleet.json", users | {"subscriber-0": make_role("reader", "load/#", *reading)}
    )
    settings = {
        ACL_FILE: "password_file {}\nacl_file {}".format(*deployed.login_files(options.devices)),
        DYNAMIC: PLUGIN.format(plugin="mosquitto_dynamic_security.so", file=file),
    }
    brokers = {
        name: peers.Daemon(name, PYBROKER, f"{COMMON}persistence true\n{lines}", ENVIRONMENT)
        for name, lines in settings.items()
    }
    rows = []
    for setup in (deployed.Setup("steady", "acl"), deployed.Setup("with reconnects", "acl churn")):
        rounds = [deployed.measure(setup, brokers, options) for _ in range(options.rounds)]
        times = [short(deployed.median_cpu(rounds, name)) for name in brokers]
        rows.append([setup.title, *times, deployed.ratio(rounds, DYNAMIC, ACL_FILE)])
    return markdown(["Fleet", f"{ACL_FILE}, µs", f"{DYNAMIC}, µs", "ratio"], rows)


class Connection:
    def __init__(self, stack: contextlib.ExitStack, port: int, user_name: str) -> None:
        self._socket = stack.enter_context(socket.create_connection(("127.0.0.1", port), 600))
        self._reader = PacketReader(from_client=False)
        self._reader.version = Version.MQTT_3_1_1
        login = {"user_name": user_name, "password": deployed.PASSWORD.encode()}
        self.ask(Connect(user_name, Version.MQTT_3_1_1, True, **login))

    def ask(self, packet: Packet) -> Any:
        self._socket.sendall(encode(packet, Version.MQTT_3_1_1))
        while not (
            packets := list(self._reader.feed(self._socket.recv(1 << 20) or sys.exit("disconnected")))
        ):
            pass
        return packets[0]


def time_command(admin: Connection, bystander: Connection, command: Json) -> tuple[float, float]:
    """Return the milliseconds until the answer, and the longest round trip of another client meanwhile."""
    is_done = threading.Event()
    waits = []

    def probe() -> None:
        while not (waits and is_done.wait(PROBE_SECONDS)):
            started = time.perf_counter()
            bystander.ask(Pingreq())
            waits.append(time.perf_counter() - started)

    prober = threading.Thread(target=probe)
    prober.start()
    started = time.perf_counter()
    answer = admin.ask(Publish(TOPIC, json.dumps({"commands": [command]}).encode()))
    seconds = time.perf_counter() - started
    is_done.set()
    prober.join()
    if b'"error"' in answer.payload:
        sys.exit(answer.payload.decode())
    return seconds * 1000, max(waits) * 1000


def measure_commands(folder: Path, options: argparse.Namespace) -> str:
    """Each client has a role of its own, as many provisioning programs arrange it."""
    kinds = ("publishClientSend", "publishClientReceive", "subscribePattern")
    names = [f"device-{number:06}" for number in range(options.clients)]
    users = {name: make_role(name, f"devices/{name}/#", *kinds) for name in names}
    users["admin"] = make_role("admin", f"{TOPIC}/#", *kinds)
    programs = {
        "pybroker": PYBROKER,
        "mosquitto": shlex.quote(peers.find_program(options.mosquitto)) + " -c {conf}",
    }
    ports = peers.free_ports()
    results: dict[str, dict[str, list[tuple[float, float]]]] = {}
    with contextlib.ExitStack() as stack:
        connections = {}
        for name, program in programs.items():
            lines = PLUGIN.format(plugin=options.plugin, file=write_file(folder / f"{name}.json", users))
            broker = compare.Broker(name, program, COMMON + lines, -1, str(folder), True, ENVIRONMENT)
            broker.start(port := next(ports), next(ports))
            stack.callback(broker.stop)
            admin = Connection(stack, port, "admin")
            admin.ask(Subscribe(1, [SubscribeRequest(f"{TOPIC}/response", 0)]))
            connections[name] = (admin, Connection(stack, port, names[0]))
        for turn in range(options.turns):
            commands = {
                "createClient": {"username": f"new-{turn}", "password": "p"},
                "addClientRole": {"username": f"new-{turn}", "rolename": names[1]},
                "getClient": {"username": names[1]},
                "deleteRole": {"rolename": names[2 + turn]},
                "listRoles": {"verbose": True},
            }
            for command, members in commands.items():
                for name, pair in connections.items():
                    result = time_command(*pair, {"command": command, **members})
                    results.setdefault(command, {}).setdefault(name, []).append(result)
    rows = []
    for command, by_broker in results.items():
        medians = [statistics.median(each[0] for each in turns) for turns in by_broker.values()]
        waits = [max(each[1] for each in turns) for turns in by_broker.values()]
        rows.append([f"`{command}`", *map(short, medians + waits)])
    return markdown(
        ["Command", *(f"{name}, ms" for name in programs), *(f"Longest wait, {name}" for name in programs)],
        rows,
    )


def main() -> None:
    parts = {"fleet": measure_fleets, "commands": measure_commands}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    add = parser.add_argument
    add("parts", nargs="*", metavar="PART", help="fleet or commands (default: both)")
    add("--clients", type=int, default=20_000, help="in the file that the commands change")
    add("--devices", type=int, default=2000, help="in the fleet")
    add("--rounds", type=int, default=3)
    add("--turns", type=int, default=8)
    add("--mosquitto", default="mosquitto", metavar="BINARY")
    add(
        "--plugin",
        default=next(iter(glob.glob("/usr/lib/*/mosquitto_dynamic_security.so")), ""),
        metavar="FILE",
    )
    parser.set_defaults(rate=3000, warm_turns=4, no_mosquitto=True, compiled=None, compiled_release=None)
    parser.set_defaults(release=None, older=None)
    options = parser.parse_args()
    if unknown := set(options.parts) - set(parts):
        parser.error(f"unknown part: {', '.join(sorted(unknown))}")
    deployed.prepare(options)
    with tempfile.TemporaryDirectory(dir=peers.CACHE) as folder:
        for name in options.parts or parts:
            print(parts[name](Path(folder), options), end="\n\n", flush=True)


if __name__ == "__main__":
    main()
