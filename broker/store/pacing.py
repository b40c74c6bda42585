"""Decides when the journal's open batch is worth keeping open a little longer.

A commit costs as much CPU as many messages. If each batch closed as soon as the writer was free, a steady
trickle of messages would keep the writer busy all the time. Under sustained load a batch waits if:

- No packet waits for it, as with retained QoS 0 messages.
- Subscribers have been acknowledging messages sooner than the disk stored them. A message that is
  acknowledged while its batch is open is never written, so its publisher usually gets PUBACK earlier.
- A `Fleet` publishes. The disk is not what limits its rate, so a slightly later PUBACK costs it little. The
  delay is shorter if a delivery, a queue's reader or another kind of reply waits. A reader that collects
  messages for longer anyway, as a forward does, is not waiting. After the first milliseconds, the batch
  closes once subscribers have acknowledged all of its messages. While they keep up, nothing is written.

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
FLEET_DELAY_SECONDS = 0.02
HURRIED_FLEET_DELAY_SECONDS = 0.005  # if more than PUBACK packets wait, or there is nothing to write
MIN_FLEET_DELAY_SECONDS = 0.003  # after this, a batch whose messages have been delivered may close
# A queue's reader that collects messages for this long can afford the delay.
MIN_PATIENT_READER_SECONDS: Final = FLEET_DELAY_SECONDS
QUIET_SUBSCRIBER_DELAY_SECONDS = 0.05
QUIET_REMOVAL_DELAY_SECONDS: Final = 1.0
MAX_QUIET_DELIVERIES: Final = 256  # a larger batch is worth its commit
MAX_BATCHES_AFTER_MISS: Final = 63  # that close without waiting for subscribers
SUSTAINED_BATCHES: Final = 16  # this many in a row establish a pattern
IDLE_SECONDS = 2 * UNAWAITED_DELAY_SECONDS  # a writer that rests this long ends the pattern

SAMPLE_SECONDS = 0.4  # clients are counted over this long
MIN_FLEET_CLIENTS: Final = 32  # in one sample
EAGER_STREAK: Final = 3
RATE_MEMORY: Final = 0.9  # the weight that the earlier batches keep after each batch
TRIAL_SPEED_UP: Final = 1.25  # more than a fleet's rate varies by chance
TRIAL_EXTRA_WAITS_PER_SECOND: Final = 40  # about the rate of a program that waits for each delay
# How many waits a trial may fall behind its goal: at first, and at most if it follows a successful one.
MIN_TRIAL_CREDIT = 1.5
MAX_TRIAL_CREDIT: Final = 32.0

DELIVERY_TABLES: Final = (Table.DELIVERY, Table.PART)
PACED_TABLES: Final = frozenset({Table.MESSAGE, Table.RETAINED, Table.RUN, Table.BACKLOG, *DELIVERY_TABLES})
LOG_TABLES: Final = frozenset({Table.LOG, Table.CHUNK, Table.CURSOR})


class Fleet:
    """Decides whether acknowledgements may wait to share a commit of the store, or a sync of the message log.

    They may while many different clients wait for the disk, unless one in the open batch is *eager*. That is
    a client that has just connected, or that has waited EAGER_STREAK times with at most one other batch
    between. It probably sends nothing until it is answered, so a delay would lower its rate.

    One program can also work through many connections in turn, which looks like a fleet. So each sample has
    a *trial* without delays, after its first delay. The trial lasts while it clearly raises the rate.

    Clients are known by their `id`, so that none is kept alive. A reused one only ends a delay early.
    """

    def __init__(self) -> None:
        self.is_present = False
        self.may_wait = False  # the open batch
        self._sample: set[int] = set()
        self._sample_started_at = float("-inf")
        self._closed_at = float("-inf")
        # Their quotient is the recent rate outside trials.
        self._usual_waits = 0.0
        self._usual_seconds = 0.0
        self._is_trial_due = True
        self._is_in_trial = False
        self._trial_credit = 0.0
        # The streaks of the clients in the open batch, and in the two before it.
        self._open: dict[int, int] = {}
        self._last: dict[int, int] = {}
        self._second_last: dict[int, int] = {}

    def count_connection(self, client: int) -> None:
        if self.is_present:
            self._last[client] = EAGER_STREAK

    def count_wait(self, client: int) -> None:
        """Record that *client* waits for the open batch."""
        streak = (self._last.get(client) or self._second_last.get(client, 0)) + 1
        self._open[client] = streak
        if streak >= EAGER_STREAK:
            self.may_wait = False

    def batch_closed(self, now: float) -> None:
        self._follow_trial(len(self._open), now - self._closed_at)
        self._closed_at = now
        if len(self._sample) < MIN_FLEET_CLIENTS:
            self._sample.update(self._open)
        is_large = len(self._sample) >= MIN_FLEET_CLIENTS
        if now - self._sample_started_at >= SAMPLE_SECONDS:
            self.is_present = is_large
            self._sample.clear()
            self._sample_started_at = now
            self._is_in_trial = False
            self._is_trial_due = True
        elif is_large:
            self.is_present = True
        self.may_wait = self.is_present and not self._is_in_trial
        self._second_last = self._last
        self._last = self._open
        self._open = {}

    def _follow_trial(self, waits: int, seconds: float) -> None:
        if self._is_in_trial:
            usual_rate = self._usual_waits / self._usual_seconds
            goal_rate = TRIAL_SPEED_UP * usual_rate + TRIAL_EXTRA_WAITS_PER_SECOND
            self._trial_credit += waits - goal_rate * seconds
            self._is_in_trial = self._trial_credit > 0
        elif self.is_present and 0 < seconds < IDLE_SECONDS:  # a pause says nothing about the rate
            self._usual_waits = RATE_MEMORY * self._usual_waits + waits
            self._usual_seconds = RATE_MEMORY * self._usual_seconds + seconds
            if self._is_trial_due and self.may_wait:
                self._is_trial_due = False
                self._trial_credit = max(MIN_TRIAL_CREDIT, min(self._trial_credit, MAX_TRIAL_CREDIT))
                self._is_in_trial = self._trial_credit > 0


class CommitPacer:
    """Learns the pattern of recent batches."""

    def __init__(self) -> None:
        self.fleet = Fleet()
        self.is_sustained = False
        self.subscribers_are_faster = False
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
        return self.fleet.may_wait and table in LOG_TABLES

    def record_quiet_wait(self, in_time: bool) -> None:
        """Record whether subscribers completed the deliveries of a batch that waited for them."""
        self._batches_after_miss = (
            0 if in_time else min(2 * self._batches_after_miss + 1, MAX_BATCHES_AFTER_MISS)
        )
        self._batches_to_skip = self._batches_after_miss

    @property
    def delay_seconds(self) -> float:
        """The time for which a batch is kept open. A fleet's batch may then be extended."""
        if self.fleet.may_wait:
            return HURRIED_FLEET_DELAY_SECONDS
        return SUBSCRIBER_DELAY_SECONDS if self.subscribers_are_faster else UNAWAITED_DELAY_SECONDS

    def batch_closed(self, now: float) -> None:
        if now - self._ended_at < IDLE_SECONDS:
            self._consecutive_batches += 1
        else:
            self._consecutive_batches = 0
        self.fleet.batch_closed(now)
        # A fleet may send in bursts.
        self.is_sustained = self._consecutive_batches >= SUSTAINED_BATCHES or self.fleet.is_present
        if self._batches_to_skip:
            self._batches_to_skip -= 1

    def batch_committed(self, now: float, completed: int, outstanding: int) -> None:
        """Record how many of the batch's deliveries were *completed* by now, and how many were not."""
        self._ended_at = now
        if completed > outstanding:
            self._subscriber_lead = min(self._subscriber_lead + 1, 2 * SUSTAINED_BATCHES)
        elif outstanding:
            self._subscriber_lead = max(self._subscriber_lead - 1, 0)
        self.subscribers_are_faster = self._subscriber_lead >= SUSTAINED_BATCHES
