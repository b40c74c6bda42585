"""Decide when a message that the remote broker did not accept is sent again, and when it is set aside.

A failure alone does not show whether the message or the remote broker is at fault. The message therefore
blocks only its own topic, which keeps that topic in order, and other messages supply the evidence. It is set
aside only if the remote broker has accepted a later message and still fails on this one. During an outage
nothing is accepted, so nothing is set aside. If no other topic has traffic, a *probe* supplies the evidence:
the next message of the blocked topic.
"""

from __future__ import annotations

from bisect import insort
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, NamedTuple

from broker.bridge.pace import Pace
from broker.bridge.progress import Flight, Stage
from broker.errors import ReasonCode
from broker.runtime.backoff import Backoff

PATIENCE_SECONDS: Final = 10.0
QUOTA_PATIENCE_SECONDS: Final = 300.0
MIN_FAILURES: Final = 2
MIN_LOSSY_FAILURES: Final = 5  # while other messages fail through no fault of their own
PACED_DELAY_SECONDS: Final = 0.1  # the first delay if the pace has been lowered instead
MAX_DELAY_SECONDS: Final = 5.0
MAX_IDLE_DELAY_SECONDS: Final = 60.0  # for a message that ends the connection and delays no other
VERDICT_SECONDS: Final = 60.0  # how long the failures of a topic count for its next message
MAX_VERDICTS: Final = 1000
MAX_COSTLY_VERDICTS: Final = 3  # after this many, the messages of a topic are not tried for VERDICT_SECONDS
MAX_WAITING_MESSAGES: Final = 1000  # above this, one new message is tried in each MAX_DELAY_SECONDS
MAX_WAITING_BYTES: Final = 64 << 20  # above this, none is
MIN_WAITING_MESSAGES: Final = 10  # may wait whatever their size


class Failure(Enum):
    FINAL = auto()  # the remote broker says that the message is at fault
    QUOTA = auto()
    REFUSAL = auto()  # with any other Reason Code
    DISCONNECTION = auto()
    SILENCE = auto()


COSTLY_FAILURES: Final = (Failure.DISCONNECTION, Failure.SILENCE)  # each ends a connection
FAILURE_BY_CODE: Final[dict[int | None, Failure]] = {
    ReasonCode.NOT_AUTHORIZED: Failure.FINAL,
    ReasonCode.TOPIC_NAME_INVALID: Failure.FINAL,
    ReasonCode.PACKET_TOO_LARGE: Failure.FINAL,
    ReasonCode.PAYLOAD_FORMAT_INVALID: Failure.FINAL,
    ReasonCode.MESSAGE_RATE_TOO_HIGH: Failure.QUOTA,
    ReasonCode.QUOTA_EXCEEDED: Failure.QUOTA,
}


@dataclass(slots=True)
class History:
    """The failures of one message."""

    first_at: float
    last_at: float
    failure: Failure
    reason: str
    count: int = 0
    is_overtaken: bool = False  # a later message of its topic was accepted, so it no longer blocks the topic
    was_probe: bool = False


class Verdict(NamedTuple):
    """Why and when a topic's messages were set aside, with none accepted since."""

    reason: str
    time: float
    lost_connections: int


