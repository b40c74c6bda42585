"""Handles successful PUBACK packets from subscribers.

A run has consecutive Packet Identifiers, so acknowledgements that arrive in order are checked with a single
comparison of bytes. Messages that were sent individually are looked up one by one. Acknowledgements with a
Reason Code or an unexpected identifier are left to the handlers.
"""

from __future__ import annotations

from typing import Final

from broker.core.state import Core
from broker.mqtt.client import Client
from broker.mqtt.fastlane.current_read import CurrentRead
from broker.mqtt.fastlane.runs import (
    ACK_BYTES,
    count_acknowledged,
)
from broker.mqtt.gate import PUBACK
from broker.session import sending
from broker.session.delivery import WAIT_PUBACK, Delivery
from broker.session.session import Session

WORK_PER_ACK: Final = 20


class AckPath:
    """Completes in-flight messages. Shared by all clients."""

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
                offset = self._consume_individual(client, session, data, offset)
            if offset in (start, size) or client.is_closing:
                return offset

    def consume_run_pubacks(self, client: Client, session: Session, data: bytes, offset: int) -> int:
        """Like `consume_pubacks`, but only for messages in runs, which need no work allowance."""
        start = offset
        last_offset = len(data) - ACK_BYTES
        while offset <= last_offset and (run := session.inflight.qos1_runs) is not None:
            count = count_acknowledged(data, offset, run)
            if not count:
                break
            session.complete_qos1_run(count)
            offset += ACK_BYTES * count
        if offset > start:
            self._resume_sending(client, session, (offset - start) // ACK_BYTES)
        return offset

    def _resume_sending(self, client: Client, session: Session, completed_count: int) -> None:
        """Count the acknowledgements that completed messages in runs, and use the freed slots."""
        self._stats.messages_received += completed_count
        sending.send_pending(session)
        client.output.resume_retained_feeds()
        if session.state_recorder is not None:
            self._journal.close_if_delivered()

    def _consume_individual(self, client: Client, session: Session, data: bytes, offset: int) -> int:
        """Handle the PUBACK packets for messages that are not part of a run."""
        read = self._read
        size = len(data)
        start = offset
        source = session.optional.source
        completed: list[Delivery] = []  # for the source, which is told of them together
        while offset + ACK_BYTES <= size and data[offset] == PUBACK and data[offset + 1] == 2:
            if read.work_left <= 0 or client.close_reason is not None:
                break
            delivery = session.inflight.entries.get(data[offset + 2] << 8 | data[offset + 3])
            if delivery is None or delivery.state is not WAIT_PUBACK:
                break
            session.abandon(delivery)
            if source is not None:
                completed.append(delivery)
            read.work_left -= WORK_PER_ACK
            offset += ACK_BYTES
        if offset > start:
            if session.has_unsent():
                sending.send_pending(session)
            if source is not None:
                source.acknowledged_run(completed)
            self._stats.messages_received += (offset - start) // ACK_BYTES
            client.output.resume_retained_feeds()
            self._journal.close_if_delivered()
        return offset
