"""Sends the retained messages of a new subscription in small steps, as fast as the client reads them.

Work is measured as a *cost*: sending one message on its own costs 1.

A feed outlasts its connection: it waits in the offline session, and runs again in the next connection's write
loop. So no step may keep a client in a variable while it yields.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from broker.config.bridge import LOOP_PROPERTY
from broker.core.state import Core
from broker.mqtt.client import Client
from broker.mqtt.client_state import Phase
from broker.mqtt.output import FEED_COST_PER_ITERATION, MIN_FEED_COST_PER_CLIENT
from broker.packet.enums import Version
from broker.packet.message import Message, Retained, as_message, retained_packets
from broker.session.session import Session
from broker.topic.subscription import Subscription

INITIAL_RETAINED_COST: Final = 256  # spent by one SUBSCRIBE before live messages can come in between
SEARCH_STEP_COST: Final = 16  # for finding one chunk
BATCHED_MESSAGES_PER_COST: Final = 4  # for messages that are written together
ENCODED_MESSAGES_PER_COST: Final = 8  # for those that are also stored as finished packets
MAX_RETAINED_WRITE_BYTES: Final = 64 * 1024  # of the payloads that are written together


def cancel_retained_feed(session: Session, topic_filter: str) -> None:
    """Stop sending the session retained messages for *topic_filter*."""
    if isinstance(session.client, Client):
        session.client.output.cancel_retained_feed(topic_filter)
    elif session.optional.retained_feeds:
        session.optional.retained_feeds.pop(topic_filter, None)


class RetainedFeed:
    """The retained messages that one subscription has yet to receive."""

    __slots__ = ("_core", "_fetches_own", "_latest", "_session", "_subscription")

    def __init__(
        self, core: Core, session: Session, subscription: Subscription, *, fetches_own: bool = False
    ) -> None:
        self._core = core
        self._session = session
        self._subscription = subscription
        self._fetches_own = fetches_own
        # This is another object if one SUBSCRIBE has the filter twice. Each then keeps its own options.
        self._latest = session.subscriptions.get(subscription.topic_filter)

    def start(self, chunks: Iterator[list[Retained]], allowance: int) -> int:
        """Send up to *allowance* now and leave the rest to the write loop. Return the unused allowance."""
        client = self._session.client
        if not isinstance(client, Client):
            return allowance
        output = client.output
        steps = self._steps(chunks)
        while allowance > 0 and not output.has_retained_feed and not output.blocked:
            cost = next(steps, None)
            if cost is None:
                return allowance
            if cost == 0:
                break
            allowance -= cost
        output.add_retained_feed(self._subscription.topic_filter, steps)
        return allowance

    def _steps(self, chunks: Iterator[list[Retained]]) -> Iterator[int]:
        """Send a few messages per step and yield their cost. Yield 0 to wait for the client."""
        for chunk in chunks:
            cost = SEARCH_STEP_COST
            may_be_stale = False
            while chunk:
                if not self._follow_subscription():
                    return
                share = FEED_COST_PER_ITERATION // (self._core.stats.feeding or 1)
                count = BATCHED_MESSAGES_PER_COST * max(MIN_FEED_COST_PER_CLIENT, share)
                messages = chunk[:count]
                chunk = chunk[count:]
                if may_be_stale:
                    messages = self._core.router.still_retained(messages)
                if self._core.router.read_permissions is not None:
                    cost += len(messages)
                    messages = [each for each in messages if self._may_receive(each)]
                singles, batch_cost = self._send_batch(messages)
                cost += batch_cost
                if cost:
                    yield cost
                for retained in singles:
                    yield from self._send_single(retained)
                cost = 0
                may_be_stale = True
            if cost:
                yield cost

    def _may_receive(self, retained: Retained) -> bool:
        return self._core.router.may_receive(self._session, as_message(retained).topic_name)

    def _follow_subscription(self) -> bool:
        """Adopt the options of a repeated SUBSCRIBE. Return False if the subscription has ended."""
        subscription = self._session.subscriptions.get(self._subscription.topic_filter)
        if subscription is None:
            return False
        if subscription is not self._latest:
            self._subscription = subscription
            self._latest = subscription
        return True

    def _send_batch(self, messages: list[Retained]) -> tuple[list[Retained], int]:
        """Write the plain QoS 0 messages together. Return the other messages and the cost."""
        client = self._session.client
        if not isinstance(client, Client) or not self._can_batch(client):
            return messages, 0
        are_encoded = self._are_encoded(messages)
        batch, singles = (messages, []) if are_encoded else self._split_batch(messages)
        if not batch:
            return singles, 0
        self._core.stats.publish_sent += len(batch)
        client.count_publish_sent(len(batch))
        packets = retained_packets(batch, client.version)
        client.count_payloads_sent(packets)
        client.output.put(packets, len(batch))
        if are_encoded and client.version is not Version.MQTT_5:
            return singles, 1 + len(batch) // ENCODED_MESSAGES_PER_COST
        return singles, 1 + len(batch) // BATCHED_MESSAGES_PER_COST

    def _can_batch(self, client: Client) -> bool:
        hooks = self._core.hooks
        if hooks.inspects_delivery or hooks.on_delivered.is_handled:
            return False
        if client.needs_own_encoding or self._subscription.identifiers:
            return False
        return client.phase is Phase.CONNECTED and not client.output.blocked and not client.full

    def _are_encoded(self, messages: list[Retained]) -> bool:
        """Return True if all messages are stored as packets and can be written without looking at each."""
        if self._subscription.no_local:
            return False
        sizes = [len(message[0]) for message in messages if isinstance(message, tuple)]
        return len(sizes) == len(messages) and sum(sizes) <= MAX_RETAINED_WRITE_BYTES

    def _split_batch(self, messages: list[Retained]) -> tuple[list[Retained], list[Retained]]:
        """Return the messages that can be written together, and the others."""
        subscription = self._subscription
        batch: list[Retained] = []
        singles: list[Retained] = []
        free_bytes = MAX_RETAINED_WRITE_BYTES
        for retained in messages:
            message = as_message(retained)
            is_own = subscription.no_local and message.client_id == self._session.client_id
            free_bytes -= len(message.payload)
            if (
                is_own
                or free_bytes < 0
                or message.expires_at is not None
                or (message.qos and subscription.qos)
            ):
                singles.append(retained)
            else:
                batch.append(retained)
        return batch, singles

    def _is_hidden(self, message: Message) -> bool:
        """Apply No Local. A bridge gets the messages that it has marked, to compare them with its own."""
        hides_own = self._subscription.no_local and not self._fetches_own
        if not hides_own or message.client_id != self._session.client_id:
            return False
        is_marked = any(name == LOOP_PROPERTY for name, _ in message.properties.get("user_property", ()))
        return not (is_marked and self._subscription.retain_as_published and self._subscription.identifiers)

    def _must_wait(self, message: Message) -> bool:
        client = self._session.client
        if not isinstance(client, Client) or client.phase is Phase.CLOSED or client.full:
            return True
        return self._session.should_defer(message, min(message.qos, self._subscription.qos))

    def _send_single(self, retained: Retained) -> Iterator[int]:
        session = self._session
        router = self._core.router
        message = as_message(retained)
        while self._must_wait(message):
            yield 0
        if not self._follow_subscription() or self._is_hidden(message):
            return
        if not router.still_retained([retained]):
            return
        if router.read_permissions is not None and not self._may_receive(message):  # revoked while waiting
            return
        if message.expires_at is None or message.expires_at > self._core.clock():
            allowed = router.apply_delivery_hooks(session.client_id, message)
            if allowed is not None:
                session.deliver_retained(allowed, self._subscription.qos, self._subscription.identifiers)
        yield 1
