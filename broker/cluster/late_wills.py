"""Keeps a retained QoS 0 status, such as `online`, from being followed by an older will.

A will goes through the log. The status is delivered at once, and the log gets a second entry that only
retains it. A node that lags can therefore deliver the status first. If that node then routes a will on the
same topic, it also routes the entries of the values that were *ahead* of the log. The log's order then
decides the last word, and nothing waits for NATS.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass

from broker.cluster.entries import DIRECT, KEEP, WILL
from broker.cluster.lease import Lease
from broker.errors import MqttError
from broker.runtime.timing import sleep

FORGET_SECONDS = 1.0


@dataclass(slots=True)
class Ahead:
    """The values of one topic that this node has delivered, and whose entries it may not have applied."""

    count: int = 0
    round: int = 0
    has_late_will: bool = False


class LateWills:
    """*catch_up* waits until this node has applied every entry that it has written or heard of."""

    def __init__(self, lease: Lease, catch_up: Callable[[], Awaitable[None]]) -> None:
        self._lease = lease
        self._catch_up = catch_up
        self._round = 0
        self._is_forgetting = False
        self.ahead: dict[str, Ahead] = {}  # by topic

    def reset(self) -> None:
        self.ahead.clear()
        self._is_forgetting = False

    def note_live(self, topic_name: str) -> None:
        """Record that a retained QoS 0 message is being delivered."""
        values = self.ahead.get(topic_name)
        if values is None:
            values = self.ahead[topic_name] = Ahead()
        values.count += 1
        values.round = self._round
        if not self._is_forgetting:
            self._is_forgetting = True
            self._lease.spawn(self._forget())

    def must_repeat(self, topic_name: str, flags: int) -> bool:
        """Take note of an entry of the log. Return True if its value must be delivered again."""
        values = self.ahead.get(topic_name)
        if values is None:
            return False
        if flags & WILL:
            values.has_late_will = True
        if flags & (KEEP | DIRECT) != KEEP:
            return False
        values.count -= 1
        if not values.count:
            del self.ahead[topic_name]
        return values.has_late_will

    async def _forget(self) -> None:
        """Remove the values whose entries came before the live copy, as they usually do on other nodes."""
        while self.ahead:
            self._round += 1
            with suppress(MqttError):  # the node reports outages
                await self._catch_up()
            self.ahead = {name: each for name, each in self.ahead.items() if each.round == self._round}
            if self.ahead:
                await sleep(FORGET_SECONDS)
        self._is_forgetting = False
