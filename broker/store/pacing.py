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

DELIVERY_TABLES: Final = (Table.DELIVERY, Table.PART)
PACED_TABLES: Final = frozenset({Table.MESSAGE, Table.RETAINED, Table.RUN, Table.BACKLOG, *DELIVERY_TABLES})
LOG_TABLES: Final = frozenset({Table.LOG, Table.CHUNK, Table.CURSOR})


class Fleet:
    """Decides whether acknowledgements may wait to share a commit of the store, or a sync of the message log.

    They may while many different clients wait for the disk, unless one in the open batch is *eager*. That is
    a client that has just connected, or that has waited EAGER_STREAK times with at most one other batch
    between. It probably sends nothing until it is answered, so a delay would lower its rate.

    Clients are known by their `id`, so that none is kept alive. A reused one only ends a delay early.
    """

    def __init__(self) -> None:
        self.is_present = False
        self.may_wait = False  # the open batch
        self._sample: set[int] = set()
        self._sample_started_at = float("-inf")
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
        if len(self._sample) < MIN_FLEET_CLIENTS:
            self._sample.update(self._open)
        is_large = len(self._sample) >= MIN_FLEET_CLIENTS
        if now - self._sample_started_at >= SAMPLE_SECONDS:
            self.is_present = is_large
            self._sample.clear()
            self._sample_started_at = now
        elif is_large:
            self.is_present = True
        self.may_wait = self.is_present
        self._second_last = self._last
        self._last = self._open
        self._open = {}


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
