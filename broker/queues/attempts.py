"""Why records were delivered more than once, and when a record has had its last chance.

A cursor counts deliveries. That alone would punish the jobs that only waited in a worker's buffer when
another job crashed it. So a lost connection is held only against the oldest job that the worker had, and
the attempt that can make a job a dead letter is one in which the worker has no other.

Only the cursor's count outlasts a restart. So it includes at most MAX_EXCUSED deliveries that are not the
job's fault, and a restart excuses that many. Any further delivery that ends with the broker was made alone,
and counts: the job may be what kills the broker.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass

from broker.config.schema import Default
from broker.queues.storage import Cursor
from broker.runtime.extension import replaceable

MAX_REMEMBERED_RECORDS = 100_000
SUSPECT_AFTER_LOSSES = 2  # a record that went unanswered this often is delivered alone
MAX_EXCUSED = SUSPECT_AFTER_LOSSES

Key = tuple[str, str, int]  # the name of a client or group, the epoch of a log, and an offset


@dataclass(slots=True)
class Attempts:
    """What became of the earlier deliveries of one record to one client or group."""

    answered: int = 0  # given back by the worker
    excused: int = 0  # probably never started
    failures: int = 0  # the worker ended or timed out during this job
    dead_reason: str = ""  # set while the dead-letter queue has no room for it

    def count_unstarted(self, deliveries: int) -> int:
        """Return how many of the *deliveries* a worker gave back unseen: those both answered and excused.

        Only the nodes of releases up to 0.12.0 count such deliveries.
        """
        return min(deliveries, max(0, self.answered + self.excused + self.failures - deliveries))


class AttemptHistory:
    """Keeps the Attempts of recently returned records, in memory only."""

    def __init__(self) -> None:
        self._attempts: OrderedDict[Key, Attempts] = OrderedDict()

    def get(self, cursor: Cursor, offset: int) -> Attempts:
        return self._attempts.get(record_key(cursor, offset)) or Attempts()

    def edit(self, cursor: Cursor, offset: int) -> Attempts:
        """Return the entry in which to record the outcome of the latest delivery."""
        key = record_key(cursor, offset)
        attempts = self._attempts.get(key)
        if attempts is None or cursor.outstanding.get(offset, 0) <= 1:  # a seek starts the count again
            attempts = Attempts()
        self._remember(key, attempts)
        self.note_change(key)
        return attempts

    def recover(self, cursor: Cursor, offset: int, maximum: int) -> Attempts:
        """Like `get` for a record that no worker holds, but excuse deliveries whose outcome was lost."""
        attempts = self.get(cursor, offset)
        deliveries = cursor.outstanding[offset]
        unknown = deliveries - attempts.answered - attempts.excused - attempts.failures
        if unknown > 0 and attempts.excused < MAX_EXCUSED:
            attempts = self.edit(cursor, offset)
            if unknown > maximum + MAX_EXCUSED and maximum and not isinstance(maximum, Default):
                # It would be a dead letter by now, but releases up to 0.12.0 counted every excused delivery.
                cursor.outstanding[offset] -= unknown - MAX_EXCUSED
            attempts.excused = min(MAX_EXCUSED, attempts.excused + unknown)
        return attempts

    def forget(self, cursor: Cursor, offset: int) -> None:
        key = record_key(cursor, offset)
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


def record_key(cursor: Cursor, offset: int) -> Key:
    return cursor.client_name, cursor.log.epoch, offset


def chances_left(maximum: int, is_group: bool, deliveries: int, attempts: Attempts) -> int | None:
    """Return how many more deliveries `queues.maximum_deliveries` allows, or None if there is no limit.

    The default counts only failures, so that an outage in which workers retry every job buries none.
    """
    if isinstance(maximum, Default):
        return maximum - attempts.failures if is_group else None
    return maximum - (deliveries - attempts.excused) if maximum else None
