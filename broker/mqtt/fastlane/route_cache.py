"""Caches the recipients of each topic in the form that the fast lane's loops need.

All recipients come from `PublishPipeline.bypass_route`. The keys are encoded topics, so a hit needs no UTF-8
decoding. A cached None means that the topic's messages must go through the handlers. The whole cache is
dropped when a subscription or sink changes, or when a session gains or loses its connection.
"""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import Final, TypeVar

from broker.core.state import Core
from broker.errors import MqttError
from broker.mqtt.fastlane.recipients import AckedRecipients, Qos0Recipients, Recipient, find_eligible_sessions
from broker.packet.wire import Seen, TopicNames
from broker.session.session import Session

MAX_CACHED_TOPICS = 16_384  # in each table
MAX_CACHED_TOPIC_BYTES: Final = 256
MATCH_SECONDS_PER_READ: Final = 0.002  # after this, the handlers match uncached topics, in time slices

T = TypeVar("T")
Grant = tuple[Recipient, int]  # a recipient and the maximum QoS of its subscription


class RouteCache:
    """Recipients by topic. The loops read the tables directly and call a `find_` method on a miss."""

    def __init__(self, core: Core, names: TopicNames) -> None:
        self._publishing = core.publishing
        self._tree = core.tree
        self._session_context = core.sessions.context
        self._names = names
        self.clock: Callable[[], float] = monotonic
        self._match_deadline = 0.0  # 0 until the first miss of a read

        self.tree_generation = -1
        self.connection_generation = -1
        self.clear_count = 0  # lets a held QoS 2 run detect that its recipients are out of date

        # Each pair of tables is indexed by whether the publisher uses MQTT 5.
        self.qos_0: tuple[dict[bytes, Qos0Recipients | None], ...] = ({}, {})
        self.qos_1: tuple[dict[bytes, AckedRecipients | None], ...] = ({}, {})
        self.qos_2: tuple[dict[bytes, AckedRecipients | None], ...] = ({}, {})
        self.retained: tuple[dict[bytes, Qos0Recipients | None], ...] = ({}, {})

        self._recipients: dict[Session, Recipient] = {}
        self._no_recipients = Qos0Recipients((), False)
        # The keys of these two start with the QoS of the messages.
        self._recipient_lists: dict[tuple[int, tuple[Grant, ...]], AckedRecipients] = {}
        self._first_list_of: dict[tuple[int, Recipient], AckedRecipients] = {}
        self._seen_topics = Seen()

    def begin_read(self) -> None:
        """Drop stale entries and reset the time allowed for matching."""
        self.clear_if_stale()
        self._match_deadline = 0.0

    def clear_if_stale(self) -> None:
        """Drop all entries if subscriptions, sinks or connections have changed."""
        if (
            self._tree.generation != self.tree_generation
            or self._session_context.connection_generation != self.connection_generation
        ):
            self.clear()

    def clear(self) -> None:
        """Drop all entries, including any packets collected in them."""
        self.tree_generation = self._tree.generation
        self.connection_generation = self._session_context.connection_generation
        self.clear_count += 1
        self.qos_0 = ({}, {})
        self.qos_1 = ({}, {})
        self.qos_2 = ({}, {})
        self.retained = ({}, {})
        self._recipients.clear()
        self._recipient_lists.clear()
        self._first_list_of.clear()

    def decode_topic(self, topic: bytes) -> str:
        """Return the Topic Name in an encoded topic, or "" if it is invalid."""
        try:
            return self._names[topic[2:]]
        except MqttError:
            return ""

    def can_bypass(self, topic: bytes) -> bool:
        """Return True if messages on an encoded topic may skip the pipeline, whoever receives them."""
        return self._publishing.can_bypass(self.decode_topic(topic))

    def find_qos0(self, topic: bytes, is_v5: bool, retain: bool = False) -> Qos0Recipients | None:
        """Return the recipients of a QoS 0 message, or None if it needs the handlers."""
        table = (self.retained if retain else self.qos_0)[is_v5]
        if topic in table:
            return table[topic]
        if not self._has_time_to_match():
            return None
        grants = self._find_grants(topic, 0, retain=retain)
        recipients = None if grants is None else Qos0Recipients([member for member, _ in grants], is_v5)
        self._store(table, topic, recipients)
        return recipients

    def find_retained(self, topic: bytes, topic_name: str, is_v5: bool) -> Qos0Recipients | None:
        """Like `find_qos0`, for a retained message whose *topic_name* is known to be within the limits.

        Topics without subscribers are not cached, because most retained topics are rarely published.
        """
        if topic in self.retained[is_v5]:
            return self.retained[is_v5][topic]
        if self._publishing.sinks_watch_ordinary_topics and not self._publishing.can_bypass(topic_name):
            return None
        if not self._tree.count:
            return self._no_recipients
        if not self._has_time_to_match():
            return None
        if not self._tree.is_heard(topic_name):
            return self._no_recipients
        return self.find_qos0(topic, is_v5, retain=True)

    def find_acked(self, topic: bytes, is_v5: bool, qos: int) -> AckedRecipients | None:
        """Return the recipients of a QoS 1 or 2 message, or None if it needs the handlers.

        A topic is cached on its second use, so that topics used only once take no memory.
        """
        table = (self.qos_1 if qos == 1 else self.qos_2)[is_v5]
        if topic in table:
            return table[topic]
        if not self._has_time_to_match():
            return None
        seen_before = self._seen_topics.add(topic)
        grants = self._find_grants(topic, qos, cache_recipients=seen_before)
        if is_v5 and not grants:
            grants = None  # the handler must reply "No matching subscribers"
        if not seen_before:
            return None if grants is None else AckedRecipients(grants, qos, is_disjoint=False)
        recipients = None if grants is None else self._intern_list(grants, qos)
        self._store(table, topic, recipients)
        return recipients

    def _intern_list(self, grants: list[Grant], qos: int) -> AckedRecipients:
        """Return the list that all topics with these recipients share, so their packets form one run."""
        key = (qos, tuple(grants))
        recipients = self._recipient_lists.get(key)
        if recipients is None:
            recipients = AckedRecipients(grants, qos, is_disjoint=True)
            self._recipient_lists[key] = recipients
            for member, _ in grants:
                first_list = self._first_list_of.setdefault((qos, member), recipients)
                if first_list is not recipients:
                    first_list.is_disjoint = False
                    recipients.is_disjoint = False
        return recipients

    def _find_grants(
        self, topic: bytes, qos: int, retain: bool = False, cache_recipients: bool = True
    ) -> list[Grant] | None:
        """Ask the pipeline for the route. Return None unless the lane can serve all of its subscribers."""
        route = self._publishing.bypass_route(self.decode_topic(topic))
        if route is None or route.groups:
            return None
        if retain and any(subscription.retain_as_published for subscription in route.direct):
            return None
        sessions = find_eligible_sessions(route.direct, qos)
        if sessions is None:
            return None
        grants = []
        for session, client, granted_qos in sessions:
            member = self._recipients.get(session)
            if member is None:
                member = Recipient(session, client)
                if cache_recipients:
                    self._recipients[session] = member
            grants.append((member, granted_qos))
        return grants

    def _has_time_to_match(self) -> bool:
        now = self.clock()
        if not self._match_deadline:
            self._match_deadline = now + MATCH_SECONDS_PER_READ
        return now <= self._match_deadline

    def _store(self, table: dict[bytes, T | None], topic: bytes, recipients: T | None) -> None:
        if len(topic) > MAX_CACHED_TOPIC_BYTES:
            return
        if len(table) < MAX_CACHED_TOPICS:
            table[topic] = recipients
        else:
            self.tree_generation = -1  # clear before the next read; this one is still using the entries
