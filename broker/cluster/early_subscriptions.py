"""Brings the retained values of a subscription up to date if it was made ahead of the log.

A node that waits for memory answers SUBSCRIBE with the retained messages that it has. Newer ones with QoS 1
or 2 follow when the log is routed. One with QoS 0 has passed already, and its entry only retains it. That
entry is therefore delivered to the new subscriptions, and to no others.
"""

from __future__ import annotations

from broker.cluster.entries import KEEP
from broker.cluster.follower import Follower
from broker.cluster.lease import Lease
from broker.core.state import Core
from broker.packet.message import Message
from broker.session.session import Session


class EarlySubscriptions:
    def __init__(self, core: Core, lease: Lease, follower: Follower) -> None:
        self._core = core
        self._lease = lease
        self._follower = follower
        self.sessions: dict[str, frozenset[str]] = {}  # by ClientID, the Topic Filters that it had before

    def reset(self) -> None:
        self.sessions.clear()

    def expect(self, session: Session) -> None:
        """Call this just before the session subscribes."""
        if self._follower.replied_ahead > self._follower.sequence and session.client_id not in self.sessions:
            self.sessions[session.client_id] = frozenset(session.subscriptions)
            self._lease.spawn(self._forget_when_routed(session.client_id))

    async def _forget_when_routed(self, client_id: str) -> None:
        while self._follower.replied_ahead > self._follower.sequence:
            await self._follower.reach(self._follower.replied_ahead)
        del self.sessions[client_id]

    def offer(self, message: Message, flags: int) -> None:
        """Take an entry of the log that is not routed."""
        if not flags & KEEP:
            return
        for subscription in self._core.tree.match(message.topic_name).direct:
            subscriber = subscription.subscriber
            earlier_filters = self.sessions.get(subscriber.client_id)
            if earlier_filters is None or subscription.topic_filter in earlier_filters:
                continue
            effective = subscription.own if subscriber.client_id == message.client_id else subscription
            if effective is not None:
                self._core.router.deliver(subscriber, message, effective)
