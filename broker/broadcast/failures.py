"""Decide about a message on which a follower's handler fails, by the automatic policy of handlers.

A follower has one line of messages, so the only evidence against a message is a later one that succeeds.

The follower reads later messages straight from the log, so its cursor does not move. It keeps the number of
one that has succeeded only in memory, and passes it without a call once the earlier ones are dead letters.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from math import inf

from broker.broadcast.backend import Feed
from broker.broadcast.retry import retry
from broker.errors import Reject
from broker.runtime.look_ahead import (
    BRIEF_RETRIES,
    LOOK_AHEAD_SECONDS,
    PATIENCE_SECONDS,
    RECURRING_SECONDS,
    ROUND_MESSAGES,
    LookAhead,
)
from broker.runtime.outages import is_from_dependency, is_unrecognized
from broker.runtime.timing import monotonic

MAX_LOOK_AHEAD_MESSAGES = 1000


@dataclass(eq=False, slots=True)
class Turn:
    """The message that a follower is working on. The broker's thread reads this, and sets `is_recalled`."""

    number: int
    limit: asyncio.Timeout  # ends the turn
    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)
    began_at: float = field(default_factory=monotonic)
    call_began_at: float = inf  # of the call that is running
    failures: int = 0
    error: str = ""  # of its latest call
    is_recalled: bool = False
    is_set_aside: bool = False
    search: LookAhead = field(default_factory=LookAhead)
    reach: int = ROUND_MESSAGES  # how many later messages it looks at
    calls_left: int = BRIEF_RETRIES  # once there is a witness


class FollowerPolicy:
    """*call* returns the handler's error for a message, or None."""

    def __init__(self, feed: Feed, call: Callable[[int, bytes], Awaitable[Exception | None]]) -> None:
        self._feed = feed
        self._call = call
        self._witness = 0  # a message that was handled before its turn
        self._dead_letter_at = -inf

    def is_handled(self, number: int) -> bool:
        """Return True if the message has succeeded before its turn, and none before it has since."""
        if number < self._witness:
            return False
        is_witness = number == self._witness
        self._witness = 0
        return is_witness

    @property
    def has_witness(self) -> bool:
        return self._witness > 0

    def forget_witness(self) -> None:
        self._witness = 0

    async def is_to_blame(self, turn: Turn, error: Exception) -> bool:
        """Judge a failed call. This may call the handler with later messages."""
        if isinstance(error, Reject):
            return True
        if is_from_dependency(error):
            self.forget_witness()
        elif self._witness:
            turn.calls_left -= 1
            if not turn.calls_left or isinstance(error, TimeoutError):
                self._dead_letter_at = monotonic()
                return True
        elif self._may_look_ahead(turn, error):
            await self._look_ahead(turn)
        return False

    def _may_look_ahead(self, turn: Turn, error: Exception) -> bool:
        """No other topic can show an outage here, so each error is doubtful unless it points at the data."""
        now = monotonic()
        if now - self._dead_letter_at < RECURRING_SECONDS:
            return turn.failures > BRIEF_RETRIES
        return now - turn.began_at >= (PATIENCE_SECONDS if is_unrecognized(error) else LOOK_AHEAD_SECONDS)

    async def _look_ahead(self, turn: Turn) -> None:
        later = await retry(lambda: self._feed.list_later(turn.number, turn.reach))

        async def call(number: int) -> Exception | None:
            data = await retry(lambda: self._feed.read_later(number))
            return Reject("deleted") if data is None else await self._call(number, data)

        self._witness = await turn.search.find_witness(later, call) or 0
        turn.calls_left = turn.search.count_checks()
        if len(later) == turn.reach and turn.search.has_tried(later[-1]):
            turn.reach = min(2 * turn.reach, MAX_LOOK_AHEAD_MESSAGES)
