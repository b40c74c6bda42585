"""Map topics between the two sides of a bridge."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import combinations
from typing import Final, NamedTuple

from broker.config.bridge import Bridge
from broker.runtime.bounded import BoundedCache
from broker.runtime.diagnostics import quote
from broker.topic.match import filters_overlap, match

MAX_CACHED_TOPICS: Final = 10_000
MAX_CACHED_TOPIC_LENGTH: Final = 300


class Rule(NamedTuple):
    """One direction of a [[bridges.topics]] table."""

    topic_filter: str  # including the old prefix
    old_prefix: str
    new_prefix: str
    qos: int
    is_two_way: bool
    share: str = ""  # `$share/NAME/` for a shared subscription

    @property
    def subscription(self) -> str:
        return self.share + self.topic_filter

    def rename(self, topic_name: str) -> str:
        """Return the topic on the other side, or "" if the rule does not apply."""
        if topic_name.startswith(self.old_prefix) and match(self.topic_filter, topic_name):
            return self.new_prefix + topic_name.removeprefix(self.old_prefix)
        return ""

    def can_produce(self, topic_name: str) -> bool:
        """Return True if `rename` gives this topic for some other."""
        return self.rename(self.original(topic_name)) == topic_name

    def original(self, topic_name: str) -> str:
        """Undo `rename`."""
        return self.old_prefix + topic_name.removeprefix(self.new_prefix)

    def is_fetched_by(self, topic_filter: str) -> bool:
        """Return True if subscribing to *topic_filter* fetches all retained messages of this rule."""
        return not self.subscription.startswith("$share/") and _covers(topic_filter, self.subscription)

    def is_exception_to(self, other: Rule) -> bool:
        """Return True if this rule covers only a part of the topics of *other*."""
        return not _covers(self.topic_filter, other.topic_filter) and _covers(
            other.topic_filter, self.topic_filter
        )


class Target(NamedTuple):
    topic_name: str
    qos: int  # the highest on the link
    rule: Rule  # the one that names the topic


class Rules:
    """The rules of one direction."""

    def __init__(self, rules: list[Rule]) -> None:
        self.all = rules
        self._cache = BoundedCache[str, Target | None](MAX_CACHED_TOPICS, MAX_CACHED_TOPIC_LENGTH)

    def translate(self, topic_name: str) -> Target | None:
        """Return the topic on the other side, or None if no rule applies.

        The first matching rule names the topic. A later one raises the QoS, unless the first is an exception
        to it, as `a/noisy` is to `a/#`.
        """
        try:
            return self._cache[topic_name]
        except KeyError:
            pass
        target = None
        if matching := [rule for rule in self.all if rule.rename(topic_name)]:
            first = matching[0]
            qos = max(rule.qos for rule in matching if not first.is_exception_to(rule))
            target = Target(first.rename(topic_name), qos, first)
        return self._cache.store(topic_name, target)


def build_rules(settings: Bridge) -> tuple[Rules, Rules]:
    """Return the outgoing and the incoming rules."""
    outgoing = []
    incoming = []
    for topic in settings.topics:
        local = topic.local_prefix
        remote = topic.remote_prefix
        is_two_way = topic.direction == "both"
        share, topic_filter = topic.split_share()
        if topic.direction != "in":
            outgoing.append(Rule(local + topic_filter, local, remote, topic.qos, is_two_way))
        if topic.direction != "out":
            incoming.append(Rule(remote + topic_filter, remote, local, topic.qos, is_two_way, share))
    return Rules(outgoing), Rules(incoming)


def plan_subscriptions(rules: list[Rule]) -> dict[str, int]:
    """Return the widest filters of incoming *rules*, each with the highest QoS of the rules inside it.

    A server may send one copy of a message for each subscription that matches [MQTT5 3.3.4]. A shared
    subscription is never merged, because its filter identifies its group.
    """
    wide = [rule for rule in rules if not rule.share and {"+", "#"}.intersection(rule.topic_filter)]
    levels: dict[str, int] = {}
    for rule in rules:
        widest = rule
        for other in wide:
            if not rule.share and widest.is_exception_to(other):
                widest = other
        levels[widest.subscription] = max(rule.qos, levels.get(widest.subscription, 0))
    return levels


def describe_overlaps(settings: Bridge) -> Iterator[str]:
    """Yield the effects of incoming rules that overlap, each as a predicate about the bridge."""
    _, incoming = build_rules(settings)
    strongest = {rule.subscription: rule for rule in sorted(incoming.all, key=lambda rule: rule.qos)}
    levels: dict[str, int] = {}
    for is_two_way in (False, True):  # the bridge subscribes to these at different times
        levels |= plan_subscriptions([rule for rule in incoming.all if rule.is_two_way == is_two_way])
    for name, qos in levels.items():
        if qos > strongest[name].qos:
            yield f"subscribes to all of {quote(name)} at QoS {qos}, which a rule inside it asks for"
    for first, second in combinations(levels, 2):
        one = strongest[first].topic_filter
        other = strongest[second].topic_filter
        if one.startswith("$") == other.startswith("$") and filters_overlap(one, other):
            yield (
                f"may receive a message twice if it matches both {quote(first)} and {quote(second)}; "
                "use filters that do not overlap"
            )


def _covers(wide: str, narrow: str) -> bool:
    """Return True if the filter *wide* matches every topic that the filter *narrow* does."""
    if narrow.endswith("#") and not (wide.endswith("#") and wide.count("/") <= narrow.count("/")):
        return False
    return match(wide, narrow)
