"""The base class of a service that serves some topic filters itself."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from broker.core.source import Source
from broker.packet.message import Message
from broker.packet.packets import Properties
from broker.session.session import Session
from broker.topic.subscription import Subscriber, Subscription


class FilterProvider:
    """Serves the filters with a given prefix. Its methods get the full filter, including any `$share/`.

    `permission_filter`, `prepare` and `subscribed` refuse a filter by raising MqttError. Its Reason Code and
    Reason String go into the SUBACK, and an existing subscription stays as it is.
    """

    exclusive: bool = False  # its filters stay out of the tree and match no retained message

    def serves(self, subscriber: Subscriber, topic_filter: str) -> bool:
        """Return False to leave an accepted or stored subscription to the router. It must not vary."""
        return True

    def permission_filter(self, topic_filter: str) -> str:
        """Return the filter to show to `on_subscribe`. A hook can rewrite it only if it is a suffix."""
        return topic_filter

    async def prepare(self, source: Source, subscription: Subscription, properties: Properties) -> Any:
        """Examine a request with its SUBSCRIBE properties, and return a value for `subscribed`.

        Make no lasting change here: the connection may end before `subscribed` is called.
        """

    def subscribed(self, subscriber: Subscriber, subscription: Subscription, prepared: Any) -> None:
        """Add or replace a subscription. The SUBACK waits for journal changes made here.

        *prepared* is None if `prepare` was not called, as in `Broker.subscribe`.
        """

    def activate(self, subscriber: Subscriber, subscription: Subscription) -> None:
        """Begin delivering. The confirmation of the subscription has been queued."""

    def restored(self, session: Session, subscription: Subscription) -> None:
        """Called instead of the methods above for a stored subscription, after `Service.load`."""

    def unsubscribed(self, subscriber: Subscriber, topic_filter: str) -> None:
        """Called when a subscription is removed, also at the end of its session."""

    def initial_messages(self, topic_filter: str) -> Iterable[Message]:
        """Return messages to send like retained ones. Leave their `retain` false."""
        return ()
