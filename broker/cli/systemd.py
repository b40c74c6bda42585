"""Report the daemon's state to systemd, for units with `Type=notify`."""

from __future__ import annotations

import logging
import os
import socket

from broker.runtime import system

log = logging.getLogger("broker")

SEND_TIMEOUT_SECONDS = 5.0


def notify(state: str) -> None:
    """Send a state such as `READY=1` to `$NOTIFY_SOCKET`, if that is set. A failure is only logged."""
    name = os.environ.get("NOTIFY_SOCKET")
    if not name or not system.has_unix_sockets():
        return
    address = "\0" + name[1:] if name.startswith("@") else name  # @ marks the abstract namespace
    try:
        with socket.socket(socket.AddressFamily["AF_UNIX"], socket.SOCK_DGRAM) as sender:
            sender.settimeout(SEND_TIMEOUT_SECONDS)
            sender.sendto(state.encode(), address)
    except OSError as error:
        log.warning("cannot send %s to NOTIFY_SOCKET=%s: %s", state, name, error)
