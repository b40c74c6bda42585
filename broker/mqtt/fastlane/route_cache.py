"""What is known of Topic Names: who gets their messages."""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import Final, TypeVar

from broker.errors import MqttError
from broker.mqtt.fastlane.recipients import AckedRecipients, Qos0Recipients, Recipient, find_eligible_sessions
from broker.mqtt.state import MqttState
from broker.packet.wire import Seen, TopicNames
from broker.session.session import Session

MAX_CACHED_TOPICS = 16_384  # Topic Names whose audience is remembered, for each version and QoS
MAX_CACHED_TOPIC_BYTES: Final = 256  # bytes of such a name
MATCH_SECONDS_PER_READ: Final = 0.002  # seconds for Topic Names that were not matched before, for one read

A = TypeVar("A")


class RouteCache:
    """Audiences by Topic Name, as raw bytes with their length, until somebody comes, goes or subscribes.

    None stands for a name that this lane does not serve.
    """

    def __init__(
        self, core: MqttState, names: TopicNames, check_topic: Callable[[MqttState, str], None]
    ) -> None:
        """See FastLane."""
        self._core = core
        self._names = names
        self._check_topic = check_topic
        self.tree_generation = -1
        self.connection_generation = -1
        self.clear_count = 0  # how often
        self._searches_until = 0.0  # 0: nothing was searched for yet
        self._late = False  # that time is over
        self.clock: Callable[[], float] = monotonic
        # For publishers of 3.x and of 5.0.
        self.qos_0: tuple[dict[bytes, Qos0Recipients | None], ...] = ({}, {})
        self.qos_1: tuple[dict[bytes, AckedRecipients | None], ...] = ({}, {})
        self.qos_2: tuple[dict[bytes, AckedRecipients | None], ...] = ({}, {})
        self.retained: tuple[dict[bytes, Qos0Recipients | None], ...] = ({}, {})  # QoS 0 with RETAIN
        self._members: dict[Session, Recipient] = {}
        self._nobody = Qos0Recipients((), False)
        # by QoS
        self._recipient_lists: dict[tuple[int, tuple[tuple[Recipient, int], ...]], AckedRecipients] = {}
        self._first: dict[tuple[int, Recipient], AckedRecipients] = {}  # the first audience of each, by QoS
        self._seen = Seen()

    def begin_read(self) -> None:
        """A read begins: what is out of date is forgotten."""
        if not self.is_current:
            self.clear()
        self._searches_until, self._late = 0.0, False

    @property
    def is_current(self) -> bool:
        """Whether nothing of it is out of date."""
        generation, turnover = self._core.tree.generation, self._core.sessions.context.connection_generation
        return generation == self.tree_generation and turnover == self.connection_generation

    def clear(self) -> None:
        """Subscriptions or connections have changed, or too much is known."""
        self.tree_generation = self._core.tree.generation
        self.connection_generation = self._core.sessions.context.connection_generation
        self.qos_0 = ({}, {})
        self.qos_1 = ({}, {})
        self.qos_2 = ({}, {})
        self.retained = ({}, {})
        self.clear_count += 1
        self._members.clear()
        self._recipient_lists.clear()
        self._first.clear()

    def _find(
        self, topic: bytes, is_v5: bool, qos: int, retain: bool = False, once: bool = False
    ) -> list[tuple[Recipient, int]] | None:
        """Who gets messages of *topic*, length included, and the QoS; None: this lane is too narrow.

        *once*: nothing of it is remembered.
        """
        try:
            topic_name = self._names[topic[2:]]
            self._check_topic(self._core, topic_name or "$")
        except MqttError:
            return None
        tree = self._core.tree
        if topic_name not in tree.routes and not self._may_search():
            return None
        route = tree.match(topic_name)
        links = None if route.groups else find_eligible_sessions(route.direct, qos)
        if retain and any(subscription.retain_as_published for subscription in route.direct):
            return None
        if links is None or (qos and is_v5 and not links):  # then PUBACK says that nobody matched
            return None
        if len({session for session, _, _ in links}) < len(links):  # room and order are for one each
            return None
        members = []
        for session, link, granted in links:
            member = self._members.get(session)
            if member is None:
                member = Recipient(session, link)
                if not once:
                    self._members[session] = member
            members.append((member, granted))
        return members

    def _may_search(self) -> bool:
        """Whether there is time to match a Topic Name that is not known: it may take milliseconds."""
        now = self.clock()
        self._searches_until = self._searches_until or now + MATCH_SECONDS_PER_READ
        self._late = now > self._searches_until
        return not self._late

    def find_qos0(
        self, known: dict[bytes, Qos0Recipients | None], topic: bytes, is_v5: bool, retain: bool = False
    ) -> Qos0Recipients | None:
        """The Qos0Recipients of *topic*; None if it is not one of ours. *retain*: the messages have
        RETAIN.
        """
        if topic in known:
            return known[topic]
        members = self._find(topic, is_v5, 0, retain)
        if self._late:
            return None
        recipients = None if members is None else Qos0Recipients((member for member, _ in members), is_v5)
        self._remember(known, topic, recipients)
        return recipients

    def find_retained(
        self, known: dict[bytes, Qos0Recipients | None], topic: bytes, topic_name: str, is_v5: bool
    ) -> Qos0Recipients | None:
        """The same for a message that is retained; *topic* is *topic_name*, which is accepted.

        Where nobody subscribes nothing is remembered: most of what is retained has a topic of its own.
        """
        tree = self._core.tree
        if topic not in known and topic_name not in tree.routes:
            if tree.count and not self._may_search():
                return None
            if not tree.count or not tree.is_heard(topic_name):
                return self._nobody
        return self.find_qos0(known, topic, is_v5, True)

    def find_acked(
        self, known: dict[bytes, AckedRecipients | None], topic: bytes, is_v5: bool, qos: int = 1
    ) -> AckedRecipients | None:
        """The same for QoS 1 or 2. Topics with the same members share it.

        It is remembered from the second time on, see Seen.
        """
        if topic in known:
            return known[topic]
        once = not self._seen.add(topic)
        members = self._find(topic, is_v5, qos, once=once)
        if self._late:
            return None
        if once:
            return None if members is None else AckedRecipients(members, False, qos)
        recipients = None
        if members is not None:
            key = qos, tuple(members)
            recipients = self._recipient_lists.get(key)
            if recipients is None:
                recipients = self._recipient_lists[key] = AckedRecipients(members, True, qos)
                for member, _ in members:
                    other = self._first.setdefault((qos, member), recipients)
                    if other is not recipients:
                        other.is_disjoint = recipients.is_disjoint = False
        self._remember(known, topic, recipients)
        return recipients

    def _remember(self, known: dict[bytes, A | None], topic: bytes, recipients: A | None) -> None:
        if len(topic) > MAX_CACHED_TOPIC_BYTES:
            return
        if len(known) < MAX_CACHED_TOPICS:
            known[topic] = recipients
        else:
            self.tree_generation = -1  # begin anew with the next read
