"""The runs that a session has in memory.

The fast lane forwards PUBLISH packets without creating an object for each. A run lets the session account
for them in the same way. There is one class for each place where messages wait:

    QueuedRun   not sent yet
    SentRun     sent, and not completely acknowledged

A run can only be consumed from the front. For anything else, such as an acknowledgement out of order or a
resend, the session expands it into ordinary deliveries.

The `cost` of a run is its size in the memory budget. Sent runs form a linked list through `next`, because
a session usually has only one and a deque would be much larger.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice, repeat
from typing import Any, Final, Protocol

from broker.packet.enums import Version
from broker.packet.message import Message
from broker.packet.packets import Publish
from broker.packet.raw import (
    convert_publishes,
    measure_publish,
    packet_bounds,
    renumber,
    renumber_each,
)
from broker.packet.reader import PacketReader
from broker.session.delivery import WAIT_PUBACK, Delivery
from broker.store.budget import MIN_SHARED_BYTES

# Limits for the runs that a session builds from its queue.
MIN_RUN_MESSAGES: Final = 8
MAX_RUN_MESSAGES: Final = 512
MAX_RUN_BYTES: Final = 128 * 1024  # may be exceeded by one message

# The `client_id` of a run with several publishers names one for each packet. No ClientID contains this.
PUBLISHER_SEPARATOR: Final = "\0"


class RunRecorder(Protocol):
    """Keeps the row of a stored run up to date. `StoredRunPart` documents the methods."""

    packet_id: int

    @property
    def stored_run(self) -> Any: ...

    @property
    def can_send_as_run(self) -> bool: ...

    def split(self, count: int) -> RunRecorder: ...

    def mark_sent(self, packet_id: int) -> int: ...

    def mark_acknowledged(self, count: int) -> None: ...

    def replace_with_deliveries(self, deliveries: list[Delivery]) -> None: ...

    def delete(self) -> None: ...


class SentRun:
    """In-flight messages with consecutive packet IDs.

    `first_packet_id`, `count`, `cost` and `sequence` describe the messages that are still unacknowledged.
    """

    __slots__ = (
        "acked_count", "client_id", "cost", "count", "first_packet_id", "is_v5", "next", "packets",
        "sent_at", "sequence", "shared_filters", "stored_part",
    )  # fmt: skip

    def __init__(
        self,
        first_packet_id: int,
        count: int,
        packets: bytes,
        cost: int,
        client_id: str,
        is_v5: bool,
        sent_at: float,
    ) -> None:
        self.first_packet_id = first_packet_id
        self.count = count
        self.acked_count = 0  # acknowledged packets at the start of `packets`
        self.packets = packets
        self.cost = cost
        self.client_id = client_id  # of the publisher
        self.is_v5 = is_v5
        self.sent_at = sent_at  # the start of any Message Expiry Interval in the packets
        self.sequence = 0  # `Delivery.sequence` of the first message
        # `Delivery.shared_filter` of the messages that have one, by their index in `packets`.
        self.shared_filters: dict[int, str] | None = None
        self.stored_part: RunRecorder | None = None
        self.next: SentRun | None = None

    def __iter__(self) -> Iterator[SentRun]:
        """Yield this run and the runs linked after it."""
        run: SentRun | None = self
        while run is not None:
            yield run
            run = run.next

    def remove_first(self, count: int) -> int:
        """Remove the first *count* messages and return their share of the cost. At least one must remain."""
        removed_cost = self.cost * count // self.count
        self.first_packet_id += count
        self.sequence += count
        self.count -= count
        self.acked_count += count
        self.cost -= removed_cost
        return removed_cost

    def messages(self) -> list[Message]:
        """Return the unacknowledged messages."""
        packets = decode_publishes(self.packets, self.is_v5)
        unacknowledged = islice(packets, self.acked_count, self.acked_count + self.count)
        publishers = publishers_of(self.client_id, self.acked_count)
        messages = []
        for packet in unacknowledged:
            properties = packet.properties
            message = Message(
                packet.topic_name,
                packet.payload,
                packet.qos,
                properties=properties,
                client_id=next(publishers),
            )
            interval = properties.get("message_expiry_interval")
            message.expires_at = None if interval is None else self.sent_at + interval
            messages.append(message)
        return messages

    def deliveries(self) -> Iterator[Delivery]:
        """Yield a Delivery for each unacknowledged message."""
        shared_filters = self.shared_filters or {}
        for index, message in enumerate(self.messages()):
            yield Delivery(
                message,
                message.qos,
                False,
                shared_filter=shared_filters.get(self.acked_count + index, ""),
                packet_id=self.first_packet_id + index,
                state=WAIT_PUBACK,
                holds_slot=True,
                sequence=self.sequence + index,
            )


class SharedSentRun(SentRun):
    """A whole stored run that was in flight or numbered at a restart, and whose session is still offline.

    A fleet can have numbered the same backlog, so the sessions get no copies with their own packet IDs. They
    share the stored packets, and the list of messages, which the first one to return fills.
    """

    __slots__ = ("_messages",)

    def __init__(self, run: QueuedRun, messages: list[Message]) -> None:
        super().__init__(run.packet_id, run.count, run.packets, run.cost, run.client_id, run.is_v5, 0.0)
        self.stored_part = run.stored_part
        self._messages = messages

    def messages(self) -> list[Message]:
        if not self._messages:
            self._messages.extend(super().messages())
        return self._messages


def publishers_of(client_id: str, first_index: int = 0) -> Iterator[str]:
    """Iterate over the publishers of a run's packets, given the `client_id` of the run."""
    if PUBLISHER_SEPARATOR in client_id:
        return iter(client_id.split(PUBLISHER_SEPARATOR)[first_index:])
    return repeat(client_id)


