"""Find the rate at which the remote broker accepts messages.

A bridge sends as fast as it can until several messages fail together. It then slows down to just under the
rate at which messages were being accepted. That is a guess, because the messages themselves may be at fault.
It is *confirmed* when a failed message is accepted after all. Otherwise it is undone, and no further guess is
made until such a message is.

While the pace holds messages back, it rises along a cubic curve, as TCP's window does [RFC 9438]: quickly to
the measured rate, slowly past it, and then ever faster. The first measurement is *rough*: it
shows the burst that the limit allows rather than its rate. That pace doubles each second until the next.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from math import inf
from typing import Final

from broker.bridge.context import BridgeContext
from broker.bridge.progress import Flight
from broker.bridge.retain_limits import RetainSpacing

MEASURE_SECONDS: Final = 1.0  # services state their limits for each second
RECENT_SECONDS: Final = 2.0
SAMPLE_SECONDS: Final = 0.05
OUTAGE_SECONDS: Final = 15.0  # without an accepted message for this long, there is no rate to measure
MIN_REFUSALS: Final = 3  # within MEASURE_SECONDS
MIN_CLOSES: Final = 3  # at different messages and within CLOSES_SECONDS, to count as a limit
CLOSES_SECONDS: Final = 10.0
MARGIN: Final = 0.1  # a slowdown stays this far below the measured rate
MIN_RATE: Final = 1.0
BURST_SECONDS: Final = 0.05  # a late timer may make up for this much
CONFIRM_SECONDS: Final = 5.0
RETURN_SECONDS: Final = 10.0  # the time to get back to the measured rate
MAX_RETURN_SECONDS: Final = 120.0  # it grows up to this if exceeding the rate costs the connection
SIMILAR_RATIO: Final = 1.5
LOSSY_SECONDS: Final = 30.0
FORGET_SECONDS: Final = 600.0
MAX_FAILED_TOPICS: Final = 1000
MAX_SPARED_SHARE: Final = 0.1


class Pace:
    """Rates are messages a second, and times are seconds on the broker's clock."""

    def __init__(self, context: BridgeContext) -> None:
        self._context = context
        self.spacing = RetainSpacing(context)
        self._maximum = context.settings.maximum_rate or inf
        self.rate: float = self._maximum
        self.is_limited = self.rate < inf
        self.may_slow_down = True  # False while the last slowdown is unconfirmed
        self.failed_topics: set[str] = set()
        self.closes_at_limit = False  # the remote broker seems to enforce its limit by closing the connection
        self._tokens = 1.0
        self._filled_at = -inf
        self._accepted = 0
        self._accepted_at = -inf
        self._samples: deque[tuple[float, int]] = deque(maxlen=round(RECENT_SECONDS / SAMPLE_SECONDS) + 1)
        self._refusals: deque[float] = deque(maxlen=MIN_REFUSALS)
        self._closes: deque[tuple[float, int]] = deque(maxlen=MIN_CLOSES)  # the time and the message's offset
        self._recovered_at = -inf
        self._slowed_at = -inf
        self._undo_rate: float | None = None  # set until the slowdown is confirmed or undone
        self._measured = inf
        self._is_rough = False
        self._return_seconds = RETURN_SECONDS
        self._busy_seconds = 0.0  # for which the pace has held messages back since the slowdown
        self._is_busy = False  # it has done so since the last tick
        self._ticked_at = 0.0
        self._accepted_before = 0  # until `failed_topics` last grew
        self._spared = 0  # messages on other topics that were accepted since

    @property
    def is_slowed(self) -> bool:
        return self.rate < self._maximum

    def is_lossy(self, now: float) -> bool:
        """Return True if messages have recently failed through no fault of their own."""
        return now - self._recovered_at < LOSSY_SECONDS

    # ---- sending, while `is_limited`

    def find_delay(self, now: float) -> float:
        """Return how long the next message must wait, or 0."""
        self._tokens = min(self._tokens + (now - self._filled_at) * self.rate, 1 + BURST_SECONDS * self.rate)
        self._filled_at = now
        if self._tokens >= 1:
            return 0
        self._is_busy = True
        return (1 - self._tokens) / self.rate

    def record_sent(self) -> None:
        self._tokens -= 1

    # ---- outcomes

    def count_accepted(self, count: int, now: float) -> None:
        if not count:
            return
        if not self._samples or now - self._samples[-1][0] >= SAMPLE_SECONDS:
            self._samples.append((now, self._accepted))
        self._accepted += count
        self._accepted_at = now

    def examine_accepted(self, flight: Flight, now: float) -> None:
        """Call this for each accepted message that has failed before, and for all while any topic has."""
        self._spared += flight.topic_name not in self.failed_topics
        if not flight.has_failed:
            return
        self._recovered_at = now
        self.may_slow_down = True
        if self._undo_rate is not None:
            self._undo_rate = None
            text = (
                f"slowing down to {self.rate:.0f} messages a second, because the remote broker took no more"
            )
            self._context.warn("pace", text)

    def record_innocent(self, now: float) -> None:
        """Record that a message was accepted which had been blamed for the end of a connection."""
        self.closes_at_limit = True
        self._recovered_at = now

    def record_close(self, flight: Flight, now: float) -> None:
        """Record the first unanswered message of a connection that was closed without a reason.

        A forbidden message ends one connection after the other, whereas a limit hits another one each time.
        """
        self._closes.append((now, flight.record.offset))
        offsets = {offset for time, offset in self._closes if now - time < CLOSES_SECONDS}
        self.closes_at_limit |= len(offsets) == MIN_CLOSES

    def record_refusal(self, flight: Flight, now: float) -> None:
        if self.spacing.explains([flight], now):
            return
        if not self._blames_link([flight]) or now - self._slowed_at < MEASURE_SECONDS:
            return
        self._refusals.append(now)
        if len(self._refusals) == MIN_REFUSALS and now - self._refusals[0] < MEASURE_SECONDS:
            self._slow_down(now, is_costly=False)

    def record_loss(self, flights: list[Flight], now: float) -> bool:
        """Record messages that will get no answer on their connection. Return True if that slows the pace."""
        if self.spacing.explains(flights, now):
            return True
        return self._blames_link(flights) and self._slow_down(now, is_costly=True)

    def _blames_link(self, flights: Iterable[Flight]) -> bool:
        """Return False if the same topics keep failing while others are spared, as under their own quota."""
        topic_names = set()
        for flight in flights:
            flight.has_failed = True
            topic_names.add(flight.topic_name)
        if topic_names <= self.failed_topics:
            return self._spared <= MAX_SPARED_SHARE * (self._accepted - self._accepted_before)
        if len(self.failed_topics) > MAX_FAILED_TOPICS:
            self.failed_topics.clear()
        self.failed_topics |= topic_names
        self._accepted_before = self._accepted
        self._spared = 0
        return True

    def _slow_down(self, now: float, is_costly: bool) -> bool:
        if not self.may_slow_down or now - self._accepted_at > OUTAGE_SECONDS:
            return False
        self.spacing.end()
        measured = self._measure(MEASURE_SECONDS if is_costly else RECENT_SECONDS)
        is_first = self._measured == inf
        is_similar = 1 / SIMILAR_RATIO < measured / self._measured < SIMILAR_RATIO
        if self._is_rough and is_similar:  # a rate that is doubling gives the worse measurement
            measured = self._measured
        self._measured = min(measured, self.rate)
        if is_costly and is_similar and not self._is_rough:
            if self._busy_seconds >= RETURN_SECONDS:  # a link that keeps breaking fails at any pace
                self._return_seconds = min(3 * self._return_seconds, MAX_RETURN_SECONDS)
        else:
            self._return_seconds = RETURN_SECONDS
        self._is_rough = is_first
        self._busy_seconds = 0.0
        self._slowed_at = now
        self._undo_rate = self.rate
        self.may_slow_down = False
        self._set_rate((1 - MARGIN) * self._measured)
        return True

    def _measure(self, seconds: float) -> float:
        """Return the best recent rate, since a refusal holds its topic up and so lowers the latest."""

        def count_before(moment: float) -> int:
            return next((count for time, count in self._samples if time >= moment), self._accepted)

        recent = [sample for sample in self._samples if sample[0] >= self._accepted_at - seconds]
        return max(count_before(time + MEASURE_SECONDS) - count for time, count in recent) / MEASURE_SECONDS

    # ---- recovering

    def tick(self, now: float) -> None:
        """Raise, restore or forget the pace. Call this several times a second while connected."""
        seconds = min(now - self._ticked_at, MEASURE_SECONDS)
        self._ticked_at = now
        if self._undo_rate is not None and now - self._slowed_at > CONFIRM_SECONDS:
            self._measured = self._undo_rate
            self._set_rate(self._undo_rate)
            self._undo_rate = None
        elif now - max(self._slowed_at, self._recovered_at) > FORGET_SECONDS:
            self.forget()
        elif self._is_busy and self.is_slowed:
            self._busy_seconds += seconds
            if not self._is_rough:
                progress = self._busy_seconds / self._return_seconds - 1
                self._set_rate(self._measured * (1 + MARGIN * progress**3))
            elif self._undo_rate is None:
                self._set_rate(self.rate * 2**seconds)
        self._is_busy = False

    def forget(self) -> None:
        """Return to full speed, because the failures are old or had another cause."""
        self.failed_topics.clear()
        self.closes_at_limit = False
        self._measured = inf
        self._set_rate(self._maximum)

    def _set_rate(self, rate: float) -> None:
        self.rate = min(max(rate, MIN_RATE), self._maximum)
        self.is_limited = self.rate < inf
