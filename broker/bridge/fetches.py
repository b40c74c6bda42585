"""Recognizes the retained messages that a SUBSCRIBE fetches, so that an unchanged one is not routed again.

A bridge asks for Retain As Published, so RETAIN alone does not tell a fetched message from a new one with the
same value. But a SUBSCRIBE fetches one message for each topic, ahead of that topic's later ones. The messages
that the remote session queued earlier come first. They lack the new Subscription Identifier, and where there
are no identifiers, the bridge takes them before it subscribes.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from broker.packet.message import Message
from broker.packet.packets import NO_PROPERTIES, Properties, Publish
from broker.topic.match import match

MAX_IDENTIFIER: Final = 268_435_455  # [MQTT5 3.8.2.1.2]
QUIET_SECONDS: Final = 5.0  # the end of a fetch is not marked, so it counts as over after this pause
EXPIRY_TOLERANCE_SECONDS: Final = 5.0


@dataclass
class Fetch:
    topic_filter: str
    identifier: int  # 0 for none
    seen_topics: set[str] = field(default_factory=set)
    single_topics: set[str] = field(default_factory=set)  # instead of a filter; each has its own SUBSCRIBE

    def covers(self, topic_name: str) -> bool:
        return match(self.topic_filter, topic_name) if self.topic_filter else topic_name in self.single_topics


class Fetches:
    """The fetches of one connection."""

    def __init__(self, clock: Callable[[], float], has_identifiers: bool, has_session: bool) -> None:
        self._clock = clock
        self._has_identifiers = has_identifiers
        self.may_confuse_backlog = has_session and not has_identifiers
        self._fetches: list[Fetch] = []
        self._identifiers: set[int] = set()
        self._ends_at = 0.0

    def begin(self, topic_filter: str) -> Properties:
        """Return the properties for a SUBSCRIBE that is about to be sent."""
        if self.is_over:
            self._fetches.clear()
        identifier = random.randint(1, MAX_IDENTIFIER) if self._has_identifiers else 0
        self._identifiers.add(identifier)
        if not topic_filter.startswith("$share/"):  # which fetches nothing
            self._fetches.append(Fetch(topic_filter, identifier))
        self.prolong()
        return {"subscription_identifier": identifier} if identifier else NO_PROPERTIES

    def begin_single(self, topic_name: str) -> Properties:
        """Like `begin`, for one of many subscriptions without wildcards."""
        if self.is_over or not self._fetches or self._fetches[-1].topic_filter:
            self.begin("")
        fetch = self._fetches[-1]
        fetch.single_topics.add(topic_name)
        self.prolong()
        return {"subscription_identifier": fetch.identifier} if fetch.identifier else NO_PROPERTIES

    @property
    def is_over(self) -> bool:
        return self._clock() > self._ends_at

    def expects(self, packet: Publish) -> bool:
        """Return True if *packet* counts as fetched. `is_repeat` or `take` then records its arrival."""
        return bool(self._find_waiting(packet))

    def take(self, packet: Publish) -> bool:
        """Record the arrival of *packet*, and return True if it was fetched."""
        waiting = self._find_waiting(packet)
        # Overlapping filters each fetch a copy.
        for each in waiting if self._has_identifiers else waiting[:1]:
            each.seen_topics.add(packet.topic_name)
        return bool(waiting)

    def prolong(self) -> None:
        self._ends_at = self._clock() + QUIET_SECONDS

    def is_repeat(
        self, packet: Publish, message: Message, find: Callable[[str, float], Message | None]
    ) -> bool:
        """Return True if *packet* was fetched, and *find* has its local form *message* already."""
        if not (self.expects(packet) and message.retain):
            return False
        now = self._clock()
        known = find(message.topic_name, now)
        is_repeat = (
            known is not None and _is_unchanged(known, message) and not _is_renewed(known, packet, now)
        )
        if is_repeat or not self.may_confuse_backlog:
            self.take(packet)
            if known is not None:
                self.prolong()
        return is_repeat

    def _find_waiting(self, packet: Publish) -> list[Fetch]:
        if not self._fetches or self.is_over:
            self._fetches.clear()
            return []
        identifiers = packet.properties.get("subscription_identifier", ())
        if self._has_identifiers and self._identifiers.isdisjoint(identifiers):  # the fetch waits behind it
            self.prolong()
            return []
        return [
            each
            for each in (self._fetches if packet.retain else ())
            if (each.identifier in identifiers or not self._has_identifiers)
            and packet.topic_name not in each.seen_topics
            and each.covers(packet.topic_name)
        ]


def _is_unchanged(known: Message, fetched: Message) -> bool:
    return known.payload == fetched.payload and _lasting_properties(known) == _lasting_properties(fetched)


def _is_renewed(known: Message, packet: Publish, now: float) -> bool:
    """Return True if the remote message expires later, as one does that was published again."""
    interval = packet.properties.get("message_expiry_interval")
    if interval is None or known.expires_at is None:
        return False
    return bool(now + interval > known.expires_at + EXPIRY_TOLERANCE_SECONDS)


def _lasting_properties(message: Message) -> Properties:
    pairs = [tuple(pair) for pair in message.properties.get("user_property", ())]
    return {**message.properties, "message_expiry_interval": None, "user_property": pairs}
