"""Compare changing one of many users with a start of the daemon: python -m benchmarks.user_changes

Each user has a password and three rules. This needs Linux.
"""

from __future__ import annotations

import argparse
import contextlib
import subprocess
import tempfile
import time
from pathlib import Path

from benchmarks.enrolment import ENVIRONMENT, PYBROKER, SETTINGS, cpu_seconds, running
from benchmarks.peers import free_ports
from broker.auth.hashes import hash_pbkdf2

CHANGES = ("add new --read a/new --write b/new --deny c/new", "passwd device-7", "delete device-7")


def write_files(users: int) -> None:
    names = [f"device-{number}" for number in range(users)]
    rules = "user {0}\ntopic read commands/{0}/#\ntopic write state/{0}/#\ntopic deny state/{0}/key\n\n"
    Path("broker.toml").write_text(SETTINGS)
    Path("passwords").touch(0o600)
    Path("passwords").write_text("".join(f"{name}:{hash_pbkdf2(b'benchmark', 1)}\n" for name in names))
    Path("rules").write_text("".join(map(rules.format, names)))


def measure_when_idle(pid: int) -> tuple[float, float]:
    """Return the CPU seconds and the peak memory in MiB so far."""
    for _ in range(100):
        before = cpu_seconds(pid)
        time.sleep(0.5)
        if cpu_seconds(pid) - before < 0.02:
            break
    peak = Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]
    return cpu_seconds(pid), int(peak) / 1024


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--users", type=int, default=100_000)
    port = next(free_ports())
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        write_files(parser.parse_args().users)
        with running([*PYBROKER, "-c", "broker.toml", "-p", str(port)], port) as pid:
            start_seconds, start_memory = measure_when_idle(pid)
            print(f"start: {start_seconds:.2f} s of CPU time, {start_memory:.0f} MiB")
            for change in CHANGES:
                before = cpu_seconds(pid)
                command = [*PYBROKER, "ctl", "user", *change.split()]
                subprocess.run(
                    command, env=ENVIRONMENT, input=b"secret\n", check=True, stdout=subprocess.PIPE
                )
                seconds, memory = measure_when_idle(pid)
                shares = (
                    f"CPU time {(seconds - before) / start_seconds:.2f}, peak {memory / start_memory:.2f}"
                )
                print(f"{change.split()[0]} / start: {shares}")


if __name__ == "__main__":
    main()
