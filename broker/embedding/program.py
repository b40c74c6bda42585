"""The front end of the program that embeds the broker."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from itertools import count
from typing import Any, cast

from broker.core.state import Core
from broker.embedding.arguments import check_qos, check_text, wrong_type
from broker.embedding.local import NOT_A_DECORATOR, LocalSubscription
from broker.errors import ProtocolError
from broker.packet.message import Message, travelling
from broker.packet.packets import NO_PROPERTIES, Properties
from broker.packet.properties import Place, convert_properties, property_block
from broker.runtime.diagnostics import quote
from broker.runtime.payloads import Payload, encode_payload
from broker.runtime.placeholders import LiteralTopic, refuse_placeholder, warn_of_placeholder
from broker.runtime.threads import running_loop
from broker.topic.name import check_topic_filter, split_share
from broker.topic.subscription import Subscription

log = logging.getLogger("broker")

# The most that the program publishes before the event loop gets to run.
BURST_MESSAGES = 64
BURST_BYTES = 64 * 1024


class DefaultMaximum(int):
    """Tells the default of `Broker.subscribe` from the same number passed by a caller."""


DEFAULT_MAXIMUM = DefaultMaximum(10_000)
RECENT_SECONDS = 10.0


class AddedProperty(tuple[str, str]):
    """A User Property that the broker has added for a handler. A handler that relays does not pass it on."""

    __slots__ = ()


def build_message(
    topic_name: str, payload: Payload, qos: int, retain: bool, properties: Properties | None, json: Any = ...
) -> Message:
    """Make a Message from the arguments of `Broker.publish`. Raise TypeError or ProtocolError."""
    check_text("topic_name", topic_name)
    if type(topic_name) is LiteralTopic:
        topic_name = str(topic_name)  # readers may pass it to a serializer that refuses subclasses
    elif "{" in topic_name:
        warn_of_placeholder(topic_name)
    if qos not in (0, 1, 2):
        raise ProtocolError(f"qos is 0, 1 or 2, not {qos!r}")
    forwarded: Properties = NO_PROPERTIES
    if properties:
        forwarded = forwarded_properties(properties)
        warn_of_placeholder(properties.get("response_topic"))
    return Message(topic_name, encode_payload(payload, json), qos, retain, forwarded)


def forwarded_properties(properties: Properties) -> Properties:
    """Return the properties that subscribers get. Raise TypeError or ProtocolError."""
    if not hasattr(properties, "items"):
        raise wrong_type("properties", 'a mapping such as {"content_type": "text/plain"}', properties)
    forwarded = travelling(properties)
    pairs = forwarded.get("user_property")
    if isinstance(pairs, list) and AddedProperty in map(type, pairs):
        forwarded = {name: value for name, value in forwarded.items() if name != "user_property"}
        if own := [pair for pair in pairs if type(pair) is not AddedProperty]:
            forwarded = {**forwarded, "user_property": own}
    forwarded = convert_properties(forwarded)
    try:
        property_block(forwarded, Place.PUBLISH)
    except (ValueError, TypeError, AttributeError, KeyError) as error:
        raise ProtocolError(f"properties that no PUBLISH can carry: {error}") from error
    return forwarded


def check_subscription(topic_filter: str, qos: int, maximum: int) -> None:
    """Validate the arguments of `Broker.subscribe`."""
    if callable(topic_filter):
        raise TypeError(NOT_A_DECORATOR)
    if isinstance(cast(object, topic_filter), list | tuple):
        raise TypeError("topic_filter must be a string; subscribe to each filter, or use a wildcard")
    check_text("topic_filter", topic_filter)
    check_qos(qos)
    if not isinstance(maximum, int | float):
        raise wrong_type("maximum", "a number of messages", maximum)
    refuse_placeholder(topic_filter)
    check_topic_filter(topic_filter)


class Burst:
    """Counts what the program publishes, so that even a tight loop lets other tasks and the sockets run."""

    _bytes = 0

    def add(self, message: Message) -> bool:
        """Return True if the caller should yield to the event loop."""
        self._bytes += len(message.payload) + BURST_BYTES // BURST_MESSAGES
        if self._bytes < BURST_BYTES:
            return False
        self._bytes = 0
        return True


class LocalSubscriptions:
    """The open results of `Broker.subscribe`."""

    def __init__(self, core: Core, broker_loop: Callable[[], asyncio.AbstractEventLoop | None]) -> None:
        self._core = core
        self._broker_loop = broker_loop
        self._filters: dict[LocalSubscription, str] = {}
        self._numbers = count(1)
        # Those that have just ended with unread messages: a program cancels its tasks, then stops the broker.
        self._recently_closed: dict[LocalSubscription, str] = {}

    def open(self, topic_filter: str, qos: int, retained: bool, maximum: int) -> LocalSubscription:
        """Implement `Broker.subscribe`."""
        check_subscription(topic_filter, qos, maximum)
        core = self._core
        limits = core.config.limits
        client_id = f"$local/{next(self._numbers)}"
        local = LocalSubscription(
            client_id, maximum, core.budget, core.dropped, self._remove, self._broker_loop
        )
        if isinstance(maximum, DefaultMaximum) and limits.queue_full == "slow_publishers":
            local.enable_flow_control(core.flow, limits.maximum_queued_bytes)
        share_name = split_share(topic_filter)[0]
        subscription = Subscription(topic_filter, qos, retain_as_published=True, share_name=share_name)
        core.subscriptions.add(local, subscription)
        self._filters[local] = topic_filter
        core.flow.program_backlogs.add(local)
        core.subscriptions.activate(local, subscription)

        def deliver(message: Message) -> None:
            if local in self._filters:
                core.router.deliver(local, message, subscription)

        if retained and not share_name:
            core.subscriptions.deliver_initial_messages(topic_filter, local, deliver)
        return local

    def _remove(self, local: LocalSubscription) -> None:
        topic_filter = self._filters.pop(local)
        self._core.subscriptions.remove(local, topic_filter)
        self._core.flow.program_backlogs.discard(local)
        if self._core.journal.has_store and local.waiting_count and (loop := running_loop()):
            self._recently_closed[local] = topic_filter
            loop.call_later(RECENT_SECONDS, self._recently_closed.pop, local, None)

    def __len__(self) -> int:
        return len(self._filters)

    def close_all(self) -> None:
        """End all subscriptions. With a store, count the acknowledged messages that it does not keep."""
        for local in tuple(self._filters):
            local.close()
        for local, topic_filter in self._recently_closed.items():
            if unread := local.count_acknowledged():
                log.warning(
                    "%d messages of the subscription to %s were unread at the stop, and are not stored; "
                    "a handler (@broker.on) would keep them",
                    unread, quote(topic_filter),
                )  # fmt: skip
        self._recently_closed.clear()