def decode_publishes(packets: bytes, is_v5: bool) -> Iterator[Publish]:
    """Decode the packets of a run, which have already been validated."""
    reader = PacketReader(strict=False, from_client=False)
    reader.version = Version.MQTT_5 if is_v5 else Version.MQTT_3_1_1
    return (packet for packet in reader.feed(packets) if isinstance(packet, Publish))


class QueuedRun:
    """Queued QoS 1 packets as the publisher sent them, without properties, expiry or subscription options.

    The run is *uniform* if its packets differ only in packet ID and payload content.
    """

    __slots__ = (
        "_start", "client_id", "cost", "count", "is_shared", "is_v5", "overhead", "packet_id_offset",
        "packet_size", "packets", "stored_part",
    )  # fmt: skip

    def __init__(
        self,
        packets: bytes,
        count: int,
        is_v5: bool,
        client_id: str,
        cost: int,
        overhead: int,
        packet_size: int = 0,
        packet_id_offset: int = 0,
    ) -> None:
        self.packets = packets
        self._start = 0  # offset of the first packet that is still queued
        self.count = count
        self.is_v5 = is_v5
        self.client_id = client_id  # of the publisher
        self.cost = cost
        self.overhead = overhead  # bytes per message, included in `cost`
        self.packet_size = packet_size  # 0 unless the run is uniform
        self.packet_id_offset = packet_id_offset  # within each packet of a uniform run
        self.stored_part: RunRecorder | None = None
        self.is_shared = False  # the memory budget counts `packets` once for all holders

    @property
    def packet_id(self) -> int:
        """The ID of the first message if the run is numbered, or 0. See numbering.py."""
        return 0 if self.stored_part is None else self.stored_part.packet_id

    @property
    def is_worth_sharing(self) -> bool:
        return len(self.packets) >= MIN_SHARED_BYTES * self.count

    def copy(self) -> QueuedRun:
        """Return the same messages for another recipient. The run must not have been split."""
        return QueuedRun(
            self.packets, self.count, self.is_v5, self.client_id, self.cost, self.overhead,
            self.packet_size, self.packet_id_offset,
        )  # fmt: skip

    def extend(self, other: QueuedRun) -> bool:
        """Append another run's messages. Return False if the runs are stored, incompatible or too large."""
        if self.stored_part is not None or other.stored_part is not None:
            return False
        if self.is_shared or other.is_shared or self.is_v5 != other.is_v5:
            return False
        if self.client_id != other.client_id or PUBLISHER_SEPARATOR in self.client_id:
            return False
        if self.packet_size != other.packet_size or self.packet_id_offset != other.packet_id_offset:
            return False
        count = self.count + other.count
        cost = self.cost + other.cost
        if count > MAX_RUN_MESSAGES or cost > MAX_RUN_BYTES:
            return False
        if self.packet_size and cost * self.count != self.cost * count:
            return False  # `split` assumes that the messages of a uniform run cost the same
        self.packets = self.packets[self._start :] + other.packets
        self._start = 0
        self.count = count
        self.cost = cost
        return True

    def split(self, count: int) -> QueuedRun:
        """Remove the first *count* messages and return them as a run. At least one must remain."""
        end, cost = self._measure(count)
        packets = self.packets[self._start : end]
        front = QueuedRun(
            packets,
            count,
            self.is_v5,
            self.client_id,
            cost,
            self.overhead,
            self.packet_size,
            self.packet_id_offset,
        )
        if PUBLISHER_SEPARATOR in self.client_id:
            publishers = self.client_id.split(PUBLISHER_SEPARATOR, count)
            self.client_id = publishers.pop()
            front.client_id = PUBLISHER_SEPARATOR.join(publishers)
        self._start = end
        self.count -= count
        self.cost -= cost
        if self.stored_part is not None:
            front.stored_part = self.stored_part
            self.stored_part = self.stored_part.split(count)
        return front

    def _measure(self, count: int) -> tuple[int, int]:
        """Return the end offset and the cost of the first *count* packets."""
        if self.packet_size:
            return self._start + count * self.packet_size, self.cost // self.count * count
        end = self._start
        cost = count * self.overhead
        for _ in range(count):
            end, message_size = measure_publish(self.packets, end, self.is_v5)
            cost += message_size
        return end, cost

    def with_packet_ids(self, is_v5: bool, first_packet_id: int) -> bytes:
        """Return the packets in the recipient's protocol version, with consecutive packet IDs."""
        packets = self.packets[self._start :] if self._start else self.packets
        if self.packet_size:
            packets = renumber(packets, self.packet_size, self.packet_id_offset, first_packet_id)
        else:
            packets = renumber_each(packets, first_packet_id)
        return packets if is_v5 == self.is_v5 else convert_publishes(packets, self.is_v5, 1, is_v5, 1)

    def to_sent_run(self, is_v5: bool, first_packet_id: int) -> SentRun:
        """Return the in-flight form of this run, which takes over its cost and its row in the store."""
        packets = self.with_packet_ids(is_v5, first_packet_id)
        sent = SentRun(first_packet_id, self.count, packets, self.cost, self.client_id, is_v5, 0.0)
        sent.stored_part = self.stored_part
        return sent

    def topic_names(self) -> set[str]:
        """Return the distinct topics, without decoding the messages."""
        packets = self.packets
        topics = set()
        end = self._start
        for _ in range(self.count):
            start, end = packet_bounds(packets, end)
            topics.add(packets[start + 2 : start + 2 + (packets[start] << 8 | packets[start + 1])])
        return {topic.decode() for topic in topics}

    def deliveries(self) -> Iterator[Delivery]:
        """Yield a queued Delivery for each message."""
        publishers = publishers_of(self.client_id)
        for packet in decode_publishes(self.packets[self._start :], self.is_v5):
            message = Message(packet.topic_name, packet.payload, 1, client_id=next(publishers))
            yield Delivery(message, 1, False)
