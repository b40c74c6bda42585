"""The work allowance and the publish permissions of the read that the fast lane is handling.

A `may_publish` hook can do anything to the broker, so it must not run while a path holds collected packets.
A path therefore stops at a topic without a cached permission, records it in `unchecked_topic` and flushes.
The fast lane then calls `authorize` and restarts the path.
"""

from __future__ import annotations

from broker.core.state import Core
from broker.errors import MqttError
from broker.mqtt.client import Client
from broker.mqtt.fastlane.route_cache import RouteCache


class CurrentRead:
    """State that the paths share during one read. The fast lane reuses one instance for all reads."""

    __slots__ = ("_access", "_route_cache", "allowed_topics", "unchecked_topic", "work_left")

    def __init__(self, core: Core, route_cache: RouteCache) -> None:
        self._access = core.access
        self._route_cache = route_cache
        self.work_left = 0  # see MAX_WORK_PER_READ in lane.py
        self.allowed_topics: set[bytes] | None = None  # encoded topics; None if every topic is allowed
        self.unchecked_topic = b""

    def load_permissions(self, client: Client) -> None:
        """Set `allowed_topics` to the cached permissions of *client*."""
        permissions = self._access.permissions
        if permissions is not None:
            self.allowed_topics = permissions.allowed_topics(client.info)
            self.unchecked_topic = b""

    def authorize(self, client: Client, topic: bytes) -> bool:
        """Run `may_publish` for an encoded topic, and return True if the fast lane may continue.

        A refusal is not reported here: the PUBLISH handler asks again and replies to the client.
        """
        permissions = self._access.permissions
        assert permissions is not None
        topic_name = self._route_cache.name_if_eligible(topic)
        if not topic_name:
            return False
        info = client.info
        try:
            if topic not in permissions.allowed_topics(info):
                permissions.load(info, topic, topic_name)
        except MqttError:
            return False
        # The hook may have changed permissions or subscriptions, or closed the connection.
        self.allowed_topics = permissions.allowed_topics(info)
        self.unchecked_topic = b""
        self._route_cache.clear_if_stale()
        return topic in self.allowed_topics and not client.is_closing
