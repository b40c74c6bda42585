"""Why records were delivered more than once, and when a record has had its last chance.

A cursor counts every delivery. That alone would punish the jobs that only waited in a worker's buffer when
another job crashed it. So a lost connection is held only against the oldest job that the worker had, and
the attempt that can make a job a dead letter is one in which the worker has no other.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass

from broker.config.schema import Default
from broker.queues.storage import Cursor
from broker.runtime.extension import replaceable

MAX_REMEMBERED_RECORDS = 100_000
SUSPECT_AFTER_LOSSES = 2  # a record that went unanswered this often is delivered alone

Key = tuple[str, str, int]  # the name of a client or group, the epoch of a log, and an offset


@dataclass(slots=True)
class Attempts:
    """What became of the earlier deliveries of one record to one client or group."""

    answered: int = 0  # given back by the worker
    excused: int = 0  # probably never started
    failures: int = 0  # the worker ended or timed out during this job
    dead_reason: str = ""  # set while the dead-letter queue has no room for it

    def count_unstarted(self, deliveries: int) -> int:
        """Return how many of the *deliveries* a worker gave back unseen: those both answered and excused."""
        return min(deliveries, max(0, self.answered + self.excused + self.failures - deliveries))


class AttemptHistory:
    """Keeps the Attempts of recently returned records, in memory only."""

    def __init__(self) -> None:
        self._attempts: OrderedDict[Key, Attempts] = OrderedDict()

    def get(self, cursor: Cursor, offset: int) -> Attempts:
        return self._attempts.get(_key(cursor, offset)) or Attempts()

    def edit(self, cursor: Cursor, offset: int) -> Attempts:
        """Return the entry in which to record the outcome of the latest delivery."""
        key = _key(cursor, offset)
        attempts = self._attempts.get(key)
        if attempts is None or cursor.outstanding.get(offset, 0) <= 1:  # a seek starts the count again
            attempts = Attempts()
        self._remember(key, attempts)
        self.note_change(key)
        return attempts

    def forget(self, cursor: Cursor, offset: int) -> None:
        key = _key(cursor, offset)
        if self._attempts.pop(key, None) is not None:
            self.note_change(key)

    def _remember(self, key: Key, attempts: Attempts) -> None:
        self._attempts[key] = attempts
        self._attempts.move_to_end(key)
        if len(self._attempts) > MAX_REMEMBERED_RECORDS:
            self._attempts.popitem(last=False)

    @replaceable
    def note_change(self, key: Key) -> None:
        """Called when an entry is deleted, or is about to be changed in this turn of the event loop."""


def _key(cursor: Cursor, offset: int) -> Key:
    return cursor.client_name, cursor.log.epoch, offset


def chances_left(maximum: int, is_group: bool, deliveries: int, attempts: Attempts) -> int | None:
    """Return how many more deliveries `queues.maximum_deliveries` allows, or None if there is no limit.

    The default counts only failures, so that an outage in which workers retry every job buries none.
    """
    if isinstance(maximum, Default):
        return maximum - attempts.failures if is_group else None
    return maximum - (deliveries - attempts.excused) if maximum else None
