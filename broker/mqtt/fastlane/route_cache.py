"""Caches the recipients of each topic in the form that the fast lane's loops need.

All recipients come from `Bypass.route`. The keys are encoded topics, so a hit needs no UTF-8
decoding. A cached None means that the topic's messages must go through the handlers. The whole cache is
dropped when a subscription or sink changes, or when a subscriber gains or loses its connection.

A miss must be cheap too, because a fleet can have more topics than any cache holds. Topics that match the
same wildcard filters have a common Route, whose recipients are built only once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final, TypeAlias, TypeVar

from broker.core.bypass import Bypass
from broker.core.state import Core
from broker.errors import MqttError
from broker.mqtt.fastlane.recipients import (
    AckedRecipients,
    Qos0Recipients,
    Recipient,
    Rotation,
    find_eligible_sessions,
)
from broker.packet.wire import Seen, TopicNames, decode_text
from broker.runtime.timing import monotonic
from broker.session.session import Session
from broker.topic.subscription import Subscription
from broker.topic.tree import Route

MAX_CACHED_TOPICS = 16_384  # in each table
MAX_CACHED_TOPIC_BYTES: Final = 256
MAX_ROTATION_MEMBERS: Final = 64  # a Rotation is rebuilt whenever the cache is dropped
MATCH_SECONDS_PER_READ: Final = 0.002  # after this, the handlers match uncached topics, in time slices

T = TypeVar("T")
Grant = tuple[Recipient, int]  # a recipient and the maximum QoS of its subscription
Qos0Entry: TypeAlias = "Qos0Recipients | Rotation[Qos0Recipients] | None"
AckedEntry: TypeAlias = "AckedRecipients | Rotation[AckedRecipients] | None"


class RouteCache:
    """Recipients by topic. The loops read the tables directly and call a `find_` method on a miss."""

    def __init__(self, core: Core, names: TopicNames) -> None:
        self._bypass = Bypass(core)
        self._sinks = core.sinks
        self._tree = core.tree
        self._session_context = core.sessions.context
        self._strict = names.strict
        self._is_round_robin = core.config.protocol.shared_choice == "round_robin"
        self.clock: Callable[[], float] = monotonic
        self._match_deadline = 0.0  # 0 until the first miss of a read

        self.tree_generation = -1
        self.connection_generation = -1
        self.clear_count = 0  # lets other caches follow this one

        # Each pair of tables is indexed by whether the publisher uses MQTT 5.
        self.qos_0: tuple[dict[bytes, Qos0Entry], ...] = ({}, {})
        self.qos_1: tuple[dict[bytes, AckedEntry], ...] = ({}, {})
        self.retained: tuple[dict[bytes, Qos0Entry], ...] = ({}, {})

        # For common Routes. The keys are the arguments of `_build_qos0` and `_build_acked`.
        self._qos0_by_route: dict[tuple[Route[Any], bool, bool], Qos0Entry] = {}
        self._acked_by_route: dict[tuple[Route[Any], bool], AckedEntry] = {}

        # By the id of a permission set. The value holds the set, so that its id cannot be reused.
        self._permitted: dict[int, tuple[set[bytes], dict[bytes, Qos0Entry]]] = {}
        self._permitted_count = 0

        self._recipients: dict[Session, Recipient] = {}
        self._no_recipients = Qos0Recipients((), False)
        self._recipient_lists: dict[tuple[Grant, ...], AckedRecipients] = {}
        self._first_list_of: dict[Recipient, AckedRecipients] = {}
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
        self.retained = ({}, {})
        self._qos0_by_route.clear()
        self._acked_by_route.clear()
        self._permitted.clear()
        self._permitted_count = 0
        self._recipients.clear()
        self._recipient_lists.clear()
        self._first_list_of.clear()

    def decode_topic(self, topic: bytes) -> str:
        """Return the Topic Name in an encoded topic, or "" if it is invalid."""
        try:
            name = topic[2:].decode()
            if not name.isprintable():  # every forbidden character is unprintable
                decode_text(topic[2:], self._strict)
        except (UnicodeDecodeError, MqttError):
            return ""
        return "" if "+" in name or "#" in name else name

    def name_if_eligible(self, topic: bytes) -> str:
        """Return the Topic Name in an encoded topic, or "" if it needs the pipeline whoever receives it."""
        topic_name = self.decode_topic(topic)
        return topic_name if self._bypass.allows(topic_name) else ""

    def find_qos0(self, topic: bytes, is_v5: bool) -> Qos0Entry:
        """Return the recipients of a QoS 0 message, or None if it needs the handlers."""
        table = self.qos_0[is_v5]
        if topic in table:
            return table[topic]
        return self.load_qos0(topic, is_v5) if self._has_time_to_match() else None

    def load_qos0(self, topic: bytes, is_v5: bool) -> Qos0Entry:
        """Like `find_qos0`, for a topic that is not cached, and without a time limit."""
        entry = self._match_qos0(self.decode_topic(topic), is_v5, False)
        self._store(self.qos_0[is_v5], topic, entry)
        return entry

    def permitted_qos0(self, allowed_topics: set[bytes]) -> dict[bytes, Qos0Entry]:
        """Return the entries that `find_permitted_qos0` has found, which need no permission check."""
        known = self._permitted.get(id(allowed_topics))
        # A revoked set is emptied and never used again.
        return known[1] if known is not None and allowed_topics else {}

    def find_permitted_qos0(self, topic: bytes, is_v5: bool, allowed_topics: set[bytes]) -> Qos0Entry:
        """Like `find_qos0`, for a topic that is in the publisher's *allowed_topics*."""
        entry = self.find_qos0(topic, is_v5)
        if entry is not None:
            table = self._permitted.setdefault(id(allowed_topics), (allowed_topics, {}))[1]
            if topic not in table:
                table[topic] = entry
                self._permitted_count += 1
                self._limit_size(self._permitted_count)
        return entry

    def find_retained(self, topic: bytes, topic_name: str, is_v5: bool) -> Qos0Entry:
        """Like `find_qos0`, for a retained message whose *topic_name* is known to be within the limits.

        Topics without subscribers are not cached, because most retained topics are rarely published.
        """
        if topic in self.retained[is_v5]:
            return self.retained[is_v5][topic]
        if self._sinks.watch_ordinary_topics and not self._bypass.allows(topic_name):
            return None
        if not self._tree.count:
            return self._no_recipients
        if not self._has_time_to_match():
            return None
        entry = self._match_qos0(topic_name, is_v5, True)
        if entry is not self._no_recipients:
            self._store(self.retained[is_v5], topic, entry)
        return entry

    def find_acked(self, topic: bytes, is_v5: bool) -> AckedEntry:
        """Return the recipients of a QoS 1 message, or None if it needs the handlers."""
        table = self.qos_1[is_v5]
        if topic in table:
            return table[topic]
        return self.load_acked(topic, is_v5) if self._has_time_to_match() else None

    def load_acked(self, topic: bytes, is_v5: bool) -> AckedEntry:
        """Like `find_acked`, for a topic that is not cached, and without a time limit.

        Recipients that serve only this topic take much memory, so they are cached on its second use.
        """
        route = self._bypass.route(self.decode_topic(topic))
        if route is not None and route.is_common:
            key = (route, is_v5)
            try:
                entry = self._acked_by_route[key]
            except KeyError:
                entry = self._build_acked(route, is_v5, True)
                self._acked_by_route[key] = entry
                self._limit_size(len(self._acked_by_route))
        else:
            seen_before = self._seen_topics.add(topic)
            entry = None if route is None else self._build_acked(route, is_v5, seen_before)
            if not seen_before:
                return entry
        self._store(self.qos_1[is_v5], topic, entry)
        return entry

    def _match_qos0(self, topic_name: str, is_v5: bool, retain: bool) -> Qos0Entry:
        route = self._bypass.route(topic_name)
        if route is None:
            return None
        key = (route, is_v5, retain)
        try:
            return self._qos0_by_route[key]
        except KeyError:
            entry = self._build_qos0(route, is_v5, retain)
        if route.is_common:
            self._qos0_by_route[key] = entry
            self._limit_size(len(self._qos0_by_route))
        return entry

    def _build_qos0(self, route: Route[Any], is_v5: bool, retain: bool) -> Qos0Entry:
        if not route.size:
            return self._no_recipients
        if retain and (route.groups or any(each.retain_as_published for each in route.direct)):
            return None
        if route.groups:
            return self._build_rotation(route, 0, lambda grant: Qos0Recipients([grant[0]], is_v5))
        grants = self._find_grants(route.direct, 0)
        return None if grants is None else Qos0Recipients([member for member, _ in grants], is_v5)

    def _build_acked(self, route: Route[Any], is_v5: bool, is_cached: bool) -> AckedEntry:
        if route.groups:
            if not is_cached:
                return None
            return self._build_rotation(route, 1, lambda grant: self._intern_list([grant]))
        grants = self._find_grants(route.direct, 1, is_cached)
        if grants is None or (is_v5 and not grants):  # the handler must reply "No matching subscribers"
            return None
        return self._intern_list(grants) if is_cached else AckedRecipients(grants, is_disjoint=False)

    def _build_rotation(self, route: Route[Any], qos: int, build: Callable[[Grant], T]) -> Rotation[T] | None:
        """Return None unless *route* is a single group and the fast lane can serve each of its members."""
        group = route.groups[0]
        if route.size > 1 or len(group) > MAX_ROTATION_MEMBERS or not self._is_round_robin:
            return None
        order = group.rotation()
        turns: list[tuple[T, int]] = []
        for subscription, next_place in order:
            grants = self._find_grants([subscription], qos)
            if not grants:
                return None
            member = grants[0][0]
            # Queued and stored runs do not record the group, which must take back a leaver's messages.
            if member.client is None or (qos and member.session.state_recorder is not None):
                return None
            turns.append((build(grants[0]), next_place))
        return Rotation(group, order[0][0].topic_filter, turns) if order else None

    def _intern_list(self, grants: list[Grant]) -> AckedRecipients:
        """Return the list that all topics with these recipients share, so their packets form one run."""
        key = tuple(grants)
        recipients = self._recipient_lists.get(key)
        if recipients is None:
            recipients = AckedRecipients(grants, is_disjoint=True)
            self._recipient_lists[key] = recipients
            for member, _ in grants:
                first_list = self._first_list_of.setdefault(member, recipients)
                if first_list is not recipients:
                    first_list.is_disjoint = False
                    recipients.is_disjoint = False
        return recipients

    def _find_grants(
        self, subscriptions: Iterable[Subscription], qos: int, cache_recipients: bool = True
    ) -> list[Grant] | None:
        """Return None unless the fast lane can serve all of the subscribers."""
        sessions = find_eligible_sessions(subscriptions, qos)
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

    def _store(self, table: dict[bytes, T], topic: bytes, entry: T) -> None:
        if len(table) >= MAX_CACHED_TOPICS:
            self._limit_size(len(table))
        elif len(topic) <= MAX_CACHED_TOPIC_BYTES:
            table[topic] = entry

    def _limit_size(self, size: int) -> None:
        if size >= MAX_CACHED_TOPICS:
            self.tree_generation = -1  # clear before the next read; this one is still using the entries
