"""Report the daemon's state to systemd, for units with `Type=notify`."""

from __future__ import annotations

import asyncio
import faulthandler
import logging
import os
import socket

from broker.runtime import system

log = logging.getLogger("broker")

SEND_TIMEOUT_SECONDS = 5.0
FEEDS_PER_PERIOD = 4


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


def start_feeding_watchdog() -> None:
    """Report that the event loop runs, if the unit has `WatchdogSec`, as that of mosquitto 2.1 does.

    Call this after `READY=1`. An earlier report would start the watchdog while the store is still loading.
    """
    period = os.environ.get("WATCHDOG_USEC", "")
    is_for_this_process = os.environ.get("WATCHDOG_PID", "") in ("", str(os.getpid()))
    if is_for_this_process and period.isdecimal() and int(period):
        faulthandler.enable()  # the watchdog's SIGABRT then shows which code has blocked the loop
        _feed_watchdog(int(period) / 1_000_000 / FEEDS_PER_PERIOD)


def _feed_watchdog(interval: float) -> None:
    # Unlike a task, a timer goes on while the closing loop waits for the hooks' tasks and threads.
    asyncio.get_running_loop().call_later(interval, _feed_watchdog, interval)
    notify("WATCHDOG=1")
