"""What a runner needs from a broker: its own, a remote pybroker, or any other."""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from math import inf
from typing import Protocol

from broker.embedding.program import AddedProperty
from broker.packet.message import Arrival, Message
from broker.queues.handlers.reports import CROWDING, RECALL, REJECT_UP_TO, REJECTED_BY_OPERATOR, WorkerReport

PRIVATE_FIELDS = frozenset({"sender-qos", "sender-retain", "may-share", "microseconds", CROWDING})


def _as_published(message: Message, fields: Mapping[str, str]) -> Message:
    """Return a copy with the publisher's flags, in which no property of the broker hides one of its own."""
    pairs = message.properties["user_property"]
    own = pairs[: -len(fields)]
    hidden = PRIVATE_FIELDS.union(name for name, _ in own) if own else PRIVATE_FIELDS
    added = [AddedProperty(pair) for pair in pairs[-len(fields) :] if pair[0] not in hidden]
    return Message(
        message.topic_name,
        message.payload,
        int(fields.get("sender-qos", message.qos)),
        "sender-retain" in fields,
        {**message.properties, "user_property": own + added},
        expires_at=message.expires_at,
    )


def _read_arrival(fields: Mapping[str, str]) -> datetime:
    if not fields:
        return datetime.now(UTC)
    return datetime.fromtimestamp(
        (int(fields["timestamp"]) * 1000 + int(fields.get("microseconds", 0))) / 1e6, UTC
    )


class Delivery(ABC):
    """A message that waits for an answer. *fields* are the broker's User Properties."""

    can_be_dead_letter = True  # otherwise `reject` discards it

    def __init__(self, message: Message, fields: Mapping[str, str]) -> None:
        if fields:
            message = _as_published(message, fields)
        self.message = message
        self.offset = int(fields.get("offset", 0))
        self.incident = fields.get("suspect", "")  # names the end of a worker that it may have caused
        self.crashes = int(fields.get("crashes", 0))
        self.is_last_chance = self.crashes > 0 and "may-share" not in fields  # so it needs a call of its own
        self.is_crowding = CROWDING in fields
        self.was_announced = False  # as a suspect, in a batch
        self.is_recall = RECALL in fields  # only asks the worker to reject the message with this offset
        self.last_rejectable_offset = int(fields.get(REJECT_UP_TO, 0))  # or each that fails, up to this one
        self.is_recalled = False
        self.error = ""  # of its latest call
        identity = fields.get("message-id")
        if identity is None:
            identity = f"{fields['epoch']}-{self.offset}" if self.offset else os.urandom(12).hex()
        message.client_id = fields.get("sender", "")
        message.mark = Arrival(identity, _read_arrival(fields), fields.get("sender-user"))
        self.failed_at = inf  # when it last failed, in real time

    @property
    def endangers_queues(self) -> bool:
        """True if the broker needs the room of the finished messages that this one keeps stored."""
        return False

    @property
    def fills_queue(self) -> bool:
        """True if its queue is about to refuse publishers."""
        return False

    @property
    @abstractmethod
    def is_outdated(self) -> bool:
        """True if the message has expired, was deleted, or is going to be delivered again."""

    @abstractmethod
    def discard_if_outdated(self) -> bool:
        """Return True, and forget the message, if it is outdated."""

    def discard_if_unwanted(self) -> bool:
        """Return True, and settle the message, if it is recalled or outdated."""
        if self.is_recalled:
            self.reject(self.error or REJECTED_BY_OPERATOR)
        return self.is_recalled or self.discard_if_outdated()

    @abstractmethod
    def ack(self) -> None: ...

    @abstractmethod
    def reject(self, error: str) -> None:
        """Make the message a dead letter."""

    @abstractmethod
    def give_back(self) -> None:
        """Leave the message to another worker, without counting this delivery."""


class WorkerLink(Protocol):
    """One subscription to a handler's messages. The coroutines raise BrokerError."""

    async def open(self, report: WorkerReport) -> None: ...

    async def receive(self) -> Sequence[Delivery]:
        """Wait for messages. Return none once the link has been closed."""

    async def send(self, report: WorkerReport, is_durable: bool) -> None:
        """With *is_durable*, wait until the report and the earlier answers would outlast this process."""

    async def close(self) -> None: ...
