"""Growing delays between the attempts of an operation that keeps failing."""

from __future__ import annotations

import random

MAX_GROWTH_STEPS = 64  # keeps the power finite, however long an outage lasts


class Backoff:
    """Multiplies a delay by *factor* with each failure, from *first* up to *maximum*. Times are seconds."""

    def __init__(self, first: float, maximum: float, factor: float = 2.0) -> None:
        self._first = first
        self._maximum = maximum
        self._factor = factor
        self.failures = 0  # since the last `reset`

    def next_delay(self) -> float:
        """Count a failure, and return how long to wait.

        The delay is cut by up to half at random, so that peers that failed together do not retry together.
        """
        self.failures += 1
        return self.full_delay(self.failures) * random.uniform(0.5, 1)

    def full_delay(self, failures: int) -> float:
        """Return the delay after that many failures, without the random cut. Nothing is counted."""
        return min(self._first * self._factor ** min(failures - 1, MAX_GROWTH_STEPS), self._maximum)

    def reset(self) -> None:
        """Start again with the first delay."""
        self.failures = 0
