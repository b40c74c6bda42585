"""The subscriptions on which an embedded broker receives the answers to its requests."""

from __future__ import annotations

import logging
from collections.abc import Callable

from broker.core.drop_reporter import look_up_drop
from broker.core.state import Core
from broker.packet.message import Message
from broker.runtime.diagnostics import quote
from broker.topic.shared import MemberReadiness
from broker.topic.subscription import Subscription


class LocalInbox:
    """Implements Inbox, and is itself the subscriber."""

    client_id = "$local/requests"
    is_program = True  # exempt from `user_may_receive`

    def __init__(self, core: Core) -> None:
        self._core = core
        self._filters: set[str] = set()
        self.on_message: Callable[[Message], None] = lambda message: None

    async def listen(self, topic_filter: str) -> None:
        if topic_filter not in self._filters:
            subscription = Subscription(topic_filter, 2)
            self._core.subscriptions.add(self, subscription)
            self._filters.add(topic_filter)
            self._core.subscriptions.activate(self, subscription)

    def ignore(self, topic_filter: str) -> None:
        if topic_filter in self._filters:
            self._filters.remove(topic_filter)
            self._core.subscriptions.remove(self, topic_filter)

    def observe_drops(self, record: Callable[[Message, str], None]) -> None:
        """Call *record* with each request that a subscriber misses unexpectedly, and with an explanation."""

        def observe(client_id: str, message: Message | None, reason: str) -> None:
            if message is None or "response_topic" not in message.properties:
                return
            if look_up_drop(reason).level == logging.WARNING:
                explanation = self._core.publishing.drop_reporter.explain(reason, client_id)
                recipient = f" for client {quote(client_id)}" if client_id else ""
                record(message, f"it was dropped{recipient}: {explanation}")

        self._core.drop_observers.append(observe)

    def may_have_subscribers(self, topic_name: str) -> bool:
        return self._core.publishing.distributor.has_subscribers(topic_name)

    def deliver(self, message: Message, subscription: Subscription) -> None:
        self.on_message(message)

    def turn(self, message: Message, subscription: Subscription) -> int:
        return MemberReadiness.READY
