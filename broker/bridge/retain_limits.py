"""Recognize the failures that RETAIN explains, so that neither the link nor each topic is blamed for them.

Some services take only one retained message a second on each topic. Others end the connection at any
retained message, which an MQTT 3.1.1 server cannot announce. Times are seconds on the broker's clock.
"""

from __future__ import annotations

from math import inf
from typing import Final

from broker.bridge.context import RETAIN, BridgeContext
from broker.bridge.progress import Flight
from broker.runtime.diagnostics import quote

SPACING_SECONDS: Final = 1.1  # a second, and room for jitter
QUICK_SECONDS: Final = 0.5
MIN_QUICK_REPEATS: Final = 10  # that were accepted, to show that there is no limit
RELATED_SECONDS: Final = 3.0  # between an accepted message and a failure that it explains
FORGET_SECONDS: Final = 600.0
MAX_TOPICS: Final = 10_000
MIN_PROOFS: Final = 2
MIN_SUSPICIOUS_CLOSES: Final = 3
ADVICE: Final = "set bridges.retain = false if it has no retained messages"


class RetainSpacing:
    """Lets each topic rest after a retained message, once only quick repeats have failed."""

    def __init__(self, context: BridgeContext) -> None:
        self._context = context
        self._accepted_at: dict[str, float] = {}  # when each topic's last accepted message was sent
        self._quick_repeats = 0
        self._began_at: float | None = None
        self._forget_at = -inf
        self.resting: dict[str, float] = {}  # the topics that may not send, and until when

    def record_sent(self, topic_name: str, now: float) -> bool:
        """Return True if the topic of this retained message must now rest."""
        if self._began_at is not None:
            self.resting[topic_name] = now + SPACING_SECONDS
        return self._began_at is not None

    def record_accepted(self, topic_name: str, sent_at: float) -> None:
        if len(self._accepted_at) >= MAX_TOPICS:
            self._accepted_at.clear()
        self._quick_repeats += sent_at - self._accepted_at.get(topic_name, -inf) < QUICK_SECONDS
        self._accepted_at[topic_name] = sent_at

    def explains(self, failed: list[Flight], now: float) -> bool:
        """Return True, and begin the spacing, if a limit on each topic accounts for all these failures."""
        if self._quick_repeats >= MIN_QUICK_REPEATS or not all(map(self._is_repeat, failed)):
            return False
        if self._began_at is None:
            self._began_at = now
            self._forget_at = now + FORGET_SECONDS
            text = (
                "sending one retained message a second on each topic, because the remote broker took no more"
            )
            self._context.warn("spacing", text)
        for flight in failed:
            self.record_sent(flight.topic_name, now)
        return True

    def _is_repeat(self, flight: Flight) -> bool:
        sent_at = flight.sent_at
        if sent_at is None or (self._began_at is not None and sent_at > self._began_at):
            return False
        accepted_at = self._accepted_at.get(flight.topic_name, -inf)
        return flight.record.message.client_id == RETAIN and sent_at - accepted_at < RELATED_SECONDS

    def end(self) -> None:
        """Stop the spacing. The next failures begin it again if it was needed."""
        self._began_at = None

    def sweep(self, now: float) -> bool:
        """Return True if a topic's rest has ended."""
        if now > self._forget_at:
            self._forget_at = now + FORGET_SECONDS
            self._quick_repeats = 0
            self.end()
        count = len(self.resting)
        self.resting = {name: until for name, until in self.resting.items() if until > now}
        return len(self.resting) < count


class RetainSupport:
    """Finds out whether a remote broker that has never acknowledged a retained message forbids them.

    A retained message that ends connections by itself gets one *trial* without the flag. A forbidden topic
    fails that too. After two messages have passed it, the flag is cleared as for Retain Available = 0.
    """

    def __init__(self, context: BridgeContext) -> None:
        self._context = context
        self.is_confirmed = False  # a retained message has been acknowledged
        self.is_forbidden = False
        self.trial: Flight | None = None
        self._proofs = 0
        self._closes = 0  # in a row, each right after a retained message

    def record_close(self, follows_retained: bool) -> None:
        self._closes = self._closes + 1 if follows_retained else 0

    def record_culprit(self, flight: Flight, is_first_time: bool) -> None:
        """Record a retained message that was alone on a connection which the remote broker ended."""
        self.trial = flight if is_first_time and not (self.is_confirmed or self.is_forbidden) else None

    def record_passed_trial(self, flight: Flight) -> None:
        self.trial = None
        self._proofs += 1
        self.is_forbidden = self._proofs >= MIN_PROOFS
        text = f"the remote broker took a message on {quote(flight.topic_name)} only without RETAIN; {ADVICE}"
        self._context.warn("retain", text)

    def describe_problem(self) -> str:
        """Return the predicate of a sentence about the bridge, or ""."""
        if self.is_forbidden:
            return f"clears RETAIN, at which the remote broker disconnects; {ADVICE}"
        if self._closes >= MIN_SUSPICIOUS_CLOSES and not self.is_confirmed:  # QoS 0 allows no trial
            return f"is disconnected by the remote broker after each retained message; {ADVICE}"
        return ""
