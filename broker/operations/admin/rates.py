"""Samples the traffic counters, so that the charts are full when the dashboard opens."""

from __future__ import annotations

from collections import deque
from math import inf

from broker.core.state import Core
from broker.operations.admin.openapi import INTEGER, NUMBER, array, record
from broker.operations.admin.routing import API, Json, route

# The seconds between samples, and how many are kept: ten minutes in detail, and a day.
SERIES = {"recent": (2, 300), "day": (120, 720)}
COUNTERS = ("messages_received", "messages_sent", "bytes_received", "bytes_sent")
SAMPLES = array(record(uptime=NUMBER, **dict.fromkeys(COUNTERS, INTEGER)))


class RateHistory:
    def __init__(self, core: Core) -> None:
        self._core = core
        self._samples: dict[str, deque[tuple[float, ...]]] = {
            name: deque(maxlen=count + 1) for name, (_, count) in SERIES.items()
        }

    def clear(self) -> None:
        for samples in self._samples.values():
            samples.clear()

    def sweep(self, now: float) -> None:
        stats = self._core.stats
        uptime = now - stats.started_at
        for name, samples in self._samples.items():
            if uptime - (samples[-1][0] if samples else -inf) >= SERIES[name][0]:
                counts = (stats.publish_received, stats.publish_sent, stats.bytes_received, stats.bytes_sent)
                samples.append((uptime, *counts))

    @route("GET", f"{API}/history", record(**dict.fromkeys(SERIES, SAMPLES)), scope="node")
    async def get_history(self) -> Json:
        """Return the totals of messages and bytes at intervals, for the last ten minutes and the last day."""
        names = ("uptime", *COUNTERS)
        return {
            name: [dict(zip(names, sample, strict=True)) for sample in samples]
            for name, samples in self._samples.items()
        }
