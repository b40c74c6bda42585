"""Delivery: one outgoing message of a session, and its acknowledgement states."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Final

from broker.packet.enums import PacketType
from broker.packet.message import Message


class State(IntEnum):
    """What an outbound message waits for."""

    QUEUED = 0
    WAIT_PUBACK = 1
    WAIT_PUBREC = 2
    WAIT_PUBCOMP = 3
    DONE = 4


WAIT_PUBACK: Final = State.WAIT_PUBACK  # read for each message
WAIT_PUBREC: Final = State.WAIT_PUBREC
DONE: Final = State.DONE
# Every legal step; all else is a ProtocolError. A PUBACK or PUBREC of 0x80 or more ends it at once.
NEXT: Final = {
    (State.WAIT_PUBACK, PacketType.PUBACK): State.DONE,  # QoS 1 [4.3.2]
    (State.WAIT_PUBREC, PacketType.PUBREC): State.WAIT_PUBCOMP,  # QoS 2 [4.3.3]: we answer PUBREL
    (State.WAIT_PUBCOMP, PacketType.PUBREC): State.WAIT_PUBCOMP,  # PUBREC again: PUBREL again
    (State.WAIT_PUBCOMP, PacketType.PUBCOMP): State.DONE,
}


@dataclass(slots=True, eq=False, init=False)
class Delivery:
    """One QoS 1 or 2 message on its way to one session.

    *share* is the full filter of the shared subscription that chose this session, or empty.
    *counted* says that it holds a slot of the current connection's Receive Maximum, *requested* that
    it is a retained message which a SUBSCRIBE asked for: then *retain* holds for every version.
    *record*, *row* and *batch* are what a durable store knows it by; the batch is that of its last change.
    """

    message: Message
    qos: int
    retain: bool
    identifiers: tuple[int, ...]
    share: str
    packet_id: int
    state: State
    counted: bool
    requested: bool
    record: Any
    row: int
    batch: int
    number: int  # of all that its session was ever sent

    def __init__(  # by hand, as in Publish
        self,
        message: Message,
        qos: int,
        retain: bool,
        identifiers: tuple[int, ...] = (),
        share: str = "",
        packet_id: int = 0,
        state: State = State.QUEUED,
        counted: bool = False,
        requested: bool = False,
        number: int = 0,
    ) -> None:
        self.message = message
        self.qos = qos
        self.retain = retain
        self.identifiers = identifiers
        self.share = share
        self.packet_id = packet_id
        self.state = state
        self.counted = counted
        self.requested = requested
        self.record = None
        self.row = 0
        self.batch = 0
        self.number = number

    @property
    def plain(self) -> bool:
        """Whether a SentRun can say all there is to know of it."""
        more = self.retain or self.identifiers or self.share or self.record
        return self.qos == 1 and not more and self.message.expires_at is None

    def revoke(self) -> None:
        """The store has refused its message: it is not delivered, unless it was sent already."""
        if self.record is not None:
            self.record.session.revoke(self)
