"""The topics below `$SYS/broker/` that exist for tools written for mosquitto."""

from __future__ import annotations

from collections.abc import Mapping
from math import exp

from broker.config import VERSION
from broker.core.state import Core
from broker.session.survey import BacklogSurvey
from broker.stats import SYS_PREFIX

LOAD_MINUTES = (1, 5, 15)
SAMPLE_SECONDS = 1.0
ALIASES = {
    "clients/active": "clients/connected",
    "clients/inactive": "clients/disconnected",
}


class MosquittoValues:
    """Keeps the moving averages and the maxima, from samples of the broker's counters."""

    def __init__(self, core: Core, backlogs: BacklogSurvey) -> None:
        self._core = core
        self._backlogs = backlogs
        self._sampled_at = core.clock()
        self._totals = self._read_totals()
        self._loads = {(name, minutes): 0.0 for name in self._totals for minutes in LOAD_MINUTES}
        self._most_sessions = 0
        self._most_bytes = 0

    def _read_totals(self) -> dict[str, int]:
        stats = self._core.stats
        return {
            "bytes/received": stats.bytes_received,
            "bytes/sent": stats.bytes_sent,
            "messages/received": stats.messages_received,
            "messages/sent": stats.messages_sent,
            "publish/received": stats.publish_received,
            "publish/sent": stats.publish_sent,
            "publish/dropped": stats.drops,
            "sockets": stats.connections,
            "connections": stats.connections - stats.probes,
        }

    def sample(self, now: float) -> None:
        self._most_sessions = max(self._most_sessions, len(self._core.sessions))
        self._most_bytes = max(self._most_bytes, self._core.budget.used)
        if now - self._sampled_at < SAMPLE_SECONDS:
            return
        elapsed_minutes = (now - self._sampled_at) / 60
        totals = self._read_totals()
        for (name, minutes), load in self._loads.items():
            per_minute = (totals[name] - self._totals[name]) / elapsed_minutes
            self._loads[name, minutes] = per_minute + exp(-elapsed_minutes / minutes) * (load - per_minute)
        self._totals = totals
        self._sampled_at = now

    def extend(self, own: Mapping[str, str]) -> dict[str, str]:
        """Return the broker's *own* values together with mosquitto's, by topic."""
        core = self._core
        self.sample(core.clock())
        values: dict[str, object] = {alias: own[SYS_PREFIX + name] for alias, name in ALIASES.items()}
        backlogs = self._backlogs.result
        stored = len(core.retained) + backlogs.queued_messages + backlogs.in_flight_messages
        values |= {
            "clients/expired": core.stats.sessions_expired,
            "clients/maximum": self._most_sessions,
            "connections/socket/count": core.stats.connections,
            "heap/current": core.budget.used,
            "heap/maximum": self._most_bytes,
            "messages/inflight": backlogs.in_flight_messages,
            "messages/stored": stored,
            "store/messages/count": stored,
            "shared_subscriptions/count": core.tree.shared_count,
        }
        for (name, minutes), load in self._loads.items():
            values[f"load/{name}/{minutes}min"] = f"{max(0.0, load):.2f}"
        if core.config.protocol.sys_format == "mosquitto":
            values["publish/bytes/received"] = core.stats.payload_received
            values["publish/bytes/sent"] = core.stats.payload_sent
            values["uptime"] = f"{own[f'{SYS_PREFIX}uptime']} seconds"
            values["version"] = f"pybroker version {VERSION}"
        return {**own, **{SYS_PREFIX + name: str(value) for name, value in values.items()}}
