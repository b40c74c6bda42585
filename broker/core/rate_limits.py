"""Rate limits for connections and session takeovers."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass

MAX_TRACKED_CLIENT_IDS = 10_000  # ClientIDs whose takeovers are counted at one time


class RateLimiter:
    """At most *per_second* events a second on average, as many at once after a pause; 0: no limit."""

    __slots__ = ("_at", "_left", "_per_second")

    def __init__(self, per_second: float) -> None:
        self._per_second = per_second
        self._left = max(per_second, 1.0)
        self._at: float | None = None

    def allow(self, now: float) -> bool:
        """Whether one more event may happen at *now*, in seconds; if so it is counted."""
        if not self._per_second:
            return True
        passed = 0.0 if self._at is None else now - self._at
        self._at = now
        self._left = min(max(self._per_second, 1.0), self._left + passed * self._per_second)
        if self._left < 1.0:
            return False
        self._left -= 1.0
        return True


@dataclass(slots=True)
class TakeoverHistory:
    """The latest takeovers of one ClientID."""

    left: float  # takeovers that were still allowed after the last one
    at: float  # when that was, in seconds
    told: bool = False  # a refusal has been reported


class TakeoverLimiter:
    """Connections that take a ClientID over from each other: *maximum* times in *period_seconds*; 0: no
    limit.

    So many at once, and as many in each period on average. A storm begins with the first refusal and
    is over when there was no takeover for one period. Of at most MAX_TRACKED_CLIENT_IDS ClientIDs; beyond
    that those whose last takeover is the longest ago are forgotten.
    """

    __slots__ = ("_histories", "maximum", "period_seconds")

    def __init__(self, maximum: int, period_seconds: float) -> None:
        self.maximum = maximum
        self.period_seconds = period_seconds
        # By the hash of the ClientID, which may be 65535 bytes long; in the order of the last takeover.
        self._histories: OrderedDict[int, TakeoverHistory] = OrderedDict()

    def __len__(self) -> int:
        return len(self._histories)

    def allow(self, client_id: str, now: float) -> bool:
        """Whether *client_id* may be taken over at *now*, in seconds; if so it is counted."""
        if not self.maximum:
            return True
        self._forget(now)
        key = hash(client_id)
        history = self._histories.get(key) or TakeoverHistory(self.maximum, now)
        left = min(self.maximum, history.left + (now - history.at) * self.maximum / self.period_seconds)
        if left < 1.0:
            return False
        history.left, history.at = left - 1.0, now
        self._histories[key] = history
        self._histories.move_to_end(key)
        if len(self._histories) > MAX_TRACKED_CLIENT_IDS:
            self._histories.popitem(last=False)
        return True

    def should_log_refusal(self, client_id: str) -> bool:
        """Whether the refusal of just now is the first of its storm; True once."""
        history = self._histories[hash(client_id)]
        told, history.told = history.told, True
        return not told

    def _forget(self, now: float) -> None:
        """Drop what is over. Costs only what is dropped."""
        while self._histories:
            key, oldest = next(iter(self._histories.items()))
            if now - oldest.at < self.period_seconds:
                return
            del self._histories[key]
