"""Find the messages that a responsive remote broker leaves unanswered."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from math import inf
from typing import Final

from broker.bridge.progress import Flight
from broker.outgoing.mqtt import OutgoingConnection

DISCARD_TIMEOUT_SECONDS: Final = 1.5  # enough to suspect the link, but not to blame a message
SHORTEST_TIMEOUT_SECONDS: Final = 8.0
LONGEST_TIMEOUT_SECONDS: Final = 64.0


class Watchdog:
    """Tells an unanswered message from a slow or dead link by a PINGREQ, which travels behind the message.

    The timeout doubles while the remote broker answers no message in time, so that a slow one can catch up.
    """

    def __init__(self, shortest_timeout: float = SHORTEST_TIMEOUT_SECONDS) -> None:
        self._shortest_timeout = shortest_timeout
        self._timeout = shortest_timeout
        self._answered_at = -inf
        self._ping: asyncio.Future[None] | None = None
        self._ping_sent_at = 0.0
        self._ping_answered_at: float | None = None

    def reset(self) -> None:
        """Forget the current ping, because the connection is new or its packets are held back."""
        self._ping = None
        self._ping_answered_at = None

    def record_answer(self, sent_at: float, now: float) -> None:
        self._answered_at = now
        if now - sent_at < self._shortest_timeout / 2:
            self._timeout = self._shortest_timeout

    def extend_timeout(self) -> None:
        self._timeout = min(2 * self._timeout, LONGEST_TIMEOUT_SECONDS)

    def has_recent_answer(self, now: float) -> bool:
        return now - self._answered_at < self._timeout

    def find_overdue(
        self, connection: OutgoingConnection, unanswered: list[Flight], now: float
    ) -> list[Flight]:
        """Return the flights that the remote broker has had for too long. Call this regularly."""
        if self._ping is None:
            if sent_by(unanswered, now - self._timeout / 2):
                self._ping = connection.ping()
                self._ping_sent_at = now
            return []
        if not self._ping.done():
            return []
        if self._ping_answered_at is None:
            self._ping_answered_at = now
        if now - self._ping_answered_at < self._timeout / 2:
            return []
        self.reset()
        return sent_by(unanswered, self._ping_sent_at)


def sent_by(flights: Iterable[Flight], time: float) -> list[Flight]:
    """Return the flights that were sent no later than *time* and are still unanswered."""
    return [flight for flight in flights if flight.sent_at is not None and flight.sent_at <= time]
