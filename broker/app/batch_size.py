"""Find a size of batch that the handler can finish."""

from __future__ import annotations

GROWTH_DIVISOR = 16  # a halved batch is back at its former size after about twelve calls


class BatchSize:
    """A database reports its own time limit as it does an outage. Only the next calls tell them apart."""

    def __init__(self, maximum: int) -> None:
        self._maximum = maximum
        self.limit = maximum
        self._failed_count = 0  # of the latest batch that failed, until one as large succeeds
        self._has_smaller_worked = False

    def record_success(self, count: int) -> None:
        if count >= self._failed_count:
            self._failed_count = 0
        self._has_smaller_worked = self._failed_count > 0
        if self.limit <= count < self._maximum:
            self.limit = min(self._maximum, self.limit + 1 + self.limit // GROWTH_DIVISOR)

    def record_outage(self, count: int, error: BaseException) -> bool:
        """Return True if the limit has shrunk."""
        is_too_large = self._has_smaller_worked or isinstance(error, TimeoutError)
        self._failed_count = count
        self._has_smaller_worked = False
        if is_too_large:
            self.limit = min(self.limit, max(1, count // 2))
        return is_too_large

    def record_crashes(self, crashes: int) -> None:
        """Halve the limit for each time that the process has ended during a message's call."""
        self.limit = max(1, min(self.limit, self._maximum >> crashes))
