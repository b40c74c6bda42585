"""The memory budget: how many bytes the broker may hold for all its clients (`capacity.maximum_bytes`).

Connections, sessions, queues, retained messages and socket buffers reserve bytes here and release them
later. A message counts once for each place where it waits, so the total is an upper bound.

As the budget fills, the broker gives up the least important work first. docs/overload.md lists the stages.
"""

from __future__ import annotations

from typing import Final

from broker.errors import QuotaExceeded

CLIENT_RESERVE_BYTES: Final = 1 << 16  # a client with at most this backlog may overdraw the budget
SMALL_MESSAGE_BYTES: Final = 4096  # a client without a backlog always gets a message of up to this size
MAX_INTERNED_INTS: Final = 4096

_interned_ints: dict[int, int] = {}


def intern_int(number: int) -> int:
    """Return a shared int object, so that many idle clients do not each keep a copy of the same value."""
    if len(_interned_ints) < MAX_INTERNED_INTS:
        return _interned_ints.setdefault(number, number)
    return _interned_ints.get(number, number)


class ByteBudget:
    """Counts reserved bytes. When a reservation fails, the caller refuses or drops, and reports it."""

    __slots__ = ("_critical_threshold", "low_threshold", "maximum", "pressure_from", "used")

    def __init__(self, maximum: int) -> None:
        self.maximum = maximum
        self.used = 0
        self.pressure_from = maximum - maximum // 4  # above this, publishers wait for slow subscribers
        self.low_threshold = maximum - maximum // 8
        self._critical_threshold = maximum - maximum // 16

    @property
    def is_low(self) -> bool:
        """True if at most an eighth is left. QoS 0 messages that would have to wait are dropped."""
        return self.used >= self.low_threshold

    @property
    def is_critical(self) -> bool:
        """True if at most a sixteenth is left. New sessions are refused."""
        return self.used >= self._critical_threshold

    @property
    def is_exhausted(self) -> bool:
        """True if nothing is left. Everything that can be refused is refused."""
        return self.used >= self.maximum

    def has_room(self, size: int) -> bool:
        """Return True if *size* more bytes fit into the maximum."""
        return self.used + size <= self.maximum

    def has_reserve(self, size: int) -> bool:
        """Return True if *size* more bytes fit into the maximum plus a reserve of one eighth."""
        return self.used + size <= self.maximum + self.maximum // 8

    def try_reserve(self, size: int) -> bool:
        """Reserve *size* bytes, or return False if they do not fit."""
        if self.used + size > self.maximum:
            return False
        self.used += size
        return True

    def try_overdraw(self, size: int, backlog_bytes: int) -> bool:
        """Reserve *size* bytes beyond the maximum for a client that keeps up, or return False."""
        may_use_reserve = backlog_bytes <= CLIENT_RESERVE_BYTES and self.has_reserve(size)
        is_guaranteed = backlog_bytes == 0 and size <= SMALL_MESSAGE_BYTES
        if not (may_use_reserve or is_guaranteed):
            return False
        self.used += size
        return True

    def reserve(self, size: int) -> None:
        """Reserve *size* bytes even if they do not fit, for state that must not be lost."""
        self.used += size

    def release(self, size: int) -> None:
        self.used -= size

    def limit_error(self) -> QuotaExceeded:
        """Return the error to raise when something does not fit."""
        return QuotaExceeded(f"memory limit reached (capacity.maximum_bytes = {self.maximum})")
