"""Passes on the shared messages of members that do not return after a restart.

A member's queued messages move to the rest of its group when it disconnects. A restart disconnects all
members at once, so that nobody can take them, and it interrupts the moves that were under way.
"""

from __future__ import annotations

import logging
from typing import Final

from broker.core.service import Service
from broker.core.state import Core
from broker.diagnostics import quote
from broker.session.session import Session

log = logging.getLogger("broker")

RETURN_SECONDS: Final = 30.0  # the time that members get to reconnect, and the interval between checks


class AbsentMembers(Service):
    """Watches each restored member with queued messages until its group has a connected member."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._waiting: dict[str, list[Session]] = {}  # by the filter of the shared subscription
        self._check_at = 0.0

    async def start(self) -> None:
        self._check_at = self._core.clock() + RETURN_SECONDS
        for session in self._core.sessions:
            if session.queued_count:
                for topic_filter, subscription in session.subscriptions.items():
                    if subscription.share_name:
                        self._waiting.setdefault(topic_filter, []).append(session)

    def sweep(self, now: float) -> tuple[()]:
        if now >= self._check_at:
            self._check_at = now + RETURN_SECONDS
            for topic_filter in tuple(self._waiting):
                if self._core.tree.group(topic_filter) is None:
                    del self._waiting[topic_filter]
                elif has_connected_member(self._core, topic_filter):
                    self._move(topic_filter, self._waiting.pop(topic_filter))
        return ()

    def _move(self, topic_filter: str, members: list[Session]) -> None:
        absent = [each for each in members if not each.connected and topic_filter in each.subscriptions]
        if absent:
            log.info(
                "%s: moving the queued messages of members that have not returned since the restart (%d)",
                quote(topic_filter), len(absent),
            )  # fmt: skip
        for session in absent:
            self._core.router.redistribute_shared(session, session.pop_queued_shared(topic_filter))
            session.move_shared_later([topic_filter])


def has_connected_member(core: Core, shared_filter: str) -> bool:
    """Return True if the group has a member other than offline sessions."""
    return any(getattr(member, "connected", True) for member, _ in core.tree.group(shared_filter) or ())
