"""Names the connected subscribers whose queues keep growing, and what their messages wait for."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from broker.core.service import Name, Problem
from broker.core.state import Core
from broker.mqtt.client import Client
from broker.mqtt.window import describe_full_window
from broker.runtime.diagnostics import quote
from broker.session.session import Session
from broker.session.survey import BacklogSurvey

MIN_GROWTH_SECONDS: Final = 60.0
MAX_PAUSE_SECONDS: Final = 30.0  # a queue that stays level for longer has stopped growing


@dataclass(slots=True)
class Growth:
    """A period in which a session's backlog has never been seen to shrink."""

    began_at: float
    grew_at: float
    count: int  # of the queued and unacknowledged messages, so a widening window is no progress
    disk_lead: int = 0  # the samples that found a wait for the disk, minus the others


class GrowingQueues:
    """Samples the queues of connected clients after each pass of the survey."""

    def __init__(self, core: Core, survey: BacklogSurvey) -> None:
        self._core = core
        self._survey = survey
        self._growths: dict[str, Growth] = {}  # by ClientID

    def sample(self, now: float) -> Iterator[None]:
        growths = {}
        for client_id in self._survey.result.connected_ids:
            if session := self._find_behind(client_id):
                count = session.queued_count + session.inflight.used_slots
                growth = self._growths.get(client_id)
                if growth is None or count < growth.count or now - growth.grew_at > MAX_PAUSE_SECONDS:
                    growth = Growth(now, now, count)
                elif count > growth.count:
                    growth.grew_at = now
                    growth.count = count
                growth.disk_lead += 1 if waits_for_disk(session) else -1
                growths[client_id] = growth
            yield
        self._growths = growths

    def _find_behind(self, client_id: str) -> Session | None:
        session = self._core.sessions.get(client_id)
        return session if session is not None and session.connected and session.queued_count else None

    def problems(self) -> Iterator[Problem]:
        behind = [
            (growth.count, client_id)
            for client_id, growth in self._growths.items()
            if growth.grew_at - growth.began_at >= MIN_GROWTH_SECONDS and self._find_behind(client_id)
        ]
        if not behind:
            return
        count, client_id = max(behind)
        advice = ""
        if self._growths[client_id].disk_lead <= 0:
            full_window = describe_full_window(self._core, client_id)
            cause = f"its acknowledgements{full_window}"
            advice = f". {advise_slow_client(has_full_window=bool(full_window))}"
        else:
            cause = name_disk(self._core)
        text = f"the queue of the connected client {quote(client_id)} has kept growing for a minute or more"
        others = f"; {len(behind)} clients are falling behind in all" if len(behind) > 1 else ""
        text += f": {count} messages wait for {cause}{others}{advice}"
        yield Problem(text, "capacity", (Name("client", client_id),))


def advise_slow_client(*, has_full_window: bool) -> str:
    """Return what to do, as the end of a text that includes the result of `describe_full_window`."""
    advice = "Make the client read and acknowledge its messages"
    if has_full_window:
        advice += ". If it acknowledges in batches, raise that setting above its batch and restart"
    return advice


def name_disk(core: Core) -> str:
    return "the cluster's store" if core.config.cluster.enabled else "the disk (store.fsync_for)"


def waits_for_disk(session: Session) -> bool:
    """Return True if packets wait for a commit, or the next message is still being read."""
    client = session.client
    gate = client.output.gate if isinstance(client, Client) else None
    return (gate is not None and gate.holds_deliveries) or (session.can_send and not session.queue)
