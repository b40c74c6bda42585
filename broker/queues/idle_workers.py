"""Keep workers at QoS 0 out of groups, and tell the operator about them.

A job that is sent at QoS 0 counts as done for the whole group. An MQTT 3 worker does not learn why it gets
no jobs, so it stays in the problem list until it subscribes at QoS 1 or its session has ended.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice

from broker.core.service import Name, Problem
from broker.core.state import Core
from broker.queues.names import Target
from broker.runtime.diagnostics import quote
from broker.session.session import Session

LISTED_AFTER_END_SECONDS = 60.0  # so that a worker which exits after the refusal is seen too
MAX_WORKERS = 10_000
MAX_PROBLEMS = 20
MAX_NAMES = 3  # in one problem


def would_lose_jobs(target: Target, qos: int) -> bool:
    return bool(target.group) and not qos


@dataclass(slots=True)
class IdleWorker:
    session: Session
    target: Target
    seen_at: float  # when its session last existed


class IdleWorkers:
    def __init__(self, core: Core) -> None:
        self._core = core
        self._workers: dict[tuple[str, str], IdleWorker] = {}  # by ClientID and Topic Filter

    def explain(self) -> str:
        """Return the rule, and what to change."""
        remedy = "subscribe with QoS 1"
        if not self._core.config.limits.maximum_qos:
            remedy = f"raise limits.maximum_qos, and {remedy}"
        elif self._core.hooks.on_subscribe.is_handled:
            remedy += ", which on_subscribe must not lower"
        return f"a group would lose jobs at QoS 0; {remedy}"

    def describe(self, client_ids: list[str], target: Target) -> str:
        names = ", ".join(map(quote, client_ids[:MAX_NAMES]))
        if len(client_ids) > MAX_NAMES:
            names += f" and {len(client_ids) - MAX_NAMES} more"
        subject = f"client {names} gets" if len(client_ids) == 1 else f"clients {names} get"
        jobs = f"jobs of the queue {quote(target.queue)} in the group {quote(target.group)}"
        return f"{subject} no {jobs}: {self.explain()}"

    def add(self, session: Session, topic_filter: str, target: Target) -> None:
        key = (session.client_id, topic_filter)
        if key in self._workers or len(self._workers) < MAX_WORKERS:
            self._workers[key] = IdleWorker(session, target, self._core.clock())

    def discard(self, client_id: str, topic_filter: str) -> None:
        self._workers.pop((client_id, topic_filter), None)

    def sweep(self, now: float) -> None:
        for key, worker in tuple(self._workers.items()):
            if self._core.sessions.get(worker.session.client_id) is worker.session:
                worker.seen_at = now
            elif now - worker.seen_at >= LISTED_AFTER_END_SECONDS:
                del self._workers[key]

    def problems(self) -> Iterator[Problem]:
        """Yield one problem for each group of a queue."""
        by_target: defaultdict[Target, list[str]] = defaultdict(list)
        for worker in self._workers.values():
            by_target[worker.target].append(worker.session.client_id)
        for target, client_ids in islice(by_target.items(), MAX_PROBLEMS):
            names = (*(Name("client", each) for each in client_ids[:MAX_NAMES]), Name("queue", target.queue))
            yield Problem(self.describe(client_ids, target), "queues", names)
