"""Remembers the retained messages that a bridge has cleared, which a restore of the remote broker revives."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from broker.bridge.context import BridgeContext

MAX_TOPICS: Final = 10_000


class Deletions:
    def __init__(self, context: BridgeContext) -> None:
        self._notes = context.core.notes
        self._prefix = f"{context.note_key}/cleared/"
        self.topic_names: OrderedDict[str, None] = OrderedDict()  # local ones, oldest first

    def load(self) -> None:
        for key, _ in self._notes.items_with_prefix(self._prefix):
            self.topic_names[key.removeprefix(self._prefix)] = None

    def add(self, topic_name: str) -> None:
        if topic_name not in self.topic_names:
            self.topic_names[topic_name] = None
            self._notes.put(self._prefix + topic_name, b"1")
        if len(self.topic_names) > MAX_TOPICS:
            self.discard(next(iter(self.topic_names)))

    def discard(self, topic_name: str) -> None:
        if topic_name in self.topic_names:
            del self.topic_names[topic_name]
            self._notes.delete(self._prefix + topic_name)
