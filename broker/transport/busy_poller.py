"""Polling for a reply instead of sleeping."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import Final, TypeVar

from broker.runtime.timing import monotonic

SHORT_SLEEP_SECONDS: Final = 250e-6  # after sleeps this short, polling may pay
TRIAL_CREDIT: Final = 3  # misses that end a trial of polling
MAX_CREDIT: Final = 12  # misses that end polling after it has paid for a long time
MIN_TRIAL_GAP: Final = 16  # short sleeps between two trials; doubles after each failed trial
MAX_TRIAL_GAP: Final = 1024
MAX_POLLING_SECONDS: Final = 500e-6  # then the rest of the event loop gets to run

T = TypeVar("T")


class BusyPoller:
    """Polls for input briefly before the event loop sleeps, as long as that pays (`capacity.stay_awake`).

    Sleeping and waking is slow on virtual machines, and a client that waits for a reply falls asleep too.
    After repeated short sleeps, the poller starts a trial. Input that arrives in time earns a credit, a miss
    costs one, and polling stops at zero. Failed trials become rarer, which keeps their cost below 1 %.
    """

    __slots__ = ("_credit", "_deadline", "_duration", "_monotonic", "_sleep_count", "_slept_at", "_trial_gap")

    def __init__(self, duration: float, monotonic: Callable[[], float] = monotonic) -> None:
        """*duration* is in seconds, and 0 disables polling. So does a single core, which the peer needs."""
        self._duration = duration if (os.cpu_count() or 1) > 1 else 0.0
        self._monotonic = monotonic
        self._credit = 0
        self._sleep_count = 0  # short sleeps since the last trial
        self._trial_gap = MIN_TRIAL_GAP
        self._slept_at = 0.0  # the loop fell asleep no earlier than this
        self._deadline = 0.0  # for all polling since the last wake-up

    def record_wakeup(self) -> None:
        now = self._monotonic()
        self._deadline = now + MAX_POLLING_SECONDS
        if self._credit or not self._duration or now - self._slept_at > SHORT_SLEEP_SECONDS:
            return
        self._sleep_count += 1
        if self._sleep_count >= self._trial_gap:
            self._sleep_count = 0
            self._credit = TRIAL_CREDIT

    def poll(self, find: Callable[[], Sequence[T]]) -> Sequence[T]:
        """Call *find* until it returns something. Return nothing if the loop should sleep instead."""
        now = started_at = self._monotonic()
        if self._credit and now < self._deadline:
            # A trial polls longer, because a peer that fell asleep along with us is late the first time.
            until = started_at + (self._duration if self._credit > TRIAL_CREDIT else 2 * self._duration)
            while now < until:
                found = find()
                if found:
                    self._update_credit(now - started_at < self._duration)
                    return found
                now = self._monotonic()
            self._update_credit(False)
        self._slept_at = now
        return ()

    def _update_credit(self, in_time: bool) -> None:
        if in_time:
            self._credit = min(self._credit + 1, MAX_CREDIT)
            if self._credit == MAX_CREDIT:
                self._trial_gap = MIN_TRIAL_GAP
        else:
            self._credit -= 1
            if not self._credit:
                self._trial_gap = min(2 * self._trial_gap, MAX_TRIAL_GAP)
