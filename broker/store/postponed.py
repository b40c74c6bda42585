"""Messages that are kept in memory because the disk has no room for them, is failing or does not answer.

The journal has no rows for them yet, so a crash loses them. `store.on_failure` says which are acknowledged.
Each belongs to a *holder*: a delivery, a session's disk queue, or the retained store. The holders take turns
to write their messages when the disk allows it, a small step for each commit.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from typing import Final, Protocol

log = logging.getLogger("broker.store")

MAX_STEP_ATTEMPTS: Final = 1024
MAX_STEP_BYTES: Final = 1 << 20  # may be exceeded by one message
REPORT_SECONDS: Final = 60.0


class Holder(Protocol):
    """Has postponed messages, and reports each change of their number to `Postponed.adjust`."""

    def write_next(self) -> bool:
        """Give the oldest message to the journal. Return False if the disk cannot take it yet."""


class Postponed:
    """The holders of one journal. A message counts once for each session that waits for it."""

    def __init__(self) -> None:
        self.count = 0
        self.size = 0
        self.is_blocked = False  # the disk took nothing at the latest attempt
        self.is_behind = False  # the disk has turned a message away since there were last none
        self._holders: OrderedDict[Holder, int] = OrderedDict()  # with the number of their messages
        self._reported_at: float | None = None
        self._reported_count = 0

    def adjust(self, holder: Holder, count: int, size: int, is_routine: bool = False) -> None:
        """Add *count* messages of *size* bytes together. Negative numbers remove them.

        Set *is_routine* for messages that the disk has not turned away, and that only wait for their step.
        """
        self.is_behind |= count > 0 and not is_routine
        self.count += count
        self.size += size
        remaining = self._holders.get(holder, 0) + count
        if remaining:
            self._holders[holder] = remaining
        else:
            del self._holders[holder]
        if not self.count:
            self.is_blocked = False
            self.is_behind = False

    def write_step(self) -> None:
        """Let the holders write some of their messages."""
        count_before = self.count
        size_before = self.size
        refusals = 0  # in a row
        for _ in range(MAX_STEP_ATTEMPTS):
            if refusals >= len(self._holders) or size_before - self.size >= MAX_STEP_BYTES:
                break
            holder = next(iter(self._holders))
            self._holders.move_to_end(holder)
            refusals = 0 if holder.write_next() else refusals + 1
        self.is_blocked = 0 < self.count == count_before
        self.is_behind |= self.is_blocked

    def describe(self) -> str:
        return f"{self.count} messages ({self.size} bytes) are only in memory"

    def report(self, now: float) -> None:
        """Log how much is waiting once a minute or when it has doubled, and log when it has all gone."""
        is_due = self._reported_at is None or now - self._reported_at >= REPORT_SECONDS
        if self.is_blocked and (is_due or self.count >= 2 * self._reported_count):
            self._reported_at = now
            self._reported_count = self.count
            log.warning("%s until the disk takes them, and a restart would lose them", self.describe())
        elif not self.count and self._reported_at is not None:
            self._reported_at = None
            log.warning("no message waits for the disk any more")
