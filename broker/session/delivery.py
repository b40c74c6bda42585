"""Delivery: one outgoing message of a session, and its acknowledgement states.

QoS 1 [MQTT5 4.3.2]: QUEUED -> WAIT_PUBACK -> DONE
QoS 2 [MQTT5 4.3.3]: QUEUED -> WAIT_PUBREC -> WAIT_PUBCOMP -> DONE
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import Final, Protocol

from broker.packet.enums import PacketType
from broker.packet.message import Message


class DeliveryState(IntEnum):
    """The progress of a delivery. The values are part of the store format."""

    QUEUED = 0
    WAIT_PUBACK = 1
    WAIT_PUBREC = 2
    WAIT_PUBCOMP = 3
    DONE = 4


# Module constants are faster to look up than enum members.
QUEUED: Final = DeliveryState.QUEUED
WAIT_PUBACK: Final = DeliveryState.WAIT_PUBACK
WAIT_PUBREC: Final = DeliveryState.WAIT_PUBREC
WAIT_PUBCOMP: Final = DeliveryState.WAIT_PUBCOMP
DONE: Final = DeliveryState.DONE

# The routed topic of a delivery that was stored without it, as by 0.6.0. No Topic Name has a wildcard.
UNKNOWN_TOPIC: Final = "#"

# Any other acknowledgement is a protocol error. A first PUBREC with a failure code leads to DONE instead.
TRANSITIONS: Final = {
    (WAIT_PUBACK, PacketType.PUBACK): DONE,
    (WAIT_PUBREC, PacketType.PUBREC): WAIT_PUBCOMP,  # the broker sends PUBREL
    (WAIT_PUBCOMP, PacketType.PUBREC): WAIT_PUBCOMP,  # the broker repeats PUBREL
    (WAIT_PUBCOMP, PacketType.PUBCOMP): DONE,
}


class DeliveryRecorder(Protocol):
    """Keeps the row of a stored delivery up to date. `SessionRecord` documents the methods."""

    id: int

    def update_delivery(self, delivery: Delivery) -> int: ...

    def uncommitted_batch(self, delivery: Delivery) -> int: ...

    def delete_delivery(self, delivery: Delivery) -> int: ...

    def revoke_delivery(self, delivery: Delivery) -> None: ...


@dataclass(slots=True, eq=False, init=False)
class Delivery:
    """A message on its way to one session. QoS 0 messages need a Delivery only while they are queued."""

    message: Message
    size: int  # that of the message
    qos: int
    retain: bool
    subscription_ids: tuple[int, ...]
    shared_filter: str  # the full "$share/..." filter that chose this session, or ""
    packet_id: int  # 0 while queued, unless the delivery is numbered; see numbering.py
    state: DeliveryState
    holds_slot: bool  # counts toward the current connection's Receive Maximum
    from_subscribe: bool  # a retained message sent for a SUBSCRIBE, so `retain` applies to MQTT 3 too
    record: DeliveryRecorder | None  # None if the delivery is not stored
    row_id: int
    batch: int  # the journal batch of the latest change
    sequence: int  # position in the session's sending order
    is_shared: bool  # the memory budget counts its content once for all holders
    is_topic_unknown: bool  # see UNKNOWN_TOPIC
    may_be_unsent: bool  # restored after a crash, before which it may only have been numbered

    # Written out because mypyc does not compile a generated __init__.
    def __init__(
        self,
        message: Message,
        qos: int,
        retain: bool,
        subscription_ids: tuple[int, ...] = (),
        shared_filter: str = "",
        packet_id: int = 0,
        state: DeliveryState = DeliveryState.QUEUED,
        holds_slot: bool = False,
        from_subscribe: bool = False,
        sequence: int = 0,
    ) -> None:
        self.message = message
        self.size = message.size
        self.qos = qos
        self.retain = retain
        self.subscription_ids = subscription_ids
        self.shared_filter = shared_filter
        self.packet_id = packet_id
        self.state = state
        self.holds_slot = holds_slot
        self.from_subscribe = from_subscribe
        self.record = None
        self.row_id = 0
        self.batch = 0
        self.sequence = sequence
        self.is_shared = False
        self.is_topic_unknown = False
        self.may_be_unsent = False

    @property
    def published_topic(self) -> str:
        """The topic before `on_publish_deliver` changed it. Permissions refer to this one."""
        return (self.message.original or self.message).topic_name

    @property
    def stored_topic(self) -> str:
        """The stored form of `published_topic`: empty if no hook has changed it, or UNKNOWN_TOPIC."""
        original = self.message.original
        if original is not None and original.topic_name != self.message.topic_name:
            return original.topic_name
        return UNKNOWN_TOPIC if self.is_topic_unknown else ""

    def restore_topic(self, stored_topic: str) -> None:
        """Reverse `stored_topic`."""
        message = self.message
        if stored_topic == UNKNOWN_TOPIC:
            self.is_topic_unknown = True
        elif stored_topic and message.original is None:
            message.original = message.with_(topic_name=stored_topic)

    @property
    def can_join_run(self) -> bool:
        """True if a SentRun can represent this delivery without losing information."""
        if self.retain or self.subscription_ids or self.shared_filter or self.record is not None:
            return False
        return self.qos == 1 and self.message.expires_at is None and not self.is_topic_unknown

    def revoke(self) -> None:
        """Cancel this delivery, unless it was already sent, because its message could not be stored."""
        if self.record is not None:
            self.record.revoke_delivery(self)


def parse_identifiers(column: str) -> tuple[tuple[int, ...], str]:
    """Return the Subscription Identifiers and the `stored_topic` in that column of a `delivery` row."""
    numbers, separator, stored_topic = column.partition(";")
    identifiers = tuple(map(int, numbers.split(","))) if numbers else ()
    return identifiers, stored_topic if separator else UNKNOWN_TOPIC
