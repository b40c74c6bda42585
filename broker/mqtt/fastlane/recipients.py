"""Who gets the messages of a Topic Name, as far as the fast lane can serve them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from broker.mqtt.client import Client
from broker.mqtt.output import NO_BACKPRESSURE, OutputQueue
from broker.packet.enums import Version
from broker.session.session import Session
from broker.topic.subscription import Subscription

# QoS 1 packets that are numbered at a time, one for each member: about 6 ms
MAX_FANOUT_PACKETS: Final = 200_000


class Recipient:
    """A session, the connection that it had then, and what was collected for it of one read.

    One without a connection can only queue QoS 1: it has none of the other fields.
    """

    __slots__ = ("client", "is_collecting", "is_v5", "must_queue", "output", "pending_packets", "session")

    output: OutputQueue  # the same as link, which may be None
    is_v5: bool

    def __init__(self, session: Session, client: Client | None) -> None:
        self.session = session
        self.client = client
        if client is not None:
            self.output = client.output
            self.is_v5 = client.version is Version.MQTT_5
        self.pending_packets: list[bytes | memoryview] = []  # QoS 0 packets
        self.is_collecting = False  # it was found to be ready in this read
        self.must_queue = client is None  # QoS 1 waits in the session

    @property
    def ready(self) -> bool:
        """Whether a packet may be sent without asking anybody."""
        session, waiting = self.session, self.output.backpressure
        if session.client is not self.client or session.optional.queued_qos_0:
            return False
        return not (waiting.blocked or waiting.cork_batch)

    def flush(self) -> None:
        """The QoS 0 packets that were collected are to be sent; whoever collected them counts them."""
        parts = self.pending_packets
        self.is_collecting = False
        if parts:
            packets = parts[0] if len(parts) == 1 else b"".join(parts)
            parts.clear()
            self.output.put(packets, 0)

    def free_slots(self, size: int) -> int:
        """How many QoS 1 messages, *size* bytes in all, it can be sent, or queue."""
        session = self.session
        inflight, context, state = session.inflight, session.context, session.state_recorder
        if session.client is not self.client or (state is not None and not state.supports_runs):
            return 0
        self.must_queue = self.client is None or len(session.queue) > 0 or len(inflight.resend) > 0
        if self.must_queue:
            return session.free_queue_slots(size)
        if inflight.is_shared_empty:
            inflight = session.ensure_inflight()
        if self.output.backpressure is not NO_BACKPRESSURE and (
            not self.ready or self.output.backpressure.gate
        ):
            return 0
        room = (context.maximum_queued_bytes - session.message_bytes - size) // (context.overhead or 1)
        slots, unused = inflight.window - inflight.used_slots, inflight.count_free_ids()
        room = room if room < slots else slots  # `min` takes 150 ns, and this is asked for each read
        return room if room < unused else unused


class Qos0Recipients:
    """Who gets the messages of some topics that come from a 5.0 client, or from another, in QoS 0.

    *append_same_version* take packets as they came, *append_other_version* in the form of the other version.
    """

    __slots__ = ("append_other_version", "append_same_version", "checked_in_read", "members", "size")

    def __init__(self, members: Iterable[Recipient], is_v5: bool) -> None:
        self.members = tuple(members)
        self.size = len(self.members)
        self.append_same_version = tuple(
            member.pending_packets.append for member in self.members if member.is_v5 == is_v5
        )
        self.append_other_version = tuple(
            member.pending_packets.append for member in self.members if member.is_v5 != is_v5
        )
        self.checked_in_read = 0  # the last read in which all of them were found to be ready


class AckedRecipients:
    """The same for QoS 1, and what was collected for it of one read. Or for QoS 2.

    *acked_members* get QoS 1 or 2, of these *qos2_members* QoS 2, *qos0_members* QoS 0. *is_disjoint*: no
    member belongs to another audience, so that it does not matter which of them is served first.
    """

    __slots__ = (
        "acked_members",
        "free_slots",
        "has_durable_member",
        "heads",
        "is_collecting",
        "is_disjoint",
        "members",
        "qos0_members",
        "qos2_members",
        "queuing_count",
        "tails",
    )  # fmt: skip

    def __init__(
        self, members: Iterable[tuple[Recipient, int]], is_disjoint: bool = True, qos: int = 1
    ) -> None:
        pairs = tuple(members)
        self.members = tuple(member for member, _ in pairs)
        self.acked_members = tuple(member for member, granted in pairs if granted)
        self.qos2_members = frozenset(member for member, granted in pairs if granted == qos == 2)
        self.qos0_members = tuple(member for member, granted in pairs if not granted)
        self.is_disjoint = is_disjoint
        self.heads: list[bytes] = []  # of packets, up to the identifier
        self.tails: list[bytes] = []  # what is behind it
        self.free_slots = 0  # for more of them
        self.is_collecting = False
        self.queuing_count = 0  # members who queue them
        self.has_durable_member = False  # a store is told

    def update_free_slots(self, size: int, free: int, overhead: int) -> bool:
        """Whether packets of a read, *size* bytes at most, may be collected now.

        *free* bytes are left in the byte budget, and each message takes *overhead* besides its own.
        """
        for member in self.qos0_members:
            if not member.ready:
                return False
        room = size
        if self.acked_members:
            count, queued, stored = len(self.acked_members), 0, False
            room, most = (free // count - size) // (overhead or 1), MAX_FANOUT_PACKETS // count or 1
            room = room if room < most else most
            for member in self.acked_members:
                fits = member.free_slots(size)
                room = room if room < fits else fits
                queued += member.must_queue
                stored = stored or member.session.state_recorder is not None
            self.queuing_count = queued
            self.has_durable_member = stored
        self.free_slots = room
        return room > 0


def find_eligible_sessions(
    direct: Iterable[Subscription], qos: int
) -> list[tuple[Session, Client | None, int]] | None:
    """Who they are, with the QoS of each; None: for one of them each message of *qos* needs a decision."""
    found: list[tuple[Session, Client | None, int]] = []
    for subscription in direct:
        subscriber, options = subscription.subscriber, subscription.options
        if not isinstance(subscriber, Session) or options.identifiers or options.no_local:
            return None
        client = subscriber.client
        if isinstance(client, Client):
            if client.needs_own_encoding:
                return None
            found.append((subscriber, client, options.qos))
        elif client is None and qos == 1 and options.qos:
            found.append((subscriber, None, options.qos))
        else:
            return None
    return found
