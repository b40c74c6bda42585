"""Compare importing a fleet, and its return after a restart, with mosquitto: python -m benchmarks.enrolment

Both brokers get the same generated passwords and one ACL pattern. mosquitto is measured with the hashes of
its own tool, and also with the cheaper ones of the import. The CPU times need Linux.
"""

from __future__ import annotations

import argparse
import contextlib
import getpass
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks.peers import BYTECODE, HERE, find_program, free_ports
from broker import Version
from broker.packet.codec import encode
from broker.packet.packets import Connect
from broker.runtime import system

ENVIRONMENT = {**os.environ, **BYTECODE, "PYTHONPATH": str(HERE.parent)}
PYBROKER = [sys.executable, "-m", "broker"]
SETTINGS = 'store.path = "broker.db"\nauth.password_file = "passwords"\nacl.file = "rules"\n'
CONNECTS_AT_ONCE = 100  # the length of mosquitto's accept queue
TIMEOUT_SECONDS = 60


@contextlib.contextmanager
def running(command: list[str], port: int) -> Iterator[int]:
    """Yield the process ID of a broker that listens."""
    quiet = subprocess.DEVNULL
    with subprocess.Popen(command, env=ENVIRONMENT, stdout=quiet, stderr=quiet) as process:
        try:
            for _ in range(20 * TIMEOUT_SECONDS):
                with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):
                    break
                time.sleep(0.05)
            time.sleep(0.2)  # for the rest of its start
            yield process.pid
        finally:
            process.terminate()


def seconds_of(*command: str) -> float:
    started_at = time.perf_counter()
    subprocess.run(command, env=ENVIRONMENT, check=True, capture_output=True)
    return time.perf_counter() - started_at


def cpu_seconds(pid: int) -> float:
    return (
        sum(int(each.read_text().split()[0]) for each in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e9
    )


def measure_return(command: list[str], port: int, logins: list[list[str]]) -> float:
    """Return the CPU time in which a broker that has just started admits every device."""
    version = Version.MQTT_3_1_1
    packets = [
        encode(Connect(name, version, user_name=name, password=key.encode()), version) for name, key in logins
    ]
    with contextlib.ExitStack() as stack, running(command, port) as pid:
        before = cpu_seconds(pid)
        for start in range(0, len(packets), CONNECTS_AT_ONCE):
            sockets = []
            for packet in packets[start : start + CONNECTS_AT_ONCE]:
                sockets.append(
                    stack.enter_context(socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS))
                )
                sockets[-1].sendall(packet)
            if any(each.recv(4) != b"\x20\x02\0\0" for each in sockets):
                raise RuntimeError(f"{command[0]} has refused a device")
        return cpu_seconds(pid) - before


def measure(devices: int, port: int) -> dict[str, float]:
    """Return seconds by step. The working directory must be empty."""
    Path("broker.toml").write_text(SETTINGS)
    Path("passwords").touch(0o600)
    Path("rules").write_text("pattern write machines/%u/#\n")
    Path("devices.csv").write_text("username\n" + "".join(f"machine-{each}\n" for each in range(devices)))
    daemon = [*PYBROKER, "-c", "broker.toml", "-p", str(port)]
    with running(daemon, port):
        result = {
            "import": seconds_of(*PYBROKER, "ctl", "import-users", "devices.csv", "--generate", "logins.csv")
        }
    logins = [line.split(",") for line in Path("logins.csv").read_text().splitlines()[1:]]
    Path("converted").write_text("".join(f"{name}:{password}\n" for name, password in logins))
    result["mosquitto_passwd -U"] = seconds_of(find_program("mosquitto_passwd"), "-U", "converted")
    result["return"] = measure_return(daemon, port, logins)
    for title, file in (("mosquitto, own hashes", "converted"), ("mosquitto, same hashes", "passwords")):
        lines = [
            f"user {getpass.getuser()}",
            f"listener {port} 127.0.0.1",
            f"password_file {file}",
            "acl_file rules",
        ]
        Path("mosquitto.conf").write_text("\n".join(lines))
        result[title] = measure_return([find_program("mosquitto"), "-c", "mosquitto.conf"], port, logins)
    return result


def medians(devices: int, rounds: int) -> dict[str, float]:
    runs = []
    for _ in range(rounds):
        with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
            runs.append(measure(devices, next(free_ports())))
    result = {step: statistics.median(each[step] for each in runs) for step in runs[0]}
    print(f"{devices} devices: " + "; ".join(f"{step} {seconds:.3f} s" for step, seconds in result.items()))
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--devices", type=int, default=5000)
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    system.raise_descriptor_limit()
    small = medians(args.devices // 10, args.rounds)
    large = medians(args.devices, args.rounds)
    for step, other in (
        ("import", "mosquitto_passwd -U"),
        ("return", "mosquitto, own hashes"),
        ("return", "mosquitto, same hashes"),
    ):
        print(f"{other} / {step}: {large[other] / large[step]:.2f}")
    for step in ("import", "return"):
        print(f"{step} of ten times the devices: {large[step] / small[step]:.1f}")


if __name__ == "__main__":
    main()
