"""QoS 1 in the fast lane: packets to all who get them, and their PUBACKs to the publisher."""

from __future__ import annotations

from typing import Any

from broker.mqtt.client import Client
from broker.mqtt.fastlane.recipients import AckedRecipients
from broker.mqtt.fastlane.runs import MixedRun, UniformRun
from broker.mqtt.state import MqttState
from broker.packet.raw import convert_publishes
from broker.session.runs import SentRun
from broker.session.session import Session


class Qos1Path:
    """One for all clients, as the FastLane."""

    def __init__(self, core: MqttState) -> None:
        self._budget = core.budget
        self._clock = core.clock
        self._journal = core.journal
        self._stats = core.stats
        self._overhead = core.sessions.context.overhead

    def has_room(self, recipients: AckedRecipients, size: int) -> bool:
        """Whether packets of a read, *size* bytes at most, may be sent now: `audience.room` says how many."""
        budget = self._budget
        return recipients.update_free_slots(size, budget.pressure_from - budget.used, self._overhead)

    def send_pubacks(self, client: Client, answer: bytes, stored: Any) -> None:
        """PUBACKs, which wait until the messages are *stored*, unless that is None."""
        count = len(answer) // 4
        if stored is not None or client.output.backpressure.gate:
            after = 0 if stored is None else self._journal.require_commit(-1)
            client.output.put_after_commit(after, answer, stored, count)
        else:
            client.output.put_control(answer, count)

    def resume_after_acks(self, client: Client, session: Session, count: int) -> None:
        """*client* has acknowledged *count* messages of runs for good: what waited may go on."""
        if count == 1:  # who gets a message now and then: most of them
            session.release_empty_inflight()
        session.send_pending()
        self._stats.messages_received += count
        client.output.resume_retained_feeds()

    def forward(self, recipients: AckedRecipients, stretch: MixedRun | UniformRun) -> Any:
        """A *stretch* to all of *recipients*, who have room; gives what was stored of it, or None."""
        stored: Any = None
        count, is_v5, now = stretch.count, stretch.is_v5, self._clock()
        made: dict[tuple[bool, int], bytes] = {}  # for those that are to get the same
        for member in recipients.acked_members:
            state = member.session.state_recorder
            if member.must_queue:
                queued = stretch.to_queued_run(self._overhead)
                if state is not None:
                    queued.stored_part = state.add_run(queued, stored)
                    stored = queued.stored_part.stored_run
                member.session.enqueue_run(queued)
                continue
            first = member.session.inflight.next_packet_id()
            packets = made.get((is_v5, first))
            if packets is None:
                packets = made[is_v5, first] = stretch.with_packet_ids(is_v5, first)
            cost = len(packets) + count * self._overhead
            # With the properties, whatever the client is told now: it may come back as one of 5.0.
            run = SentRun(first, count, packets, cost, stretch.client_id, is_v5, now)
            if state is not None:
                run.stored_part = state.add_run(stretch.to_queued_run(self._overhead), stored, first)
                stored = run.stored_part.stored_run
            if member.is_v5 != is_v5:
                rewritten = made.get((member.is_v5, first)) or convert_publishes(
                    packets, is_v5, 1, member.is_v5, 1
                )
                packets = made[member.is_v5, first] = rewritten
            member.session.track_sent_run(run)
            member.output.put(packets, count)
        for member in recipients.qos0_members:
            member.output.put(stretch.as_qos0(member.is_v5), count)
        stats = self._stats
        stats.publish_received += count
        stats.messages_received += count
        stats.publish_sent += count * (len(recipients.members) - recipients.queuing_count)
        return stored
