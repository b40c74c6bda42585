"""Remembers recent drops, so that `explain` can report them afterwards."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass

from broker.core.drop_reporter import look_up_drop
from broker.packet.message import Message

MAX_ENTRIES = 10_000
MAX_CLIENT_ID_CHARACTERS = 100


@dataclass(slots=True)
class Drops:
    """The drops with one client, topic and reason."""

    count: int = 0
    last_at: float = 0.0
    last_client_id: str = ""


class DropHistory:
    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        # Keyed by a hash of the client ID and the topic, because each of them may have 64 KiB.
        self._entries: OrderedDict[int, dict[str, Drops]] = OrderedDict()

    def record(self, client_id: str, message: Message | None, reason: str) -> None:
        if message is None:
            return
        key = hash((client_id if look_up_drop(reason).stage == "delivery" else "", message.topic_name))
        by_reason = self._entries.setdefault(key, {})
        self._entries.move_to_end(key)
        drops = by_reason.get(reason)
        if drops is None:
            drops = by_reason[reason] = Drops()
            if len(self._entries) > MAX_ENTRIES:
                self._entries.popitem(last=False)
        drops.count += 1
        drops.last_at = self._clock()
        drops.last_client_id = client_id[:MAX_CLIENT_ID_CHARACTERS]

    def find(self, client_id: str, topic_name: str) -> dict[str, Drops]:
        """Return the drops that kept messages on the topic from the client, by reason."""
        for_everyone = self._entries.get(hash(("", topic_name)), {})
        return self._entries.get(hash((client_id, topic_name)), {}) | for_everyone
