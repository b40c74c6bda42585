"""The last step of a publish: retain the message, route it, and say what its publisher must wait for."""

from __future__ import annotations

import asyncio
from typing import Protocol

from broker.core.fan_out import FanOut
from broker.core.receipt import MATCHED, UNMATCHED, Receipt
from broker.core.router import Router
from broker.core.source import Source
from broker.hook.base import Hold
from broker.packet.message import Message
from broker.session.manager import SessionManager
from broker.store.journal import Journal
from broker.topic.subscription import Subscription


class Distributor(Protocol):
    """Brings a message to its subscribers. `assembly.py` chooses the local one or that of a cluster."""

    def check(self, source: Source, message: Message) -> None:
        """Raise MqttError if the message cannot be distributed now."""

    def distribute(
        self, source: Source, message: Message, retain: bool, may_defer: bool = False, append_id: str = ""
    ) -> Receipt:
        """Route a checked message, and with *retain* store it too. A failure is reported in the hold.

        *may_defer* allows serving very many offline sessions after the return. Of several messages with the
        same *append_id*, only the first is routed.
        """

    def has_subscribers(self, topic_name: str) -> bool:
        """Return False if it is certain that no subscription matches."""

    def pending(self) -> asyncio.Future[None] | None:
        """Return a future for the writes so far that the journal does not cover, if any are unfinished."""


class LocalDistributor:
    """Distributes messages within this process."""

    def __init__(self, router: Router, journal: Journal, sessions: SessionManager) -> None:
        self._router = router
        self._journal = journal
        self._sessions = sessions

    def check(self, source: Source, message: Message) -> None:
        """Accept every message."""

    def distribute(
        self, source: Source, message: Message, retain: bool, may_defer: bool = False, append_id: str = ""
    ) -> Receipt:
        router = self._router
        if retain:
            router.retain_builtin(message)
        # The commit that a gated message waits for must include all of its deliveries.
        matched = router.route(message, may_defer=may_defer and not self._journal.delivery_gate_batch)
        if router.deferred is None:
            return MATCHED if matched else UNMATCHED
        subscriptions = router.deferred
        router.deferred = None
        fan_out = FanOut(message, subscriptions, self._deliver_deferred, self._journal, router.fan_outs)
        return Receipt(hold=Hold(fan_out.done, fan_out.done), message=message)

    def _deliver_deferred(self, message: Message, subscription: Subscription) -> None:
        session = subscription.subscriber
        if self._sessions.get(session.client_id) is session:  # it may have ended since the message was routed
            self._router.deliver(subscription.subscriber, message, subscription)

    def has_subscribers(self, topic_name: str) -> bool:
        return self._router.has_subscribers(topic_name)

    def pending(self) -> asyncio.Future[None] | None:
        return None
