"""Tells the publishers that add little to a full queue from those that cause its backlog."""

from __future__ import annotations

from typing import Final

BACKLOG_DIVISOR: Final = 4
MAX_ALLOWANCE_BYTES: Final = 16 << 20
# One publisher may use on one topic up to a fifth of the room that is left.
PAIR_DIVISOR: Final = 5
MIN_REMEMBERED_BYTES: Final = 512


class Allowance:
    """The bytes that publishers may add to one full queue without waiting: a quarter of its backlog.

    The more is used, the smaller each publisher's share, so the heaviest stop first and leave room for the
    lightest. A publisher's total and a topic's total are limited too. That stops a publisher that changes
    its topic or its client ID for each message, and keeps apart the callers that share one client ID.
    """

    __slots__ = ("_room_bytes", "_used", "size_bytes")

    def __init__(self, backlog_bytes: int) -> None:
        self._used: dict[int, int] = {}  # keyed by hashes, because a name may have 64 KiB
        self.renew(backlog_bytes)

    def renew(self, backlog_bytes: int) -> None:
        """Grant a new allowance. Half of the earlier use still counts, so a heavy publisher stays heavy."""
        self.size_bytes = min(backlog_bytes // BACKLOG_DIVISOR, MAX_ALLOWANCE_BYTES)
        self._room_bytes = self.size_bytes
        self._used = {key: used // 2 for key, used in self._used.items() if used >= MIN_REMEMBERED_BYTES}

    def covers(self, client_id: str, topic_name: str, cost: int) -> bool:
        """Return True if the publisher may add *cost* bytes without waiting."""
        room = self._room_bytes - cost
        pair, publisher, topic = (self._used.get(key, 0) + cost for key in _keys(client_id, topic_name))
        return pair * PAIR_DIVISOR <= room and publisher <= room and topic <= room

    def try_use(self, client_id: str, topic_name: str, cost: int) -> bool:
        """Take *cost* bytes from the allowance, or return False if the publisher has to wait."""
        keys = _keys(client_id, topic_name)
        if not self.covers(client_id, topic_name, cost):
            if keys[0] in self._used:
                self._used[keys[0]] += cost
            return False
        self._room_bytes -= cost
        for key in keys:
            self._used[key] = self._used.get(key, 0) + cost
        return True


def _keys(client_id: str, topic_name: str) -> tuple[int, int, int]:
    """Return the keys of the pair, the publisher and the topic."""
    return hash((client_id, topic_name)), hash((client_id, None)), hash((None, topic_name))
