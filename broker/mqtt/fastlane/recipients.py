"""The subscribers of a topic, their free capacity, and the packets collected for them during a read.

The capacity checks are how the fast lane obeys flow control. It forwards a QoS 1 message only if every
recipient stays within its queue limits and the broker stays below its memory pressure threshold. A message
that could be refused, or could slow its publisher down, therefore always reaches the handlers.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, Generic, TypeVar

from broker.core.router import MAX_OFFLINE_AT_ONCE
from broker.mqtt.client import Client
from broker.mqtt.output import NO_BACKPRESSURE, OutputQueue
from broker.packet.enums import Version
from broker.session import room
from broker.session.context import SessionContext
from broker.session.session import Session
from broker.topic.shared import SharedGroup
from broker.topic.subscription import Subscription

MAX_FANOUT_PACKETS: Final = 200_000  # messages times recipients in one run, to bound its processing time

R = TypeVar("R")


class Recipient:
    """A session, and the connection that it had when the route was cached."""

    __slots__ = ("client", "is_collecting", "is_v5", "must_queue", "output", "pending_packets", "session")

    # These are unset for an offline session, which can only queue QoS 1 messages.
    output: OutputQueue
    is_v5: bool

    def __init__(self, session: Session, client: Client | None) -> None:
        self.session = session
        self.client = client
        if client is not None:
            self.output = client.output
            self.is_v5 = client.version is Version.MQTT_5
        self.pending_packets: list[bytes | memoryview] = []  # QoS 0 only
        self.is_collecting = False  # it was found ready and will be flushed
        self.must_queue = client is None  # QoS 1 messages go to the session's queue instead of the socket

    @property
    def ready(self) -> bool:
        """True if a packet can be sent now without waiting or overtaking a queued QoS 0 message."""
        if self.session.client is not self.client or self.session.queued_qos_0:
            return False
        backpressure = self.output.backpressure
        return not (backpressure.blocked or backpressure.cork_batch or backpressure.gates_qos_0)

    def flush(self) -> None:
        """Move the collected QoS 0 packets to the output queue. The caller updates the statistics."""
        self.is_collecting = False
        pending = self.pending_packets
        if pending:
            packets = pending[0] if len(pending) == 1 else b"".join(pending)
            pending.clear()
            self.output.put(packets, 0)

    def free_slots(self, total_bytes: int) -> int:
        """Return how many QoS 1 messages of *total_bytes* together fit, and update `must_queue`."""
        session = self.session
        if session.client is not self.client:
            return 0
        self.must_queue = self.client is None or session.has_unsent()
        if not self.must_queue and (
            self.output.gate or (self.output.backpressure is not NO_BACKPRESSURE and not self.ready)
        ):
            return 0
        return room.capacity(session, total_bytes)


class Qos0Recipients:
    """The recipients of QoS 0 messages, grouped by whether they use the publisher's packet format."""

    __slots__ = (
        "append_other_version",
        "append_same_version",
        "checked_in_pass",
        "collected",
        "members",
        "size",
    )

    def __init__(self, members: Iterable[Recipient], is_v5: bool) -> None:
        self.members = tuple(members)
        self.size = len(self.members)
        self.append_same_version = tuple(
            member.pending_packets.append for member in self.members if member.is_v5 == is_v5
        )
        self.append_other_version = tuple(
            member.pending_packets.append for member in self.members if member.is_v5 != is_v5
        )
        self.checked_in_pass = 0  # the latest pass of `Qos0Path` that found all members ready
        self.collected = 0  # messages in that pass


class AckedRecipients:
    """The recipients of QoS 1 messages, and the packets collected for them."""

    __slots__ = (
        "acked_members", "free_slots", "has_durable_member", "heads", "is_collecting", "is_disjoint",
        "members", "qos0_members", "queuing_count", "shared_filters", "tails",
    )  # fmt: skip

    def __init__(self, grants: list[tuple[Recipient, int]], is_disjoint: bool) -> None:
        """*grants* pairs each recipient with its subscription's QoS."""
        self.members = tuple(member for member, _ in grants)
        self.qos0_members = tuple(member for member, granted in grants if not granted)
        self.acked_members = tuple(member for member, granted in grants if granted)
        # No member is in another list, so this list can collect alongside others without reordering.
        self.is_disjoint = is_disjoint

        self.is_collecting = False
        self.heads: list[bytes] = []
        self.tails: list[bytes] = []
        self.shared_filters: dict[int, str] | None = None  # see `SentRun.shared_filters`

        # Set by `update_free_slots`.
        self.free_slots = 0
        self.queuing_count = 0
        self.has_durable_member = False

    def update_free_slots(self, total_bytes: int, context: SessionContext) -> bool:
        """Compute how many messages of *total_bytes* together fit every member. Return False if none do."""
        for member in self.qos0_members:
            if not member.ready:
                return False
        slots = total_bytes  # more than the number of messages
        if self.acked_members:
            member_count = len(self.acked_members)
            bytes_per_member = (context.budget.pressure_from - context.budget.used) // member_count
            slots = (bytes_per_member - total_bytes) // (context.overhead or 1)
            fanout_slots = MAX_FANOUT_PACKETS // member_count or 1
            if fanout_slots < slots:
                slots = fanout_slots
            self.queuing_count = 0
            self.has_durable_member = False
            for member in self.acked_members:
                member_slots = member.free_slots(total_bytes)
                if member_slots < slots:
                    slots = member_slots
                if member.must_queue:
                    self.queuing_count += 1
                if member.session.state_recorder is not None:
                    self.has_durable_member = True
        self.free_slots = slots
        return slots > 0


class Rotation(Generic[R]):
    """The recipients of a topic whose only subscriber is a shared group. They differ for each message.

    If the next member is not ready, the message is left to the handlers, which look for another.
    """

    __slots__ = ("group", "topic_filter", "turns")

    def __init__(self, group: SharedGroup[Any], topic_filter: str, turns: list[tuple[R, int]]) -> None:
        self.group = group
        self.topic_filter = topic_filter  # including the "$share/" prefix
        self.turns = turns  # see `SharedGroup.rotation`


def find_eligible_sessions(
    subscriptions: Iterable[Subscription], qos: int
) -> list[tuple[Session, Client | None, int]] | None:
    """Return the session, client and QoS of each subscription, or None if any of them needs the handlers."""
    eligible: list[tuple[Session, Client | None, int]] = []
    offline_count = 0
    for subscription in subscriptions:
        session = subscription.subscriber
        options = subscription.options
        if not isinstance(session, Session):
            return None
        client = session.client
        if client is None and not (qos and options.qos) and not session.context.queue_qos_0:
            continue
        if options.identifiers or options.no_local:
            return None
        if isinstance(client, Client) and not client.needs_own_encoding:
            eligible.append((session, client, options.qos))
        elif client is None and qos == 1 and options.qos and offline_count < MAX_OFFLINE_AT_ONCE:
            offline_count += 1
            eligible.append((session, None, options.qos))
        else:
            return None
    # Capacity and ordering are computed for one copy of a message per session.
    distinct_sessions = {session for session, _, _ in eligible}
    return eligible if len(distinct_sessions) == len(eligible) else None
