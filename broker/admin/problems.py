"""Collects what is wrong now, for the dashboard's overview and `pybroker ctl status`."""

from __future__ import annotations

from collections.abc import Iterator
from math import inf

from broker.admin.drops import drop_causes
from broker.core.service import Problem
from broker.core.state import Core
from broker.diagnostics import quote
from broker.drop_reporter import EXPECTED_REASONS

RECENT_SECONDS = 60  # a drop or a refusal is a current problem for this long


class ProblemFinder:
    """Asks the services for their problems, and adds those that the broker's counters show."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._drop_causes = drop_causes(core.config)
        self._drop_counts: dict[str, int] = {}  # by reason, at the last sweep
        self._dropped_at: dict[str, float] = {}

    def sweep(self, now: float) -> None:
        for reason, count in self._core.stats.dropped.items():
            if count != self._drop_counts.get(reason) and reason not in EXPECTED_REASONS:
                self._drop_counts[reason] = count
                self._dropped_at[reason] = now

    def find(self) -> Iterator[Problem]:
        core = self._core
        now = core.clock()
        self.sweep(now)
        for service in core.services:
            yield from service.problems()
        if core.hooks.sys_values().get("log/state", "ok") != "ok":
            yield Problem("the message log cannot be written (message_log.path)")
        for reason, dropped_at in self._dropped_at.items():
            if now - dropped_at < RECENT_SECONDS:
                cause = self._drop_causes.get(reason, reason)
                yield Problem(f"messages were dropped in the last minute [{reason}]: {cause}")
        if waiting := core.flow.waiting():
            publisher_id, subscriber_id = min(waiting)
            text = f"{quote(publisher_id)} waits for {quote(subscriber_id)}"
            yield Problem(f"slow subscribers are holding up publishers: {text}", "capacity")
        refusals = core.stats.refusals
        if now - max(refusals.last_at.values(), default=-inf) < RECENT_SECONDS:
            last = refusals.recent[-1]
            text = f"most recently {quote(last.client_id)} from {last.address}: {last.text}"
            yield Problem(f"clients were refused in the last minute, {text}", "capacity")
