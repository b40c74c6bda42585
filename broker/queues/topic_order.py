"""Share a queue among workers by topic, so that the messages of each topic are handled in order."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Generic, TypeVar

W = TypeVar("W", bound=Hashable)


class TopicOrder(Generic[W]):
    """Gives each topic to the worker with the highest hash of both.

    When a worker comes or goes, only its own share of the topics moves. A topic that moves waits until its
    former worker has answered the messages that it holds.
    """

    def __init__(self) -> None:
        self._holders: dict[str, dict[int, W]] = {}  # by topic and offset

    def choose(self, topic_name: str, workers: Sequence[tuple[str, W]]) -> W | None:
        """Return the one of these named workers that gets the topic's next message, or None to wait."""
        _, chosen = max(workers, key=lambda worker: hash(f"{worker[0]} {topic_name}"))
        holders = self._holders.get(topic_name)
        return chosen if holders is None or next(iter(holders.values())) is chosen else None

    def hold(self, topic_name: str, offset: int, worker: W) -> None:
        self._holders.setdefault(topic_name, {})[offset] = worker

    def release(self, topic_name: str, offset: int) -> None:
        holders = self._holders.get(topic_name, {})
        if holders.pop(offset, None) is not None and not holders:
            del self._holders[topic_name]
