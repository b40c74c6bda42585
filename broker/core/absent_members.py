"""Passes on the shared messages of members that do not return.

A member's queued messages move to the rest of its group when it disconnects. A restart disconnects all
members at once, so that nobody can take them, and it interrupts the moves that were under way. If such a
move was for a member that had unsubscribed, the rest stays with it until it returns or its session ends.

The messages that a member has not acknowledged wait for it, unless it is banned or its user is gone.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from functools import cache, partial
from typing import Final

from broker.core.service import Service
from broker.core.state import Core
from broker.runtime.diagnostics import quote
from broker.session import withdrawal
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

    def sweep(self, now: float) -> Iterator[None]:
        if now >= self._check_at:
            self._check_at = now + RETURN_SECONDS
            for topic_filter in tuple(self._waiting):
                if self._core.tree.group(topic_filter) is None:
                    self._waiting.pop(topic_filter, None)
                elif has_connected_member(self._core, topic_filter):
                    yield from self._move(topic_filter, self._waiting.pop(topic_filter, []))

    def _move(self, topic_filter: str, members: list[Session]) -> Iterator[None]:
        absent = [each for each in members if not each.connected and topic_filter in each.subscriptions]
        if absent:
            log.info(
                "%s: moving the queued messages of members that have not returned since the restart (%d)",
                quote(topic_filter), len(absent),
            )  # fmt: skip
        for session in absent:
            self._core.router.relieve_member(session, topic_filter)
            yield


class RemovedMembers(Service):
    """Watches the members that are banned, or whose users were removed."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._move_at: dict[str, float] = {}  # by ClientID; the earliest time of the next move
        self._users_have_changed = True
        self._seen_bans = 0

    def users_changed(self) -> None:
        self._users_have_changed = True

    def sweep(self, now: float) -> Iterator[None]:
        core = self._core
        bans = core.access.bans
        has_news = (
            self._users_have_changed and core.access.verifies_names
        ) or self._seen_bans != bans.additions
        if has_news and core.tree.shared_count:
            self._users_have_changed = False
            self._seen_bans = bans.additions
            for member in list(core.sessions):
                if _groups_of(member) and self._is_locked_out(member):
                    self._move_at[member.client_id] = now
                yield
        if not self._move_at:
            return
        is_served = cache(partial(has_connected_member, core))
        for client_id in [client_id for client_id, move_at in self._move_at.items() if move_at <= now]:
            session = core.sessions.get(client_id)
            if session is None or not self._is_locked_out(session):
                del self._move_at[client_id]
            elif session.backlog_bytes and not session.connected:
                is_shared = core.sessions.directory.is_shared  # other nodes may have members
                if groups := [each for each in _groups_of(session) if is_shared or is_served(each)]:
                    self._move_at[client_id] = now + RETURN_SECONDS
                    self._move(session, groups)

    def _is_locked_out(self, session: Session) -> bool:
        access = self._core.access
        if access.bans.entries:
            departure = access.devices.history.last_departure(session.client_id)
            if access.bans.find(
                departure.visit.address if departure else "", session.user_name, session.client_id
            ):
                return True
        return access.verifies_names and not access.can_log_in(session.user_name)

    def _move(self, session: Session, groups: list[str]) -> None:
        deliveries = withdrawal.pop_unacknowledged_shared(session)
        for topic_filter in groups:
            deliveries += withdrawal.pop_queued_shared(session, topic_filter)
        self._core.router.redistribute_shared(session, deliveries)
        withdrawal.move_shared_later(session, groups)


def _groups_of(session: Session) -> list[str]:
    return [topic_filter for topic_filter, each in session.subscriptions.items() if each.share_name]


def has_connected_member(core: Core, shared_filter: str) -> bool:
    """Return True if the group has a member other than offline sessions."""
    return any(getattr(member, "connected", True) for member, _ in core.tree.group(shared_filter) or ())
