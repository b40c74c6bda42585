"""Chooses a bridge's ClientID, and notices when another client seems to use it.

Incoming messages wait at the remote broker under the ClientID. One that is derived from the host name is
therefore stored, so that it survives a new container. A machine that is cloned with its store then has the
same ClientID as the original, which shows only in the way that their connections end.
"""

from __future__ import annotations

import socket
from collections import deque
from typing import Final

from broker.config.bridge import Bridge
from broker.core.state import Core
from broker.errors import ReasonCode
from broker.outgoing.mqtt import ConnectionEnded
from broker.runtime.diagnostics import quote

TAKEOVERS: Final = 3  # this many within TAKEOVER_SECONDS are a problem
TAKEOVER_SECONDS: Final = 300.0


class Identity:
    def __init__(self, core: Core, settings: Bridge, note_key: str) -> None:
        self._core = core
        self._settings = settings
        self._note_key = note_key
        self._default = f"{{host}}.{settings.name}"
        self._configured = (settings.client_id or self._default).replace("{host}", socket.gethostname())
        self.client_id = self._configured
        self._takeovers: deque[float] = deque(maxlen=TAKEOVERS)

    @property
    def is_from_another_host(self) -> bool:
        return self.client_id != self._configured

    def load(self) -> None:
        """Go on with the stored ClientID, unless the settings name one or keep no remote session."""
        notes = self._core.notes
        if self._settings.client_id or self._settings.clean_start:
            notes.delete(self._note_key)
        elif stored := notes.get(self._note_key):
            self.client_id = stored.decode(errors="replace")
        else:
            notes.put(self._note_key, self.client_id.encode())

    def record_ending(self, ending: ConnectionEnded) -> None:
        """Count a takeover. MQTT 3.1.1 and mosquitto 2.0.11 just close the connection for one."""
        is_unexplained = ending.by_server and ending.reason_code is None
        if ending.reason_code == ReasonCode.SESSION_TAKEN_OVER or (
            is_unexplained and self.is_from_another_host
        ):
            self._takeovers.append(self._core.clock())

    def describe_problem(self) -> str:
        takeovers = self._takeovers
        if len(takeovers) < TAKEOVERS or self._core.clock() - takeovers[0] > TAKEOVER_SECONDS:
            return ""
        if not self.is_from_another_host:
            return (
                f"keeps losing its session to another client with the ClientID {quote(self.client_id)}; "
                "give each its own client_id"
            )
        return (
            f"keeps being disconnected, and has the ClientID {quote(self.client_id)} from a store that was "
            f'made on another host; if that host still runs, write client_id = "{self._default}"'
        )
