"""Publishes the arrivals and departures of clients under `$SYS/clients/`."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any, Final

from broker.core.denials import MAX_TEXT_CHARACTERS
from broker.core.devices import UNKNOWN_TIME, Visit
from broker.core.publishing import PublishPipeline
from broker.core.sink import SinkRegistry
from broker.core.source import SYS
from broker.packet.message import Message
from broker.runtime.extension import replaceable
from broker.session.session import Session
from broker.topic.tree import SubscriptionTree

EVENT_PREFIX: Final = "$SYS/clients/"
LEVEL_ESCAPES: Final = str.maketrans({"%": "%25", "/": "%2F", "+": "%2B", "#": "%23"})


def _topic_of(state: str, client_id: str) -> str:
    return f"{EVENT_PREFIX}{client_id[:MAX_TEXT_CHARACTERS].translate(LEVEL_ESCAPES)}/{state}"


class DeviceEvents:
    """Publishes `$SYS/clients/CLIENT_ID/online` and `/offline`. Callers first ask `are_wanted`."""

    def __init__(
        self,
        publishing: PublishPipeline,
        tree: SubscriptionTree[Any],
        sinks: SinkRegistry,
        wall: Callable[[], float],
        clock: Callable[[], float],
    ) -> None:
        self._publishing = publishing
        self._tree = tree
        self._sinks = sinks
        self._wall = wall
        self._clock = clock

    @property
    @replaceable
    def are_wanted(self) -> bool:
        """Return False if no event can have a reader. This runs for every connection."""
        return self._tree.system_count > 0 or self._sinks.watch_system_topics

    @replaceable
    def has_reader(self, topic_name: str) -> bool:
        """Return True if the event with this topic has to be published."""
        return bool(self._tree.match_uncached(topic_name).size or self._sinks.find(topic_name))

    def has_lasting_reader(self, client_id: str) -> bool:
        """Return True if a queue or a stored session would get the client's `offline` after a restart."""
        topic_name = _topic_of("offline", client_id)
        route = self._tree.match_uncached(topic_name)
        readers = [subscription.subscriber for subscription in route.direct]
        readers += [member for group in route.groups for member, _ in group]
        has_session = any(isinstance(each, Session) and each.state_recorder is not None for each in readers)
        return has_session or bool(self._sinks.find(topic_name))

    @replaceable
    def publish(self, state: str, client_id: str, visit: Visit, **details: object) -> None:
        """Publish the event *state*, which is "online" or "offline", if it has a reader."""
        topic_name = _topic_of(state, client_id)
        if not self.has_reader(topic_name):
            return
        now = self._wall()
        silent_seconds = max(0.0, self._clock() - visit.active_at)
        event = {
            "client_id": client_id,
            "online": state == "online",
            "user_name": visit.user_name,
            "address": visit.address,
            "time": round(now, 3),
            "active_at": None if visit.active_at == UNKNOWN_TIME else round(now - silent_seconds, 3),
            **details,
        }
        self._publishing.commit(SYS, Message(topic_name, json.dumps(event).encode(), 1))
