"""The QoS 0 messages that wait for a connected client's socket.

They are kept apart from the backlog, so that they pass its older messages and take none of its room. They are
never stored, and end with the connection. Each has a *place*: the backlog's `added_count` when it arrived.
The backlog's later messages wait for it, or a will could arrive before its device's last state.

A burst may be large, but a client that stays behind keeps only its newest messages, so that it does not lag.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from broker.session.context import NEVER, SessionContext
from broker.session.delivery import Delivery
from broker.store.order import Action

BURST_FACTOR: Final = 8  # times `limits.maximum_outbound_bytes`
BEHIND_DIVISOR: Final = 4  # of the same
BURST_SECONDS: Final = 15.0  # less than `limits.stall_timeout`, because the backlog may wait that long


class LiveQueue:
    """The first in, first out queue of one connection. It counts toward the memory budget only."""

    __slots__ = (
        "_behind_at", "_client_id", "_context", "_cost", "_dropped_at", "entries", "had_jobs_first",
        "must_yield",
    )  # fmt: skip

    def __init__(self, client_id: str, context: SessionContext) -> None:
        self._client_id = client_id
        self._context = context
        self.entries: deque[tuple[int, Delivery]] = deque()  # each with its place
        self.must_yield = False  # it has filled the socket, so the backlog goes first next time
        self.had_jobs_first = False  # when the socket last had room
        self._cost = 0
        self._behind_at = NEVER  # when the burst will have lasted too long
        self._dropped_at = -NEVER  # while it was behind

    @property
    def is_idle(self) -> bool:
        """True if a new queue could take the place of this one."""
        return not self.entries and self._context.clock() >= self._dropped_at + BURST_SECONDS

    def append(self, delivery: Delivery, place: int) -> None:
        if not self.entries:
            self._behind_at = self._context.clock() + BURST_SECONDS
        payload = delivery.message.payload
        delivery.message = delivery.message.bare()  # without the frames, which are copies
        self.entries.append((place, delivery))
        cost = delivery.size + self._context.overhead
        self._cost += cost
        self._context.budget.used += cost - self._context.budget.share(payload, len(payload))
        self.trim()

    def take(self) -> Delivery:
        """Remove and return the oldest message."""
        return self._release(self.entries.popleft()[1])

    def _release(self, delivery: Delivery) -> Delivery:
        cost = delivery.size + self._context.overhead
        self._cost -= cost
        self._context.budget.used -= cost - self._context.budget.unshare(delivery.message.payload)
        return delivery

    def pop_matching(self, matches: Callable[[Delivery], bool]) -> list[Delivery]:
        removed = [self._release(delivery) for _, delivery in self.entries if matches(delivery)]
        self.entries = deque(entry for entry in self.entries if not matches(entry[1]))
        return removed

    def trim(self) -> None:
        """Drop the oldest messages beyond the limit. The newest stays, unless memory is low."""
        context = self._context
        budget = context.budget
        while self.entries and not budget.allows(Action.KEEP_QOS_0):
            self._drop_oldest("memory")
        now = context.clock()
        is_behind = now >= self._behind_at or now < self._dropped_at + BURST_SECONDS
        if is_behind or 4 * budget.used > budget.maximum:  # backlogs begin to give way soon after that
            limit_bytes = context.maximum_outbound_bytes // BEHIND_DIVISOR
        else:
            limit_bytes = context.maximum_outbound_bytes * BURST_FACTOR
        most = context.maximum_outbound_packets
        while len(self.entries) > 1 and (self._cost > limit_bytes or 0 < most < len(self.entries)):
            if is_behind:
                self._dropped_at = now
            self._drop_oldest("outbound_full")

    def drop_all(self) -> None:
        while self.entries:
            self._drop_oldest("outbound_full")

    def _drop_oldest(self, reason: str) -> None:
        self._context.dropped(self._client_id, self.take().message, reason)
