"""Handles successful PUBACK, PUBREC and PUBCOMP packets from subscribers.

A run has consecutive Packet Identifiers, so acknowledgements that arrive in order are checked with a single
comparison of bytes. Messages that were sent individually are looked up one by one. Acknowledgements with a
Reason Code or an unexpected identifier are left to the handlers.
"""

from __future__ import annotations

from typing import Final

from broker.core.state import Core
from broker.mqtt.client import Client
from broker.mqtt.client_state import Phase
from broker.mqtt.fastlane.current_read import CurrentRead
from broker.mqtt.fastlane.runs import (
    ACK_BYTES,
    PUBACK,
    PUBCOMP,
    PUBREC,
    PUBREL,
    change_ack_type,
    count_acknowledged,
)
from broker.packet.enums import PacketType
from broker.session.delivery import Delivery, DeliveryState
from broker.session.session import Session
from broker.stats import Stats

CONNECTED: Final = Phase.CONNECTED
WORK_PER_ACK: Final = 20
# A client that has had only this many messages frees its in-flight table at once. Others wait for the sweep.
IDLE_CLIENT_MESSAGES: Final = 8
EXPECTED_STATES: Final = {
    PUBACK: DeliveryState.WAIT_PUBACK,
    PUBREC: DeliveryState.WAIT_PUBREC,
    PUBCOMP: DeliveryState.WAIT_PUBCOMP,
}


class AckPath:
    """Advances and completes in-flight messages. Shared by all clients."""

    def __init__(self, core: Core, read: CurrentRead) -> None:
        self._stats = core.stats
        self._journal = core.journal
        self._read = read

    def consume_pubacks(self, client: Client, data: bytes, offset: int) -> int:
        """Handle the PUBACK packets from *offset* on, and return the offset after them."""
        session = client.session
        assert session is not None
        size = len(data)
        while True:  # runs and individual messages may alternate
            start = offset
            offset = self.consume_run_pubacks(client, session, data, offset)
            if offset < size:
                offset = self._consume_individual(client, session, data, offset, PUBACK)
            if offset in (start, size) or client.is_closing:
                return offset

    def consume_run_pubacks(self, client: Client, session: Session, data: bytes, offset: int) -> int:
        """Like `consume_pubacks`, but only for messages in runs, which need no work allowance."""
        start = offset
        last_offset = len(data) - ACK_BYTES
        while offset <= last_offset and (run := session.inflight.qos1_runs) is not None:
            count = count_acknowledged(data, offset, PUBACK, run)
            if not count:
                break
            session.complete_qos1_run(count)
            offset += ACK_BYTES * count
        if offset > start:
            self._resume_sending(client, session, (offset - start) // ACK_BYTES)
        return offset

    def consume_qos2_acks(self, client: Client, data: bytes, offset: int) -> int:
        """Handle the PUBREC or the PUBCOMP packets from *offset* on, and return the offset after them."""
        session = client.session
        if session is None or client.output.backpressure.gate:  # a PUBREL must not overtake the gate
            return offset
        first_byte = data[offset]
        while offset < len(data) and self._read.work_left > 0 and not client.is_closing:
            start = offset
            if first_byte == PUBREC:
                offset = self._consume_run_pubrecs(client, session, data, offset)
            else:
                offset = self._consume_run_pubcomps(client, session, data, offset)
            if offset == len(data) or data[offset] != first_byte:
                break
            offset = self._consume_individual(client, session, data, offset, first_byte)
            if offset == start:
                break
        return offset

    def _consume_run_pubrecs(self, client: Client, session: Session, data: bytes, offset: int) -> int:
        start = offset
        while (runs := session.inflight.qos2_runs) is not None and (run := runs.awaiting_pubrec) is not None:
            count = count_acknowledged(data, offset, PUBREC, run)
            if not count:
                break
            runs.on_pubrec(count)
            offset += ACK_BYTES * count
        if offset > start:
            send_replies(client, self._stats, PUBREL, data[start:offset])
        return offset

    def _consume_run_pubcomps(self, client: Client, session: Session, data: bytes, offset: int) -> int:
        start = offset
        while (runs := session.inflight.qos2_runs) is not None and (run := runs.awaiting_pubcomp) is not None:
            count = count_acknowledged(data, offset, PUBCOMP, run)
            if not count:
                break
            session.complete_qos2_run(count)
            offset += ACK_BYTES * count
        if offset > start:
            self._resume_sending(client, session, (offset - start) // ACK_BYTES)
        return offset

    def _resume_sending(self, client: Client, session: Session, completed_count: int) -> None:
        """Count the acknowledgements that completed messages in runs, and use the freed slots."""
        self._stats.messages_received += completed_count
        if completed_count == 1 and session.inflight.last_packet_id <= IDLE_CLIENT_MESSAGES:
            session.release_empty_inflight()
        session.send_pending()
        client.output.resume_retained_feeds()
        if session.state_recorder is not None:
            self._journal.close_if_delivered()

    def _consume_individual(
        self, client: Client, session: Session, data: bytes, offset: int, first_byte: int
    ) -> int:
        """Handle acknowledgements of one type for messages that are not part of a run."""
        expected_state = EXPECTED_STATES[first_byte]
        read = self._read
        size = len(data)
        start = offset
        source = session.optional.source if first_byte == PUBACK else None
        completed: list[Delivery] = []  # for the source, which is told of them together
        while offset + ACK_BYTES <= size and data[offset] == first_byte and data[offset + 1] == 2:
            if read.work_left <= 0 or client.close_reason is not None:
                break
            delivery = session.inflight.entries.get(data[offset + 2] << 8 | data[offset + 3])
            if delivery is None or delivery.state is not expected_state:
                break
            if first_byte == PUBREC:
                session.acknowledge(delivery.packet_id, PacketType.PUBREC, 0)
            elif source is None:
                session.complete(delivery)
            else:
                session.abandon(delivery)
                completed.append(delivery)
            read.work_left -= WORK_PER_ACK
            offset += ACK_BYTES
        if source is not None and completed:
            if session.has_unsent():
                session.send_pending()
            source.acknowledged_run(completed)
        if offset > start and first_byte == PUBREC:
            send_replies(client, self._stats, PUBREL, data[start:offset])
        elif offset > start:
            self._stats.messages_received += (offset - start) // ACK_BYTES
            client.output.resume_retained_feeds()
            self._journal.close_if_delivered()
        return offset


def send_replies(client: Client, stats: Stats, first_byte: int, acks: bytes) -> None:
    """Count a received packet, and send a reply of type *first_byte*, for each identifier in *acks*."""
    count = len(acks) // ACK_BYTES
    stats.messages_received += count
    if client.phase is CONNECTED:
        client.output.put_control(change_ack_type(first_byte, acks), count)
    client.output.resume_retained_feeds()
