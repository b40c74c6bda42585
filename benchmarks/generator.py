"""Build the load generator, and name the loads that several benchmarks use. See mqttload/README.md."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from benchmarks.peers import CACHE, HERE

SOURCE = HERE / "mqttload" / "mqttload.c"

VARIED = "throughput --topics 50 --subs 5 --vary 200"
SHARED = "throughput --share --subs 10 --topics 10 --vary 200"
BACKLOG = "persistent --topics 50 --size 40 --vary 47"


def build() -> tuple[Path, bool]:
    """Return the generator, built if it is older than its source, and whether it speaks TLS."""
    CACHE.mkdir(exist_ok=True)
    program = CACHE / "mqttload"
    if not program.exists() or program.stat().st_mtime < SOURCE.stat().st_mtime:
        fresh = CACHE / f"mqttload.{os.getpid()}"
        base = ["cc", "-O2", "-o", str(fresh), str(SOURCE), "-lm"]
        with_tls = subprocess.run([*base, "-DMQTTLOAD_TLS", "-lssl", "-lcrypto"], capture_output=True)
        if with_tls.returncode:
            subprocess.run(base, check=True)
        os.replace(fresh, program)  # in one step, because another benchmark may be using the old one
    has_tls = b"SSL_write" in program.read_bytes()
    if not has_tls:
        print("# no TLS: the headers of OpenSSL are missing (Debian: libssl-dev)", file=sys.stderr)
    return program, has_tls
