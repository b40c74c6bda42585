"""The container's health check: it exits with 0 if the daemon serves connections.

It cannot know the daemon's flags, so the daemon writes its addresses to a file once it is ready. The check
connects, ends its input and waits for the daemon to close. That needs a running event loop, but no login or
certificate, and it leaves no line in the log.

The image runs this file as a script, which must import nothing from `broker`: that takes several times
as long as the check. Users' compose files may also run `python -m broker.cli.health`.
"""

from __future__ import annotations

import logging
import os
import socket
import sys
from collections.abc import Iterable
from pathlib import Path
from urllib.parse import urlsplit

log = logging.getLogger("broker")

ADDRESS_FILE = "PYBROKER_ADDRESS_FILE"
TIMEOUT_SECONDS = 5.0
LOOPBACK_OF = {"*": "localhost", "0.0.0.0": "127.0.0.1", "::": "::1"}


def record_addresses(urls: Iterable[str]) -> None:
    """Write the bound addresses to the file that the variable names, if any."""
    if path := os.environ.get(ADDRESS_FILE):
        try:
            Path(path).write_text("".join(f"{url}\n" for url in urls if url != "memory:"), encoding="utf-8")
        except OSError as error:
            log.warning("cannot write %s (%s), so health checks fail: %s", path, ADDRESS_FILE, error.strerror)


def _connect(url: str) -> socket.socket:
    if not url.startswith("unix:"):
        parts = urlsplit(url)
        host = parts.hostname or "*"
        return socket.create_connection((LOOPBACK_OF.get(host, host), parts.port or 0), TIMEOUT_SECONDS)
    sock = socket.socket(socket.AF_UNIX)
    sock.settimeout(TIMEOUT_SECONDS)
    sock.connect(url.removeprefix("unix:"))
    return sock


def find_problem() -> str | None:
    """Return why the daemon is not healthy, or None."""
    try:
        url = Path(os.environ[ADDRESS_FILE]).read_text(encoding="utf-8").splitlines()[0]
    except (KeyError, OSError, IndexError):
        return f"the broker is not ready: {ADDRESS_FILE} names no file with its addresses"
    try:
        with _connect(url) as sock:
            sock.shutdown(socket.SHUT_WR)
            sock.recv(1)
    except OSError as error:
        return f"{url} does not answer: {error.strerror or error}"
    return None


if __name__ == "__main__":
    sys.exit(find_problem())
