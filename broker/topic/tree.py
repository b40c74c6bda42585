"""Find the subscriptions that match a Topic Name, and cache the result [MQTT5 4.7, 4.8]."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Collection, Iterable
from itertools import chain
from threading import Lock
from typing import Final, Generic, Literal, NamedTuple, TypeVar

from broker.topic.name import has_wildcard, split_share
from broker.topic.shared import SharedGroup
from broker.topic.subscription import Subscriber, Subscription, merge

S = TypeVar("S", bound=Subscriber)

MAX_CACHED_ROUTES: Final = 16_384
MAX_CACHED_NAME_LENGTH: Final = 1024  # characters; longer names are matched each time
MAX_CACHED_SUBSCRIPTIONS = 1 << 18  # in all cached Routes together
MAX_INSERTED_NAMES: Final = 512  # with more new names, sorting all of them is faster
MAX_COMMON_ROUTES: Final = 1024


class Present(NamedTuple):
    """The direct subscriptions of a Route, without those of offline sessions that would get nothing."""

    connection_generation: int
    at_qos_0: tuple[Subscription, ...]
    above_qos_0: tuple[Subscription, ...]


class Route(Generic[S]):
    """A read-only snapshot of the recipients of one Topic Name. It holds until `generation` changes."""

    __slots__ = ("direct", "groups", "is_common", "permitted", "present", "size")

    def __init__(
        self, direct: tuple[Subscription, ...], groups: tuple[SharedGroup[S], ...], size: int
    ) -> None:
        self.direct = direct
        self.groups = groups  # one member of each receives a copy
        self.size = size  # the number of subscriptions and groups, before merging
        self.is_common = False  # it serves every name that matches the same wildcard filters
        self.permitted: Route[S] | None = None  # cached by `ReadPermissions.restrict`
        self.present: Present | None = None  # cached by the router


class SubscriptionTree(Generic[S]):
    """All subscriptions, found by Topic Name.

    One lock guards every walk and change, and is never held across an `await`. `routes` may be read without
    it: it is always the same dictionary, and holds only valid Routes. `generation` grows whenever a
    subscription changes. To cache something derived from Routes, read `generation` first, then the Routes.
    """

    def __init__(
        self,
        overlap: Literal["merge", "per_subscription", "per_identifier"] = "merge",
        max_cached_routes: int = MAX_CACHED_ROUTES,
        should_cache: Callable[[str], bool] = lambda topic_name: True,
        shares_routes: bool = False,
    ) -> None:
        """*overlap* selects one copy per subscriber, subscription or Subscription Identifier [MQTT5 3.3.4].

        *should_cache* decides whether to keep a Route that serves one name, which wastes memory if the name
        is used once. With *shares_routes*, `match` may return a Route that `is_common`.
        """
        self.routes: dict[str, Route[S]] = {}
        self.generation = 0
        self.count = 0  # subscriptions
        self.shared_count = 0  # those of them that are shared
        self.system_count = 0  # those whose filter can match a topic under `$SYS`
        # Called with the filter and 1 or -1 when a subscription that is not shared begins or ends.
        self.on_filter_change: Callable[[str, int], None] | None = None
        self._lock = Lock()
        self._merges = overlap != "per_subscription"
        self._is_per_identifier = overlap == "per_identifier"
        self._max_cached_routes = max_cached_routes
        self._should_cache = should_cache
        self.shares_routes = shares_routes
        self._cached_subscriptions = 0
        # The keys of `routes`. They are sorted only when those with a prefix have to be found.
        self._sorted_names: list[str] = []
        self._new_names: list[str] = []
        # By filter without share prefix. Most filters have one subscription, which is stored directly.
        self._by_filter: dict[str, Subscription | _SubscriptionSet[S]] = {}
        self._wildcards = WildcardFilters()
        self._common_routes: dict[tuple[str, ...], Route[S]] = {}  # by the matching wildcard filters
        self._common_filters: set[str] = set()  # all filters in those keys
        self._common_subscriptions = 0  # in all of those Routes

    def __len__(self) -> int:
        return self.count

    def subscribe(self, subscriber: S, subscription: Subscription) -> bool:
        """Add *subscription*. Return True if it replaces the subscriber's earlier one for that filter.

        The filter must be valid. This takes constant time, plus a step per level for a new wildcard filter.
        """
        share_name, topic_filter = split_share(subscription.topic_filter)
        if subscription.subscriber is not None and subscription.subscriber is not subscriber:
            raise ValueError(f"{subscription} belongs to {subscription.subscriber.client_id!r}")
        subscription.subscriber = subscriber
        with self._lock:
            if subscription.identifiers:
                subscription.order = self.generation
            if share_name:
                existed = self._expand(topic_filter).join(share_name, topic_filter, subscriber, subscription)
                self.shared_count += not existed
            else:
                existed = self._add(topic_filter, subscription)
                if self.on_filter_change is not None and not existed:
                    self.on_filter_change(topic_filter, 1)
            self.count += not existed
            self.system_count += not existed and topic_filter.startswith("$SYS")
            self._invalidate(topic_filter)
        return existed

    def unsubscribe(self, subscriber: S, topic_filter: str) -> bool:
        """Remove the subscription to *topic_filter*, including any share prefix. Return False if absent."""
        share_name, topic_filter = split_share(topic_filter)
        with self._lock:
            if not self._remove(topic_filter, share_name, subscriber):
                return False
            self.count -= 1
            self.system_count -= topic_filter.startswith("$SYS")
            self.shared_count -= bool(share_name)
            if self.on_filter_change is not None and not share_name:
                self.on_filter_change(topic_filter, -1)
            self._invalidate(topic_filter)
        return True

    def advance_generation(self) -> None:
        """Expire the caches that depend on `generation`, although no subscription has changed."""
        with self._lock:
            self.generation += 1

    def forget_routes(self) -> None:
        """Expire every Route and the caches built from them."""
        with self._lock:
            self._forget_all()
            self.generation += 1

    def forget_routes_of(self, topic_filters: Iterable[str]) -> None:
        """Like `forget_routes`, for the names that may match these filters."""
        with self._lock:
            for topic_filter in topic_filters:
                self._invalidate(split_share(topic_filter)[1])

    def group(self, topic_filter: str) -> SharedGroup[S] | None:
        """Return the group of a `$share/` filter, or None if it has no members."""
        share_name, topic_filter = split_share(topic_filter)
        entry = self._by_filter.get(topic_filter)
        return entry.groups.get(share_name) if isinstance(entry, _SubscriptionSet) else None

    def match(self, topic_name: str) -> Route[S]:
        """Return the Route of a valid *topic_name*, with overlapping subscriptions merged if configured.

        A cached Route costs one lookup. Otherwise the cost grows with the name's levels, the branches of
        wildcard filters that match a prefix of it, and the subscribers found.
        """
        route = self.routes.get(topic_name)
        if route is not None:
            return route
        with self._lock:
            route = self._route(topic_name)
            if len(topic_name) > MAX_CACHED_NAME_LENGTH or topic_name in self.routes:  # a thread was faster
                return route
            if not (route.is_common and self.shares_routes):
                if not self._should_cache(topic_name):
                    return route
                route = Route(route.direct, route.groups, route.size)
            self._cached_subscriptions += route.size
            if (
                len(self.routes) >= self._max_cached_routes
                or self._cached_subscriptions > MAX_CACHED_SUBSCRIPTIONS
            ):
                self._forget_all()
                self._cached_subscriptions = route.size
            self.routes[topic_name] = route
            self._new_names.append(topic_name)
        return route

    def match_uncached(self, topic_name: str) -> Route[S]:
        """Like `match`, for a caller with its own cache. The result holds until `generation` changes."""
        self._lock.acquire()  # cheaper than `with`
        try:
            return self._route(topic_name)
        finally:
            self._lock.release()

    def _add(self, topic_filter: str, subscription: Subscription) -> bool:
        entry = self._by_filter.get(topic_filter)
        subscriber = subscription.subscriber
        if isinstance(entry, _SubscriptionSet):
            existed = subscriber in entry.direct
            entry.direct[subscriber] = subscription
        elif entry is None or entry.subscriber is subscriber:
            existed = entry is not None
            self._by_filter[topic_filter] = subscription
            if not existed and has_wildcard(topic_filter):
                self._wildcards.add(topic_filter)
        else:
            self._expand(topic_filter).direct[subscriber] = subscription
            existed = False
        return existed

    def _expand(self, topic_filter: str) -> _SubscriptionSet[S]:
        """Return the set for *topic_filter*, creating it around any single subscription."""
        entry = self._by_filter.get(topic_filter)
        if isinstance(entry, _SubscriptionSet):
            return entry
        subscriptions = self._by_filter[topic_filter] = _SubscriptionSet()
        if entry is not None:
            subscriptions.direct[entry.subscriber] = entry
        elif has_wildcard(topic_filter):
            self._wildcards.add(topic_filter)
        return subscriptions

    def _remove(self, topic_filter: str, share_name: str, subscriber: S) -> bool:
        entry = self._by_filter.get(topic_filter)
        if isinstance(entry, _SubscriptionSet):
            if not entry.leave(share_name, subscriber):
                return False
            if len(entry.direct) == 1 and not entry.groups:
                self._by_filter[topic_filter] = next(iter(entry.direct.values()))
            if entry.direct or entry.groups:
                return True
        elif entry is None or share_name or entry.subscriber is not subscriber:
            return False
        del self._by_filter[topic_filter]
        if has_wildcard(topic_filter):
            self._wildcards.discard(topic_filter)
        return True

    def _invalidate(self, topic_filter: str) -> None:
        """Invalidate every Route whose name may match *topic_filter*."""
        self._forget_matching(topic_filter)
        self.generation += 1  # last, so that a caller that sees the new value gets no stale Route

    def _forget_matching(self, topic_filter: str) -> None:
        if not has_wildcard(topic_filter):
            self._forget_name(topic_filter)
            return
        if topic_filter in self._common_filters:
            self._forget_common()
        if not self.routes:
            return
        prefix = topic_filter.partition("#")[0].partition("+")[0]
        if not prefix:
            self._forget_all()
            return
        parent = prefix.removesuffix("/")
        self._forget_name(parent)  # a/# matches a
        self._forget_range(prefix, parent + "0")  # "0" follows "/"

    def _forget_name(self, topic_name: str) -> None:
        if topic_name in self.routes:
            self._forget_range(topic_name, topic_name + "\0")

    def _forget_range(self, first: str, stop: str) -> None:
        """Forget the Routes of the names from *first* up to, but not including, *stop*."""
        names = self._sorted_names
        if len(self._new_names) > MAX_INSERTED_NAMES:
            names += self._new_names
            names.sort()
        else:
            for topic_name in self._new_names:
                insort(names, topic_name)
        self._new_names.clear()
        start = bisect_left(names, first)
        end = bisect_left(names, stop, start)
        for topic_name in names[start:end]:
            self._cached_subscriptions -= self.routes.pop(topic_name).size
        del names[start:end]

    def _forget_all(self) -> None:
        self.routes.clear()
        self._sorted_names.clear()
        self._new_names.clear()
        self._cached_subscriptions = 0

    def _forget_common(self) -> None:
        self._common_routes.clear()
        self._common_filters.clear()
        self._common_subscriptions = 0

    def _route(self, topic_name: str) -> Route[S]:
        """Match a name. A fleet has many names but few wildcard filters, so its names share a Route."""
        filters = tuple(self._wildcards.find(topic_name))
        if topic_name in self._by_filter:
            return self._build_route((topic_name, *filters))
        route = self._common_routes.get(filters)
        if route is None:
            route = self._build_route(filters)
            is_full = self._common_subscriptions >= MAX_CACHED_SUBSCRIPTIONS
            if is_full or len(self._common_routes) >= MAX_COMMON_ROUTES:
                self._forget_common()
            route.is_common = True
            self._common_subscriptions += route.size
            self._common_filters.update(filters)
            self._common_routes[filters] = route
        return route

    def _build_route(self, filters: tuple[str, ...]) -> Route[S]:
        found: list[Collection[Subscription]] = []
        groups: list[SharedGroup[S]] = []
        for topic_filter in filters:
            entry = self._by_filter.get(topic_filter)
            if isinstance(entry, _SubscriptionSet):
                found.append(entry.direct.values())
                groups.extend(entry.groups.values())
            elif entry is not None:
                found.append((entry,))
        size = sum(map(len, found)) + len(groups)
        if self._merges and len(found) > 1:
            found = [_merge_overlaps(found, per_identifier=self._is_per_identifier)]
        return Route(tuple(chain.from_iterable(found)), tuple(groups), size)


class _SubscriptionSet(Generic[S]):
    """The subscriptions of a filter that has several subscribers or a shared group."""

    __slots__ = ("direct", "groups")

    def __init__(self) -> None:
        self.direct: dict[S, Subscription] = {}
        self.groups: dict[str, SharedGroup[S]] = {}

    def join(self, share_name: str, topic_filter: str, subscriber: S, subscription: Subscription) -> bool:
        group = self.groups.get(share_name)
        if group is None:
            group = self.groups[share_name] = SharedGroup(share_name, topic_filter)
        return group.join(subscriber, subscription)

    def leave(self, share_name: str, subscriber: S) -> bool:
        if not share_name:
            return self.direct.pop(subscriber, None) is not None
        group = self.groups.get(share_name)
        if group is None or not group.leave(subscriber):
            return False
        if not group:
            del self.groups[share_name]
        return True


def _merge_overlaps(
    found: Iterable[Iterable[Subscription]], *, per_identifier: bool
) -> Collection[Subscription]:
    """Return one subscription for each subscriber in *found*, or for each of its Subscription Identifiers."""
    merged: dict[object, Subscription] = {}
    overlaps: dict[object, list[Subscription]] = {}
    for each in chain.from_iterable(found):
        key: object = (each.subscriber, each.identifiers) if per_identifier else each.subscriber
        first = merged.setdefault(key, each)
        if first is not each:
            overlaps.setdefault(key, [first]).append(each)
    for key, subscriptions in overlaps.items():
        merged[key] = merge(subscriptions, subscriptions[0].identifiers if per_identifier else ())
    return merged.values()


class _Node:
    """One level of wildcard filters. `exact` is the filter that ends here; `multi_level` adds `/#`."""

    __slots__ = ("children", "exact", "multi_level", "plus")

    def __init__(self) -> None:
        self.children: dict[str, _Node] | None = None
        self.plus: _Node | None = None
        self.exact: str | None = None
        self.multi_level: str | None = None


class WildcardFilters:
    """A trie of wildcard filters. It avoids recursion, because a filter can have 65,536 levels."""

    __slots__ = ("_root",)

    def __init__(self) -> None:
        self._root = _Node()

    def add(self, topic_filter: str) -> None:
        node = self._root
        for level in topic_filter.split("/"):
            if level == "#":
                node.multi_level = topic_filter
                return
            node = _child(node, level)
        node.exact = topic_filter

    def discard(self, topic_filter: str) -> None:
        """Remove a filter, which must be present, and prune its branch."""
        node = self._root
        path = []
        levels = topic_filter.split("/")
        for level in levels:
            if level != "#":
                path.append((node, level))
                node = _child(node, level)
        if levels[-1] == "#":
            node.multi_level = None
        else:
            node.exact = None
        for parent, level in reversed(path):
            if node.exact or node.multi_level or node.plus or node.children:
                return
            _remove_child(parent, level)
            node = parent

    def find(self, topic_name: str) -> list[str]:
        """Return the filters that match, in an order that depends only on the filters."""
        root = self._root
        found: list[str] = []
        if root.children is None and root.plus is None and root.multi_level is None:
            return found
        levels = topic_name.split("/")
        level_count = len(levels)
        node: _Node | None = root
        depth = 0
        if topic_name and topic_name[0] == "$":  # + and # at the root do not match [MQTT-4.7.2-1]
            node = (root.children or {}).get(levels[0])
            depth = 1
        branches: list[tuple[_Node, int]] = []  # still to be visited, with their parents' depths
        while node is not None:
            if node.multi_level is not None:  # a/# also matches a
                found.append(node.multi_level)
            children = node.children
            if depth == level_count:
                if node.exact is not None:
                    found.append(node.exact)
                node = None
            elif children is None:
                node = node.plus
            elif node.plus is None:
                node = children.get(levels[depth])
            else:
                child = children.get(levels[depth])
                if child is not None:
                    branches.append((child, depth))
                node = node.plus
            if node is None and branches:
                node, depth = branches.pop()
            depth += 1
        return found


def _child(node: _Node, level: str) -> _Node:
    """Return the child of *node* for *level*, creating it if necessary."""
    if level == "+":
        if node.plus is None:
            node.plus = _Node()
        return node.plus
    if node.children is None:
        node.children = {}
    child = node.children.get(level)
    if child is None:
        child = node.children[level] = _Node()
    return child


def _remove_child(node: _Node, level: str) -> None:
    """Remove the child of *node* for *level*."""
    if level == "+":
        node.plus = None
    elif node.children is not None:
        del node.children[level]
        if not node.children:
            node.children = None
