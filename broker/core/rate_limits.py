"""Rate limits for connections, their input and session takeovers."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from math import inf

from broker.config import Limits

MAX_TRACKED_CLIENT_IDS = 10_000


class RateLimiter:
    """A token bucket that allows *per_second* events a second, and as many in a burst. 0 means no limit."""

    __slots__ = ("_per_second", "_tokens", "_updated_at")

    def __init__(self, per_second: float) -> None:
        self._per_second = per_second
        self._tokens = max(per_second, 1.0)
        self._updated_at: float | None = None

    def allow(self, now: float) -> bool:
        """Count an event and return True, or return False if it would exceed the limit."""
        if not self._per_second:
            return True
        elapsed = 0.0 if self._updated_at is None else now - self._updated_at
        self._updated_at = now
        self._tokens = min(max(self._per_second, 1.0), self._tokens + elapsed * self._per_second)
        if self._tokens < 1.0:
            return False
        self._tokens -= 1.0
        return True


class InputRate:
    """Paces the messages and bytes of one connection, allowing a burst of one second's worth."""

    __slots__ = ("_bytes_due_at", "_counted_bytes", "_limits", "_messages_due_at")

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._counted_bytes = 0
        # When the input so far would have arrived at exactly the permitted rate.
        self._messages_due_at = -inf
        self._bytes_due_at = -inf

    def delay(self, now: float, messages: int, total_bytes: int) -> float:
        """Count new input and return the seconds that it must wait. *total_bytes* is a running total."""
        if rate := self._limits.maximum_message_rate:
            burst_seconds = max(1.0, 1 / rate)
            self._messages_due_at = max(self._messages_due_at, now - burst_seconds) + messages / rate
        if rate := self._limits.maximum_byte_rate:
            self._bytes_due_at = max(self._bytes_due_at, now - 1) + (total_bytes - self._counted_bytes) / rate
            self._counted_bytes = total_bytes
        return max(self._messages_due_at, self._bytes_due_at, now) - now


def limits_input(limits: Limits) -> bool:
    """Return True if each connection needs an InputRate."""
    return bool(limits.maximum_message_rate or limits.maximum_byte_rate)


@dataclass(slots=True)
class TakeoverHistory:
    """The token bucket of one ClientID."""

    tokens: float
    last_takeover_at: float
    refusal_logged: bool = False


class TakeoverLimiter:
    """Allows *maximum* takeovers of each ClientID per period, and as many in a burst. 0 means no limit.

    A ClientID is forgotten after a period without a takeover, or when it is the oldest of too many.
    """

    __slots__ = ("_histories", "maximum", "period_seconds")

    def __init__(self, maximum: int, period_seconds: float) -> None:
        self.maximum = maximum
        self.period_seconds = period_seconds
        # Keyed by hash, because a ClientID can have 65,535 bytes. Ordered by the last takeover.
        self._histories: OrderedDict[int, TakeoverHistory] = OrderedDict()

    def __len__(self) -> int:
        return len(self._histories)

    def allow(self, client_id: str, now: float) -> bool:
        """Count a takeover and return True, or return False if it would exceed the limit."""
        if not self.maximum:
            return True
        self._drop_expired(now)
        key = hash(client_id)
        history = self._histories.get(key) or TakeoverHistory(self.maximum, now)
        refill = (now - history.last_takeover_at) * self.maximum / self.period_seconds
        tokens = min(self.maximum, history.tokens + refill)
        if tokens < 1.0:
            return False
        history.tokens = tokens - 1.0
        history.last_takeover_at = now
        self._histories[key] = history
        self._histories.move_to_end(key)
        if len(self._histories) > MAX_TRACKED_CLIENT_IDS:
            self._histories.popitem(last=False)
        return True

    def should_log_refusal(self, client_id: str) -> bool:
        """Return True for the first refusal since the ClientID was last forgotten."""
        history = self._histories[hash(client_id)]
        is_first = not history.refusal_logged
        history.refusal_logged = True
        return is_first

    def _drop_expired(self, now: float) -> None:
        while self._histories:
            key, oldest = next(iter(self._histories.items()))
            if now - oldest.last_takeover_at < self.period_seconds:
                return
            del self._histories[key]
