"""Find the queues that a topic feeds, at a cost that does not grow with the other rules."""

from __future__ import annotations

from collections.abc import Sequence

from broker.queues.names import QUEUE
from broker.topic.tree import WildcardFilters


class QueueRules:
    """*pairs* are Topic Filters with the names of their queues."""

    def __init__(self, pairs: Sequence[tuple[str, str]]) -> None:
        self.pairs = pairs
        self._filters = WildcardFilters()
        self._positions: dict[str, list[int]] = {}  # in `pairs`, by filter

    def find_logs(self, topic_name: str) -> tuple[str, ...]:
        """Return the name of each matching queue's log once, in the order of the rules."""
        if not self._positions:  # each new handler replaces the rules, so most are never searched
            for position, (topic_filter, _) in enumerate(self.pairs):
                self._filters.add(topic_filter)
                self._positions.setdefault(topic_filter, []).append(position)
        found = [position for each in self._filters.find(topic_name) for position in self._positions[each]]
        return tuple(dict.fromkeys(QUEUE + self.pairs[position][1] for position in sorted(found)))
