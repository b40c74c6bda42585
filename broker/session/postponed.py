"""A delivery in memory whose row is postponed. See store/postponed.py."""

from __future__ import annotations

from typing import Protocol

from broker.packet.message import Message
from broker.session.delivery import WAIT_PUBCOMP, Delivery, DeliveryRecorder, DeliveryState
from broker.store.budget import CLIENT_RESERVE_BYTES
from broker.store.journal import Journal


class DeliveryWriter(DeliveryRecorder, Protocol):
    """The part of `SessionRecord` that writes the row."""

    journal: Journal

    def write_delivery(self, delivery: Delivery, is_new: bool = True) -> None: ...


class PostponedDelivery:
    """Stands in for the delivery's recorder until the row is written. Implements `postponed.Holder` too.

    The packet ID of a QoS 2 message must be stored before the client sees it. If a crash made the broker
    reuse it, the client would discard another message as a duplicate. A *placeholder* therefore stores the
    ID without the content, in the state in which a restarted broker sends only PUBREL.
    """

    __slots__ = ("_delivery", "_placeholder", "_record", "id")

    def __init__(self, record: DeliveryWriter, delivery: Delivery) -> None:
        self.id = record.id
        self._record = record
        self._delivery = delivery
        self._placeholder: Delivery | None = None
        record.journal.identify(delivery.message)
        record.journal.postponed.adjust(self, 1, delivery.size)

    def update_delivery(self, delivery: Delivery) -> int:
        journal = self._record.journal
        if delivery.qos == 1:  # see `SessionRecord.add_delivery` for a batch of 0
            return 0 if delivery.batch or journal.failure is not None else journal.pending_batch
        if self._placeholder is not None:
            return self.uncommitted_batch(delivery)
        placeholder = Delivery(Message(delivery.message.topic_name, qos=2), 2, False)
        placeholder.row_id = delivery.row_id
        placeholder.packet_id = delivery.packet_id
        placeholder.state = WAIT_PUBCOMP
        self._placeholder = placeholder
        self._record.write_delivery(placeholder)
        delivery.batch = journal.open_batch
        return self._record.update_delivery(placeholder)

    def uncommitted_batch(self, delivery: Delivery) -> int:
        return self._record.uncommitted_batch(delivery)

    def delete_delivery(self, delivery: Delivery) -> int:
        self._record.journal.postponed.adjust(self, -1, -delivery.size)
        delivery.record = None
        return 0 if self._placeholder is None else self._record.delete_delivery(self._placeholder)

    def revoke_delivery(self, delivery: Delivery) -> None:
        """Do nothing, because no commit can have failed for it."""

    def write_next(self) -> bool:
        journal = self._record.journal
        delivery = self._delivery
        if journal.must_postpone(delivery.message, CLIENT_RESERVE_BYTES):
            return False
        journal.postponed.adjust(self, -1, -delivery.size)
        self._record.write_delivery(delivery, is_new=self._placeholder is None)
        if self._placeholder is not None:
            journal.remove_reference(self._placeholder.message)
        if delivery.state is DeliveryState.QUEUED:
            delivery.batch = 0  # its publisher has been acknowledged
        return True
