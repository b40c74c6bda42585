"""ByteBudget: how many bytes the whole process may hold for its clients."""

from __future__ import annotations

from typing import Final

# bytes that a client may hold and be served still when the budget is spent
CLIENT_RESERVE_BYTES: Final = 1 << 16
MAX_INTERNED_INTS: Final = 4096  # different numbers that are shared
# bytes of a message that a client which holds nothing is sent, whatever others hold
SMALL_MESSAGE_BYTES: Final = 4096
_numbers: dict[int, int] = {}


def intern_int(number: int) -> int:
    """*number*, as one object for all who keep it for long: one above 256 takes 32 bytes."""
    if len(_numbers) < MAX_INTERNED_INTS:
        return _numbers.setdefault(number, number)
    return _numbers.get(number, number)


class ByteBudget:
    """Counts what connections, sessions, queues, in-flight tables, the retained store and sockets hold.

    A message that waits in many places counts in each: the figure is an upper bound. `try_reserve` says
    no when the budget is spent; whoever was told no drops the message and counts it.

    As it fills, what can be done without goes first: when it is `is_low` QoS 0 that would have to wait, when
    it is `is_critical` new sessions, and only when it is `is_exhausted` everything else that can be refused.
    """

    __slots__ = ("_critical_threshold", "low_threshold", "maximum", "pressure_from", "used")

    def __init__(self, maximum: int) -> None:
        self.maximum = maximum
        self.used = 0
        self.pressure_from = maximum - maximum // 4  # above this, publishers wait for slow subscribers
        self.low_threshold = maximum - maximum // 8
        self._critical_threshold = maximum - maximum // 16

    @property
    def is_low(self) -> bool:
        """Whether only an eighth is left: QoS 0 does not wait any more."""
        return self.used >= self.low_threshold

    @property
    def is_critical(self) -> bool:
        """Whether only a sixteenth is left: no new sessions."""
        return self.used >= self._critical_threshold

    @property
    def is_exhausted(self) -> bool:
        """Whether nothing more should be taken that can be refused."""
        return self.used >= self.maximum

    def has_room(self, size: int) -> bool:
        """Whether `try_reserve` would say yes."""
        return self.used + size <= self.maximum

    def has_reserve(self, size: int) -> bool:
        """Return True if *size* bytes fit into the maximum plus a reserve of one eighth."""
        return self.used + size <= self.maximum + self.maximum // 8

    def try_reserve(self, size: int) -> bool:
        """Reserve *size* bytes; False, and nothing reserved, when they are not there."""
        if self.used + size > self.maximum:
            return False
        self.used += size
        return True

    def try_overdraw(self, size: int, held: int) -> bool:
        """Reserve *size* bytes above the maximum, for somebody who keeps up and holds *held* bytes.

        There is an eighth more for all who hold little, and beyond it a little for who holds nothing.
        """
        room = self.has_reserve(size)
        if not (room and held <= CLIENT_RESERVE_BYTES) and (held or size > SMALL_MESSAGE_BYTES):
            return False
        self.used += size
        return True

    def reserve(self, size: int) -> None:
        """Reserve *size* bytes of what must not be lost, such as acknowledged state."""
        self.used += size

    def release(self, size: int) -> None:
        """Return *size* bytes that were taken."""
        self.used -= size
