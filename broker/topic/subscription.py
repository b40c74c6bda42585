"""Subscriptions, the merging of overlapping ones, and the Subscriber interface."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import chain
from operator import attrgetter
from typing import Any, Final, Protocol, TypeVar

from broker.topic.name import has_wildcard

_ORDER: Final = attrgetter("order")
MAX_CACHED_OPTIONS: Final = 4096
ASSIGNED_PREFIX: Final = "#/"  # no client can request such a filter


@dataclass(slots=True)
class Options:
    """Subscription Options. Subscriptions with equal options share one instance, so do not modify it."""

    qos: int  # granted
    no_local: bool
    retain_as_published: bool
    retain_handling: int
    identifiers: tuple[int, ...]  # after a merge, in subscription order and with any repeats
    share_name: str


_options: dict[tuple[Any, ...], Options] = {}


class Subscription:
    """One subscriber's Topic Filter and options, or several merged for a message [MQTT5 3.8.3.1].

    It is read-only, except that the trie sets `subscriber` and `order`. Keep it small: there may be millions.
    """

    __slots__ = ("options", "order", "subscriber", "topic_filter")

    def __init__(
        self, topic_filter: str, qos: int = 0, no_local: bool = False, retain_as_published: bool = False,
        retain_handling: int = 0, identifiers: tuple[int, ...] = (), share_name: str = "",
    ) -> None:  # fmt: skip
        """*topic_filter* includes any `$share/` prefix. A merged subscription uses one of its filters."""
        self.topic_filter = topic_filter
        key = qos, no_local, retain_as_published, retain_handling, identifiers, share_name
        options = _options.get(key)
        if options is None:
            options = Options(*key)
            if len(_options) < MAX_CACHED_OPTIONS:
                _options[key] = options
        self.options = options
        self.order = 0  # set by the tree if there are identifiers
        self.subscriber: Any = None

    def __eq__(self, other: object) -> bool:
        """Compare the filter and the options, ignoring the subscriber."""
        if not isinstance(other, Subscription):
            return NotImplemented
        return self.topic_filter == other.topic_filter and self.options == other.options

    def __repr__(self) -> str:
        return f"Subscription({self.topic_filter!r}, {self.options})"

    @property
    def qos(self) -> int:
        return self.options.qos

    @property
    def no_local(self) -> bool:
        return self.options.no_local

    @property
    def retain_as_published(self) -> bool:
        return self.options.retain_as_published

    @property
    def retain_handling(self) -> int:
        return self.options.retain_handling

    @property
    def identifiers(self) -> tuple[int, ...]:
        return self.options.identifiers

    @property
    def share_name(self) -> str:
        return self.options.share_name

    @property
    def requested_filter(self) -> str:
        """The filter in the client's SUBSCRIBE."""
        return self.topic_filter

    def as_requested(self, requested_filter: str) -> Subscription:
        """Return this subscription, or a copy that remembers a *requested_filter* that a hook changed."""
        if requested_filter in ("", self.topic_filter):
            return self
        rewritten = RewrittenSubscription(self.topic_filter)
        rewritten.options = self.options
        rewritten.original_filter = requested_filter
        return rewritten

    def as_assigned(self) -> Subscription:
        """Return a copy that remembers, also in a store, that the program has made it for the client."""
        return self.as_requested(ASSIGNED_PREFIX + self.topic_filter)

    @property
    def is_assigned(self) -> bool:
        return self.requested_filter.startswith(ASSIGNED_PREFIX)

    @property
    def own(self) -> Subscription | None:
        """The subscription for the subscriber's own messages, or None if No Local excludes them."""
        return None if self.options.no_local else self


class RewrittenSubscription(Subscription):
    """A subscription whose filter `on_subscribe` has changed."""

    __slots__ = ("original_filter",)

    original_filter: str

    @property
    def requested_filter(self) -> str:
        return self.original_filter


class MergedSubscription(Subscription):
    """Merged subscriptions of which some have No Local. `own` merges the others."""

    __slots__ = ("remaining",)

    remaining: Subscription | None

    @property
    def own(self) -> Subscription | None:
        return self.remaining


def footprint(topic_filter: str, overhead: int) -> int:
    """Estimate a subscription's memory in bytes, given the *overhead* of each group of objects.

    Each level of a wildcard filter may need its own branch of the trie.
    """
    branches = topic_filter.count("/") + 1 if has_wildcard(topic_filter) else 0
    width = 1 if topic_filter.isascii() else 4  # the most bytes per character
    return width * len(topic_filter) + (3 + branches) * overhead


M = TypeVar("M", bound=Subscription)


class Subscriber(Protocol):
    """Anything that receives messages: a Session, a cable client, a Stream's writer, a bridge.

    Hashed and compared by identity. This package passes messages on without inspecting them.
    """

    @property
    def client_id(self) -> str: ...

    def deliver(self, message: Any, subscription: Subscription) -> object:
        """Receive *message* with the QoS, RETAIN option and identifiers of *subscription*."""

    def turn(self, message: Any, subscription: Subscription) -> int:
        """Return this group member's `shared.MemberReadiness` for *message*, without side effects."""


def merge(subscriptions: Iterable[Subscription], identifiers: tuple[int, ...] = ()) -> Subscription:
    """Merge one subscriber's subscriptions that match the same message [MQTT5 3.3.4].

    The result has the highest QoS, and *identifiers* or else those of all parts. It has Retain As Published
    or No Local if any part does. With No Local, its `own` merges the parts that lack it.
    """
    parts = sorted(subscriptions, key=_ORDER)
    if not any(part.no_local for part in parts):
        return _merge(parts, Subscription, identifiers)
    merged = _merge(parts, MergedSubscription, identifiers)
    others = [part for part in parts if not part.no_local]
    merged.remaining = _merge(others, Subscription, identifiers) if others else None
    return merged


def _merge(parts: list[Subscription], kind: type[M], identifiers: tuple[int, ...]) -> M:
    first = parts[0]
    merged = kind(
        first.topic_filter,
        max(part.qos for part in parts),
        any(part.no_local for part in parts),
        any(part.retain_as_published for part in parts),
        first.retain_handling,
        identifiers or tuple(chain.from_iterable(part.identifiers for part in parts)),
    )
    merged.subscriber = first.subscriber
    return merged
