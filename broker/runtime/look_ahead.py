"""Try the messages behind one that keeps failing, for handlers, forwards and followers alike.

A later message that succeeds is a *witness*: the dependency works. It may have come back only just now, so
the messages before the witness are then tried again, in order. Each that still fails is a dead letter. If one
succeeds, the witness no longer counts, and is repeated in its turn.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from broker.errors import DestinationInDoubt
from broker.runtime.outages import is_from_dependency
from broker.runtime.timing import monotonic

LOOK_AHEAD_SECONDS = 30.0  # of failures, before later messages are tried
PATIENCE_SECONDS = 900.0  # for which an error that may well be an outage counts as one
RECURRING_SECONDS = 3600.0  # for which a topic remembers its dead letter
ROUND_MESSAGES = 64
ROUND_SECONDS = 30.0  # other topics may be waiting for the call's place
BRIEF_RETRIES = 2  # as after a witness, so that bad luck alone makes no dead letter
CHECKS_PER_FAILURE = 5
MAX_CHECKS = 30


def is_doubtful(error: BaseException) -> bool:
    """Return True if outages that spare some messages often raise *error*, so a witness proves little."""
    return isinstance(error, TimeoutError | DestinationInDoubt)


class LookAhead:
    """The search in one line of messages. Messages are known by their numbers.

    To spare a failing dependency, a round tries the messages that are new, or else only one.
    """

    def __init__(self) -> None:
        self._calls: dict[int, int] = {}
        self._round_seconds = 0.0
        self._round_calls = 0

    def count_checks(self) -> int:
        """Return how often the failing message is tried after a witness.

        The more calls it took to find one, the likelier is a dependency that fails most calls by chance.
        """
        failures = sum(self._calls.values()) - 1
        affordable = int(ROUND_SECONDS * self._round_calls / max(self._round_seconds, 1))
        return BRIEF_RETRIES + min(CHECKS_PER_FAILURE * failures, affordable, MAX_CHECKS)

    def has_tried(self, number: int) -> bool:
        return number in self._calls

    async def find_witness(
        self, numbers: Sequence[int], call: Callable[[int], Awaitable[BaseException | None]]
    ) -> int | None:
        """Make one round. *call* returns the error of a message, or None if that has succeeded."""
        calls = self._calls = {number: self._calls[number] for number in numbers if number in self._calls}
        untried = [number for number in numbers if number not in calls]
        if not calls:  # bad luck with the next message would put the one behind it out of order
            untried = untried[:1] * BRIEF_RETRIES + untried
        began_at = monotonic()
        self._round_calls = 0
        for number in untried[:ROUND_MESSAGES] or sorted(numbers, key=calls.__getitem__)[:1]:
            calls[number] = calls.get(number, 0) + 1
            error = await call(number)
            self._round_calls += 1
            self._round_seconds = monotonic() - began_at
            if error is None:
                return number
            if isinstance(error, TimeoutError) or is_from_dependency(error):
                break
            if self._round_seconds >= ROUND_SECONDS:
                break
        return None
