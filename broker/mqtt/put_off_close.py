"""Refuses the messages of an MQTT 3 client for which the disk has no room, without cutting the client off.

MQTT 3 has no negative acknowledgement. A client sends an unacknowledged message again when it reconnects, so
the broker refuses by closing. On a full disk, each new connection would end at that message. So the close
waits until the message would fit. Meanwhile its topic takes no QoS 1 or 2 message, to keep their order.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from broker.errors import MqttError

MAX_SECONDS: Final = 300.0  # the refused messages take places in the client's window
MAX_TOPIC_CHARACTERS: Final = 1 << 16  # together


class PutOffClose:
    """The refusals of one connection. *lacks_room* says whether the first of them would be repeated now."""

    def __init__(self, error: MqttError, lacks_room: Callable[[], bool], now: float) -> None:
        self.error = error.with_traceback(None)  # its frames would keep the message alive
        self.topic_names: set[str] = set()
        self._lacks_room = lacks_room
        self._deadline = now + MAX_SECONDS
        self._character_count = 0

    def try_add(self, topic_name: str) -> bool:
        """Remember a refused topic. Return False if there are too many, so the close must come now."""
        self.topic_names.add(topic_name)
        self._character_count += len(topic_name)
        return self._character_count <= MAX_TOPIC_CHARACTERS

    def is_due(self, now: float) -> bool:
        return now >= self._deadline or not self._lacks_room()
