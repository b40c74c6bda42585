"""The order of connection attempts, which keeps a slow CONNECT from taking the session of a later one.

An attempt can wait for a password hash, a hook, the lock of its ClientID or another node. Its client may give
up meanwhile and connect again. Each attempt therefore gets a time when its CONNECT arrives, and a session
remembers the time of the attempt that it last admitted.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf, nextafter
from typing import Final, Protocol

from broker.errors import MqttError, ReasonCode
from broker.packet.packets import Connect

SUPERSEDED: Final = "the client has connected again while it waited for its CONNACK"
ABANDONED: Final = "the client has not waited for its CONNACK"


class ConnectingClient(Protocol):
    """A client that has sent CONNECT, and waits for the answer."""

    @property
    def user_name(self) -> str | None: ...

    @property
    def is_closing(self) -> bool: ...

    @property
    def has_left(self) -> bool: ...

    @property
    def has_unread(self) -> bool: ...


class AttemptClock:
    """Follows *now*, but gives a later time at each call, even if that clock stands still or is set back."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._latest = 0.0

    def next_time(self) -> float:
        now = self._now()
        self._latest = now if now > self._latest else nextafter(self._latest, inf)
        return self._latest


class Attempt:
    """One CONNECT, from its arrival until it is admitted or refused."""

    __slots__ = ("_clock", "_packet", "client", "started_at")

    def __init__(self, clock: AttemptClock, client: ConnectingClient, packet: Connect) -> None:
        self._clock = clock
        self._packet = packet
        self.client = client
        self.started_at = clock.next_time()

    def check(self, admitted_at: float, has_session: bool) -> None:
        """Raise MqttError unless this attempt may take its ClientID. Call this again after each wait.

        *admitted_at* is the `started_at` of the attempt that had the ClientID last. A time in the future is
        ignored, so that a node whose clock is ahead locks no client out of the others.

        A client that has sent only CONNECT and has closed its connection is answered if that can do no harm,
        because a health check may have closed only its own direction.
        """
        if self.started_at < admitted_at < self._clock.next_time():
            raise MqttError(SUPERSEDED, ReasonCode.SERVER_UNAVAILABLE)
        has_effect = has_session or self._packet.will is not None
        if self.client.is_closing or (has_effect and self.client.has_left):
            raise MqttError(ABANDONED, ReasonCode.SERVER_UNAVAILABLE)
