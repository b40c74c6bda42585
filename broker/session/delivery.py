"""Delivery: one outgoing message of a session, and its acknowledgement states."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Final

from broker.packet.enums import PacketType
from broker.packet.message import Message


class DeliveryState(IntEnum):
    """What an outbound message waits for."""

    QUEUED = 0
    WAIT_PUBACK = 1
    WAIT_PUBREC = 2
    WAIT_PUBCOMP = 3
    DONE = 4


WAIT_PUBACK: Final = DeliveryState.WAIT_PUBACK  # read for each message
WAIT_PUBREC: Final = DeliveryState.WAIT_PUBREC
DONE: Final = DeliveryState.DONE
# Every legal step; all else is a ProtocolError. A PUBACK or PUBREC of 0x80 or more ends it at once.
TRANSITIONS: Final = {
    (DeliveryState.WAIT_PUBACK, PacketType.PUBACK): DeliveryState.DONE,  # QoS 1 [4.3.2]
    # QoS 2 [4.3.3]: we answer PUBREL
    (DeliveryState.WAIT_PUBREC, PacketType.PUBREC): DeliveryState.WAIT_PUBCOMP,
    (DeliveryState.WAIT_PUBCOMP, PacketType.PUBREC): DeliveryState.WAIT_PUBCOMP,  # PUBREC again: PUBREL again
    (DeliveryState.WAIT_PUBCOMP, PacketType.PUBCOMP): DeliveryState.DONE,
}


@dataclass(slots=True, eq=False, init=False)
class Delivery:
    """One QoS 1 or 2 message on its way to one session.

    *shared_filter* is the full filter of the shared subscription that chose this session, or empty.
    *holds_slot* says that it holds a slot of the current connection's Receive Maximum, *from_subscribe* that
    it is a retained message which a SUBSCRIBE asked for: then *retain* holds for every version.
    *record*, *row_id* and *batch* are what a durable store knows it by; the batch is that of its last change.
    """

    message: Message
    qos: int
    retain: bool
    subscription_ids: tuple[int, ...]
    shared_filter: str
    packet_id: int
    state: DeliveryState
    holds_slot: bool
    from_subscribe: bool
    record: Any
    row_id: int
    batch: int
    sequence: int  # of all that its session was ever sent

    def __init__(  # by hand, as in Publish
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

    @property
    def can_join_run(self) -> bool:
        """Whether a SentRun can say all there is to know of it."""
        more = self.retain or self.subscription_ids or self.shared_filter or self.record
        return self.qos == 1 and not more and self.message.expires_at is None

    def revoke(self) -> None:
        """The store has refused its message: it is not delivered, unless it was sent already."""
        if self.record is not None:
            self.record.session.revoke(self)
