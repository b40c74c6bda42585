"""Decides when the journal's open batch is worth keeping open a little longer.

A commit costs as much CPU as many messages. If each batch closed as soon as the writer was free, a steady
trickle of messages would keep the writer busy all the time. Under sustained load a batch waits if:

- No packet waits for it, as with retained QoS 0 messages.
- Subscribers have been acknowledging messages sooner than the disk stored them. A message that is
  acknowledged while its batch is open is never written, so its publisher usually gets PUBACK earlier.
- Many clients publish, each only now and then. The disk is not what limits their rate, so a slightly
  later PUBACK costs them little. Near the end of this delay, the batch closes as soon as subscribers have
  acknowledged all of its messages. While they keep up, there is then nothing to write.
- Those clients are *patient*: together they keep the broker busy, but even the busiest publishes rarely.
  The batch then stays open for up to four such delays, unless a delivery, a queue's reader or another kind of
  reply waits for it. A reader that collects messages for longer anyway, as a forward does, is not waiting.

Without sustained load, a commit for every message would wear out a flash card. A batch then waits if:

- Its deliveries have been sent, so that their subscribers may complete them before they are written. After
  subscribers have missed that time, more and more batches close without waiting for them.
- It only removes delivered messages, which can join the next commit.

Pacing changes only when a batch closes. Nothing is acknowledged before its batch has committed.
"""

from __future__ import annotations

from typing import Final

from broker.store.base import Table

UNAWAITED_DELAY_SECONDS = 0.025
SUBSCRIBER_DELAY_SECONDS = 0.002
FLEET_DELAY_SECONDS = 0.005
PATIENT_FLEET_DELAYS = 4
# A queue's reader that collects messages for this long can afford those delays.
MIN_PATIENT_READER_SECONDS: Final = PATIENT_FLEET_DELAYS * FLEET_DELAY_SECONDS
FLEET_WINDOW_SECONDS = 0.002  # the last part of that delay, in which the batch may close early
QUIET_SUBSCRIBER_DELAY_SECONDS = 0.05
QUIET_REMOVAL_DELAY_SECONDS: Final = 1.0
MAX_QUIET_DELIVERIES: Final = 256  # a larger batch is worth its commit
MAX_BATCHES_AFTER_MISS: Final = 63  # that close without waiting for subscribers
SUSTAINED_BATCHES: Final = 16  # this many in a row establish a pattern
IDLE_SECONDS = 2 * UNAWAITED_DELAY_SECONDS  # a writer that rests this long ends the pattern

SAMPLE_SECONDS = 0.1  # waiters are counted over this long
MIN_FLEET_WAITERS: Final = 32  # in one sample
MAX_FLEET_WAITS: Final = 8  # by one waiter in one sample
MAX_PATIENT_WAITS_PER_SECOND: Final = 25  # half of what the longest delay allows
MIN_PATIENT_FLEET_WAITS_PER_SECOND: Final = 1000  # by all waiters; a quieter broker has time to commit sooner

DELIVERY_TABLES: Final = (Table.DELIVERY, Table.PART)
PACED_TABLES: Final = frozenset({Table.MESSAGE, Table.RETAINED, Table.RUN, Table.BACKLOG, *DELIVERY_TABLES})
LOG_TABLES: Final = frozenset({Table.LOG, Table.CHUNK, Table.CURSOR})


class CommitPacer:
    """Learns the pattern of recent batches."""

    def __init__(self) -> None:
        self.is_sustained = False
        self.subscribers_are_faster = False
        self.serves_fleet = False
        self.fleet_is_patient = False
        self.waits: dict[int, int] = {}  # how often each waiter has waited in this sample, by its `id`
        self._sample_batches = 0
        self._sample_started_at = float("-inf")
        self._sample_idle_seconds = 0.0
        self._consecutive_batches = 0
        self._subscriber_lead = 0  # rises with each batch that the subscribers won, and falls otherwise
        self._ended_at = float("-inf")
        self._batches_after_miss = 0
        self._batches_to_skip = 0

    @property
    def waits_for_quiet_subscribers(self) -> bool:
        return not self._batches_to_skip

    def may_delay(self, table: Table) -> bool:
        """Return True if a change outside PACED_TABLES may wait too: that of a queue which a fleet fills."""
        return self.serves_fleet and self.is_sustained and table in LOG_TABLES

    def record_quiet_wait(self, in_time: bool) -> None:
        """Record whether subscribers completed the deliveries of a batch that waited for them."""
        self._batches_after_miss = (
            0 if in_time else min(2 * self._batches_after_miss + 1, MAX_BATCHES_AFTER_MISS)
        )
        self._batches_to_skip = self._batches_after_miss

    @property
    def delay_seconds(self) -> float:
        """The longest time for which a batch is kept open."""
        if self.serves_fleet:
            return FLEET_DELAY_SECONDS
        return SUBSCRIBER_DELAY_SECONDS if self.subscribers_are_faster else UNAWAITED_DELAY_SECONDS

    def batch_closed(self, now: float) -> None:
        if now - self._ended_at < IDLE_SECONDS:
            self._consecutive_batches += 1
        else:
            self._consecutive_batches = 0
            if self._ended_at > self._sample_started_at:
                self._sample_idle_seconds += now - self._ended_at
        self.is_sustained = self._consecutive_batches >= SUSTAINED_BATCHES
        self._sample_batches += 1
        if self._batches_to_skip:
            self._batches_to_skip -= 1
        delays = PATIENT_FLEET_DELAYS if self.fleet_is_patient else 1  # a sample needs enough batches
        if now - self._sample_started_at >= delays * SAMPLE_SECONDS:
            self._end_sample(now)

    def _end_sample(self, now: float) -> None:
        # However slow the disk is, a client that is limited by it waits for every other batch.
        most_waits = max(self.waits.values(), default=0)
        is_limited = most_waits >= self._sample_batches // 2
        # A patient fleet first returns to the shorter delay, and the next sample judges that.
        is_occasional = self.fleet_is_patient or (most_waits < MAX_FLEET_WAITS and not is_limited)
        self.serves_fleet = len(self.waits) >= MIN_FLEET_WAITERS and is_occasional
        seconds = now - self._sample_started_at
        is_rare = most_waits < MAX_PATIENT_WAITS_PER_SECOND * seconds
        busy_seconds = seconds - self._sample_idle_seconds  # a fleet may send in bursts
        is_busy = sum(self.waits.values()) >= MIN_PATIENT_FLEET_WAITS_PER_SECOND * busy_seconds
        self.fleet_is_patient = self.serves_fleet and is_busy and is_rare and not is_limited
        self.waits.clear()
        self._sample_batches = 0
        self._sample_idle_seconds = 0.0
        self._sample_started_at = now

    def batch_committed(self, now: float, completed: int, outstanding: int) -> None:
        """Record how many of the batch's deliveries were *completed* by now, and how many were not."""
        self._ended_at = now
        if completed > outstanding:
            self._subscriber_lead = min(self._subscriber_lead + 1, 2 * SUSTAINED_BATCHES)
        elif outstanding:
            self._subscriber_lead = max(self._subscriber_lead - 1, 0)
        self.subscribers_are_faster = self._subscriber_lead >= SUSTAINED_BATCHES
