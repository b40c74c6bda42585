"""Publishes the arrivals and departures of clients under `$SYS/clients/`."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any, Final

from broker.core.denials import MAX_TEXT_CHARACTERS
from broker.core.devices import Visit
from broker.core.publishing import PublishPipeline
from broker.core.sink import SinkRegistry
from broker.core.source import SYS
from broker.packet.message import Message
from broker.runtime.extension import replaceable
from broker.topic.tree import SubscriptionTree

EVENT_PREFIX: Final = "$SYS/clients/"
LEVEL_ESCAPES: Final = str.maketrans({"%": "%25", "/": "%2F", "+": "%2B", "#": "%23"})


class DeviceEvents:
    """Publishes `$SYS/clients/CLIENT_ID/online` and `/offline`. Callers first ask `are_wanted`."""

    def __init__(
        self,
        publishing: PublishPipeline,
        tree: SubscriptionTree[Any],
        sinks: SinkRegistry,
        wall: Callable[[], float],
    ) -> None:
        self._publishing = publishing
        self._tree = tree
        self._sinks = sinks
        self._wall = wall

    @property
    @replaceable
    def are_wanted(self) -> bool:
        """Return False if no event can have a reader. This runs for every connection."""
        return self._tree.system_count > 0 or self._sinks.watch_system_topics

    @replaceable
    def has_reader(self, topic_name: str) -> bool:
        """Return True if the event with this topic has to be published."""
        return bool(self._tree.match_uncached(topic_name).size or self._sinks.find(topic_name))

    @replaceable
    def publish(self, state: str, client_id: str, visit: Visit, **details: object) -> None:
        """Publish the event *state*, which is "online" or "offline", if it has a reader."""
        level = client_id[:MAX_TEXT_CHARACTERS].translate(LEVEL_ESCAPES)
        topic_name = f"{EVENT_PREFIX}{level}/{state}"
        if not self.has_reader(topic_name):
            return
        event = {
            "client_id": client_id,
            "online": state == "online",
            "user_name": visit.user_name,
            "address": visit.address,
            "time": round(self._wall(), 3),
            **details,
        }
        self._publishing.commit(SYS, Message(topic_name, json.dumps(event).encode(), 1))
