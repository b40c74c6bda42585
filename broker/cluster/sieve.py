"""Finds the entries of a batch that may concern this node, at a fraction of the cost of matching each.

The *shape* of a wildcard filter is the positions of its literal levels: `a/+/c/#` has the shape (0, 2). A
topic can match only if its levels at those positions equal the filter's. A fleet has many filters but few
shapes, so a whole batch is tested once for each shape, without a loop in Python. The subscription tree then
decides.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from itertools import compress, repeat
from operator import itemgetter
from typing import TypeVar

from broker.cluster.batch_format import Index, MemberKey
from broker.topic.name import has_wildcard

MAX_SHAPES = 12  # with more, matching each entry is cheaper
MAX_LEVELS = 16  # deeper levels count as wildcards

K = TypeVar("K", bound=Hashable)


class Sieve:
    """Holds ordinary filters. *has_member* tells which members of shared subscriptions are of interest."""

    def __init__(self, has_member: Callable[[MemberKey], bool]) -> None:
        self.has_member = has_member
        self._exact: dict[str, int] = {}  # the number of subscriptions to each filter
        self._shapes: dict[tuple[int, ...], dict[int, int]] = {}  # the same, by a hash of the literal levels

    def count(self, topic_filter: str, change: int) -> None:
        """Add one subscription to a filter if *change* is 1, or remove one if it is -1."""
        if not has_wildcard(topic_filter):
            _count(self._exact, topic_filter, change)
            return
        levels = topic_filter.split("/", MAX_LEVELS)[:MAX_LEVELS]
        shape = tuple(position for position, level in enumerate(levels) if level not in ("+", "#"))
        hashes = self._shapes.setdefault(shape, {})
        _count(hashes, hash(itemgetter(*shape)(levels)) if shape else 0, change)
        if not hashes:
            del self._shapes[shape]

    def select(self, index: Index) -> Sequence[int]:
        """Return the sorted numbers of the entries that match a filter or name a member, and maybe more."""
        topics = index.topics
        numbers = range(len(topics))
        shapes = self._shapes
        if () in shapes or len(shapes) > MAX_SHAPES:
            return numbers
        found: set[int] = set()
        if self._exact:
            found.update(compress(numbers, map(self._exact.__contains__, topics)))
        if shapes:
            depth = max(map(itemgetter(-1), shapes))
            padded = map(str.__add__, topics, repeat("/" * depth))  # so that every topic has enough levels
            levels = list(map(str.split, padded, repeat("/"), repeat(depth + 1)))
            for shape, hashes in shapes.items():
                matches = map(hashes.__contains__, map(hash, map(itemgetter(*shape), levels)))
                found.update(compress(numbers, matches))
        if index.members:
            is_wanted = list(map(self.has_member, index.members))
            found.update(compress(index.chosen_entries, map(is_wanted.__getitem__, index.chosen_members)))
        return sorted(found)


def _count(counts: dict[K, int], key: K, change: int) -> None:
    counts[key] = counts.get(key, 0) + change
    if not counts[key]:
        del counts[key]