class Retries:
    """Holds the flights that wait to be sent again. Times are seconds on the broker's clock."""

    def __init__(self, retry_delay: float, pace: Pace) -> None:
        self._pace = pace
        first_delay = min(retry_delay, MAX_DELAY_SECONDS)
        self._backoff = Backoff(first_delay, MAX_DELAY_SECONDS)
        self._paced_backoff = Backoff(min(first_delay, PACED_DELAY_SECONDS), MAX_DELAY_SECONDS)
        self._idle_backoff = Backoff(first_delay, MAX_IDLE_DELAY_SECONDS)
        self.waiting: list[Flight] = []  # in the order of the backlog
        self.histories: dict[Flight, History] = {}
        self.has_changed = False  # set when a topic is blocked or opened; the sender resets it
        self.last_accepted = 0  # the highest `Flight.number` that was accepted
        self._blockers: dict[str, Flight] = {}  # the earliest failed message of each topic
        self._probes: dict[str, float] = {}  # the topics that may send a probe, and until when
        self.verdicts: dict[str, Verdict] = {}  # by topic
        self._last_trial_at = 0.0

    def add_waiting(self, flight: Flight) -> None:
        insort(self.waiting, flight, key=lambda each: each.record.offset)

    def clear(self) -> None:
        self.waiting.clear()
        self.histories.clear()
        self._blockers.clear()
        self._probes.clear()

    def sweep(self, now: float) -> None:
        """Forget old verdicts, and the probes for which no message was found."""
        self.has_changed |= self._pace.spacing.sweep(now)
        if self.verdicts:
            recent = now - VERDICT_SECONDS
            self.verdicts = {name: entry for name, entry in self.verdicts.items() if entry.time > recent}
        for topic_name in [name for name, deadline in self._probes.items() if deadline < now]:
            self.use_probe(topic_name)

    # ---- outcomes

    def fail(self, flight: Flight, failure: Failure, reason: str, now: float, is_short: bool) -> bool:
        """Record a failure, and return True if the message should be set aside.

        *is_short* says that the backlog is running out of room, so it cannot wait long for a quota.
        """
        topic_name = flight.topic_name
        history = self.histories.setdefault(flight, History(flight.sent_at or now, now, failure, reason))
        history.last_at = now
        history.failure = failure
        history.reason = reason
        history.count += 1
        if failure is Failure.FINAL:
            return True
        self.block_topic(flight)
        is_lossy = self._pace.is_lossy(now)
        verdict = self.verdicts.get(topic_name)
        has_verdict = verdict is not None and verdict.reason == reason
        if has_verdict and (history.count > 1 or not is_lossy) and self._accepts_others(topic_name):
            return True
        age = now - history.first_at
        min_failures = MIN_LOSSY_FAILURES if is_lossy else MIN_FAILURES
        is_lasting = history.count >= min_failures and age >= PATIENCE_SECONDS
        may_wait = failure is Failure.QUOTA and not is_short and age < QUOTA_PATIENCE_SECONDS
        is_passed = self.last_accepted > flight.number
        if is_lasting and not may_wait and is_passed and self._accepts_others(topic_name):
            return True
        if self._blockers.get(topic_name) is flight and (is_lasting or failure is Failure.SILENCE):
            # A probe must go soon: after the remote broker has recovered, it would only break the order.
            self._probes[topic_name] = now + MAX_DELAY_SECONDS / 2
            self.has_changed = True
        return False

    def block_topic(self, flight: Flight) -> None:
        """Make the later messages of a topic wait for one that has failed, unless one has overtaken it."""
        blocker = self._blockers.get(flight.topic_name)
        is_first = blocker is None or flight.record.offset < blocker.record.offset
        if is_first and not self.histories[flight].is_overtaken:
            self._blockers[flight.topic_name] = flight
            self.has_changed = True

    def _accepts_others(self, topic_name: str) -> bool:
        """Return False if another topic has begun to fail since the latest accepted message."""
        blockers = self._blockers.items()
        return not any(flight.number > self.last_accepted and name != topic_name for name, flight in blockers)

    def finish(self, flight: Flight, is_accepted: bool) -> None:
        """Forget a message, and open its topic if it has been blocked for no further reason."""
        topic_name = flight.topic_name
        history = self.histories.pop(flight, None)
        if is_accepted and history is not None and history.failure is Failure.DISCONNECTION:
            self._pace.record_innocent(history.last_at)
        blocker = self._blockers.get(topic_name)
        if is_accepted:
            self.verdicts.pop(topic_name, None)
        if blocker is None:
            return
        if blocker is not flight:
            if not is_accepted or flight.record.offset < blocker.record.offset:
                return
            self.histories[blocker].is_overtaken = True
        del self._blockers[topic_name]
        self._probes.pop(topic_name, None)
        self.has_changed = True

    def record_verdict(self, flight: Flight, now: float) -> None:
        """Spare the next messages of a topic the patience that *flight*, which is set aside, has had."""
        history = self.histories.get(flight)
        if history is None or history.is_overtaken or history.failure is Failure.FINAL:
            return
        previous = self.verdicts.get(flight.topic_name)
        lost_connections = 0 if previous is None else previous.lost_connections
        if history.failure in COSTLY_FAILURES:
            lost_connections += 1
        if previous is not None or len(self.verdicts) < MAX_VERDICTS:
            self.verdicts[flight.topic_name] = Verdict(history.reason, now, lost_connections)

    # ---- what may be sent

    def find_final_verdict(self, topic_name: str) -> str:
        """Return why a topic's messages are set aside untried, or "". Each attempt costs a connection."""
        verdict = self.verdicts.get(topic_name)
        return "" if verdict is None or verdict.lost_connections < MAX_COSTLY_VERDICTS else verdict.reason

    def use_probe(self, topic_name: str) -> None:
        if self._probes.pop(topic_name, None) is not None:
            self.has_changed = True

    def is_blocked(self, topic_name: str) -> bool:
        if topic_name in self._pace.spacing.resting:
            return True
        return topic_name in self._blockers and topic_name not in self._probes

    def is_due(self, flight: Flight, now: float, has_followers: bool, is_early: bool) -> bool:
        """Return True if a waiting flight may be sent.

        *has_followers* says that others wait behind it. While the connection *is_early*, other messages go
        before one that may end it.
        """
        if flight.topic_name in self._pace.spacing.resting:
            return False
        history = self.histories.get(flight)
        blocker = self._blockers.get(flight.topic_name)
        if history is not None and (blocker is flight or history.is_overtaken):
            backoff = self._backoff
            is_harmless = not has_followers and self.last_accepted < flight.number
            if history.failure is Failure.DISCONNECTION and is_harmless:
                backoff = self._idle_backoff
            elif history.failure not in COSTLY_FAILURES and self._pace.is_slowed:
                backoff = self._paced_backoff
            delay = backoff.full_delay(history.count)  # each call must give the same answer
            is_postponed = is_early and history.failure in COSTLY_FAILURES
            waits_for_probe = has_followers and flight.topic_name in self._probes
            return now >= history.last_at + delay and not (is_postponed or waits_for_probe)
        if blocker is None or flight.stage is Stage.RELEASED:
            return True
        return flight.topic_name in self._probes and not (history is not None and history.was_probe)

    def record_attempt(self, flight: Flight) -> None:
        """Use up the topic's probe, if the waiting *flight* is sent as one."""
        topic_name = flight.topic_name
        if topic_name in self._probes:
            self.use_probe(topic_name)
            if flight in self.histories and self._blockers[topic_name] is not flight:
                self.histories[flight].was_probe = True

    def admits_new(self, now: float, limit: int) -> int:
        """Return how many messages, up to *limit*, may have their first attempt."""
        count = len(self.waiting)
        if count <= MIN_WAITING_MESSAGES:
            return limit
        if sum(flight.record.size for flight in self.waiting) > MAX_WAITING_BYTES:
            return 0
        if count < MAX_WAITING_MESSAGES:
            return limit
        if now < self._last_trial_at + MAX_DELAY_SECONDS:
            return 0
        self._last_trial_at = now
        return min(limit, 1)
