"""Runs: consecutive messages that a session tracks together, as encoded PUBLISH packets."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any, ClassVar, Final

from broker.packet.enums import Version
from broker.packet.message import Message, text_size
from broker.packet.packets import Publish
from broker.packet.raw import convert_publishes, packet_bounds, renumber, renumber_each, topic_size
from broker.packet.reader import PacketReader
from broker.session.delivery import WAIT_PUBACK, Delivery, DeliveryState

MIN_RUN_MESSAGES: Final = 8  # messages of a queue that are sent in one piece
MAX_RUN_MESSAGES: Final = 512
MAX_RUN_BYTES: Final = 128 * 1024  # of the byte budget that such a piece takes, about


class SentRun:
    """Messages that the fast lane sent together: their PUBLISH packets, some acknowledged already.

    Those that are left have the identifiers from *first_packet_id* on and take *cost* of the byte budget.
    *stored_part* is what a durable store knows them by, or None. Going through one gives it and the runs that
    were sent after it: a deque of them would take 760 bytes, and most sessions have one run at a time.
    """

    __slots__ = (
        *(
            "client_id",
            "cost",
            "count",
            "acked_count",
            "first_packet_id",
            "is_v5",
            "sequence",
            "packets",
            "stored_part",
            "sent_at",
        ),
        "next",
    )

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
        self.acked_count = 0  # packets at the beginning that were acknowledged
        self.packets = packets
        self.cost = cost
        self.client_id = client_id
        self.is_v5 = is_v5
        self.sent_at = sent_at  # seconds, when Message Expiry Interval began
        self.sequence = 0  # of the first, as in Delivery
        self.stored_part: Any = None
        self.next: SentRun | None = None

    def __iter__(self) -> Iterator[SentRun]:
        run: SentRun | None = self
        while run is not None:
            yield run
            run = run.next

    def remove_first(self, count: int) -> int:
        """The first *count* messages, fewer than there are, leave it; gives what they took of the budget."""
        given = self.cost * count // self.count
        self.first_packet_id += count
        self.sequence += count
        self.count -= count
        self.acked_count += count
        self.cost -= given
        return given

    def split(self, count: int) -> SentRun:
        """The first *count* messages, fewer than there are, as a run of their own."""
        taken = SentRun(
            self.first_packet_id, count, self.packets, 0, self.client_id, self.is_v5, self.sent_at
        )
        taken.acked_count, taken.sequence = self.acked_count, self.sequence
        taken.cost = self.remove_first(count)
        return taken

    def deliveries(self, state: DeliveryState = WAIT_PUBACK) -> Iterator[Delivery]:
        """Those that are left, as the readable lane knows them."""
        sent = islice(
            decode_publishes(self.packets, self.is_v5), self.acked_count, self.acked_count + self.count
        )
        for number, packet in enumerate(sent, self.sequence):
            qos, properties = packet.qos, packet.properties
            message = Message(
                packet.topic_name, packet.payload, qos, properties=properties, client_id=self.client_id
            )
            interval = properties.get("message_expiry_interval")
            message.expires_at = None if interval is None else self.sent_at + interval
            delivery = Delivery(
                message, qos, False, packet_id=packet.packet_id, holds_slot=True, sequence=number
            )
            delivery.state = state
            yield delivery


class SentQos2Runs:
    """QoS 2 messages that the fast lane sent, in runs and in the order of sending.

    What *awaiting_pubcomp* begins with was received, as PUBREC said, and waits for PUBCOMP; *awaiting_pubrec*
    waits for PUBREC.
    """

    __slots__ = ("_last_received", "_last_sent", "awaiting_pubcomp", "awaiting_pubrec")

    def __init__(self) -> None:
        self.awaiting_pubrec: SentRun | None = None
        self._last_sent: SentRun | None = None
        self.awaiting_pubcomp: SentRun | None = None
        self._last_received: SentRun | None = None

    def __iter__(self) -> Iterator[SentRun]:
        yield from self.awaiting_pubcomp or ()
        yield from self.awaiting_pubrec or ()

    def add(self, run: SentRun) -> None:
        """*run* was sent now."""
        if self.awaiting_pubrec is None or self._last_sent is None:
            self.awaiting_pubrec = run
        else:
            self._last_sent.next = run
        self._last_sent = run

    def on_pubrec(self, count: int) -> None:
        """PUBREC for the first *count* messages of the oldest run in `awaiting_pubrec`."""
        run = self.awaiting_pubrec
        assert run is not None
        if count < run.count:
            run = run.split(count)
        else:
            self.awaiting_pubrec, run.next = run.next, None
        if self.awaiting_pubcomp is None or self._last_received is None:
            self.awaiting_pubcomp = run
        else:
            self._last_received.next = run
        self._last_received = run

    def on_pubcomp(self, count: int) -> int:
        """PUBCOMP for the first *count* of the oldest run in `awaiting_pubcomp`; gives what they took."""
        run = self.awaiting_pubcomp
        assert run is not None
        if count < run.count:
            return run.remove_first(count)
        self.awaiting_pubcomp = run.next
        return run.cost

    def deliveries(self) -> Iterator[Delivery]:
        """All of them, as the readable lane knows them."""
        for run in self.awaiting_pubcomp or ():
            yield from run.deliveries(DeliveryState.WAIT_PUBCOMP)
        for run in self.awaiting_pubrec or ():
            yield from run.deliveries(DeliveryState.WAIT_PUBREC)


def decode_publishes(packets: bytes, is_v5: bool) -> Iterator[Publish]:
    """PUBLISH packets of ours, one by one."""
    reader = PacketReader(strict=False, from_client=False)
    reader.version = Version.MQTT_5 if is_v5 else Version.MQTT_3_1_1
    return (packet for packet in reader.feed(packets) if isinstance(packet, Publish))


class QueuedRun:
    """QoS 1 messages that wait together, as the PUBLISH packets that one publisher sent: QoS 2 see HeldRun.

    None has a property, an expiry or a subscription option. Each takes *overhead* of the byte budget besides
    its own size; *cost* is all of that. *packet_size* is that of each packet if all are equal but for payload
    and identifier, which stands at *packet_id_offset* then; else 0. *stored_part* is what a durable store
    knows them by, or None.
    """

    __slots__ = (
        "_at",
        "client_id",
        "cost",
        "count",
        "is_v5",
        "overhead",
        "packet_id_offset",
        "packet_size",
        "packets",
        "stored_part",
    )  # fmt: skip

    # What a Delivery says of itself.
    qos: ClassVar[int] = 1
    shared_filter: ClassVar[str] = ""
    can_join_run: ClassVar[bool] = False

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
        self._at = 0  # where the first of them begins
        self.count = count
        self.is_v5 = is_v5
        self.client_id = client_id
        self.cost = cost
        self.overhead = overhead
        self.packet_size = packet_size
        self.packet_id_offset = packet_id_offset
        self.stored_part: Any = None

    def extend(self, other: QueuedRun) -> bool:
        """Take *other*, which came right behind, in; False: it is not like this one, or it is too much."""
        mine = (self.is_v5, self.client_id, self.packet_size, self.packet_id_offset)
        if (
            mine != (other.is_v5, other.client_id, other.packet_size, other.packet_id_offset)
            or self.stored_part
            or other.stored_part
        ):
            return False
        count, cost = self.count + other.count, self.cost + other.cost
        if (
            count > MAX_RUN_MESSAGES
            or cost > MAX_RUN_BYTES
            or (self.packet_size and cost * self.count != self.cost * count)
        ):
            return False
        self.packets = self.packets[self._at :] + other.packets
        self._at = 0
        self.count = count
        self.cost = cost
        return True

    def split(self, count: int) -> QueuedRun:
        """The first *count* messages, fewer than there are, which leave this run."""
        if self.packet_size:
            end, cost = self._at + count * self.packet_size, self.cost // self.count * count
        else:
            end, cost = self._measure(count)
        taken = QueuedRun(
            self.packets[self._at : end], count, self.is_v5, self.client_id, cost, self.overhead,
            self.packet_size, self.packet_id_offset,
        )  # fmt: skip
        self._at = end
        self.count -= count
        self.cost -= cost
        if self.stored_part is not None:
            taken.stored_part = self.stored_part
            self.stored_part = taken.stored_part.split(count)
        return taken

    def _measure(self, count: int) -> tuple[int, int]:
        """Where the first *count* packets end, and what they cost."""
        packets, end, cost = self.packets, self._at, count * (self.overhead - self.is_v5)
        for _ in range(count):
            start, end = packet_bounds(packets, end)
            topic_end = start + 2 + (packets[start] << 8 | packets[start + 1])
            cost += text_size(packets[start + 2 : topic_end].decode()) + end - topic_end - 2
        return end, cost

    def with_packet_ids(self, is_v5: bool, first: int) -> bytes:
        """The packets for a 5.0 client or another, with the identifiers from *first* on."""
        packets = self.packets[self._at :] if self._at else self.packets
        if self.packet_size:
            packets = renumber(packets, self.packet_size, self.packet_id_offset, first)
        else:
            packets = renumber_each(packets, first)
        return packets if is_v5 == self.is_v5 else convert_publishes(packets, self.is_v5, 1, is_v5, 1)

    def deliveries(self) -> Iterator[Delivery]:
        """The messages as the readable lane queues them."""
        for packet in decode_publishes(self.packets[self._at :], self.is_v5):
            message = Message(packet.topic_name, packet.payload, 1, client_id=self.client_id)
            yield Delivery(message, 1, False)


class HeldRun:
    """QoS 2 messages that came together and are held until their PUBRELs, which are expected as *pubrels*.

    In order: *heads* are their PUBLISH packets up to the identifier, *tails* what is behind it. They take
    *cost* of the byte budget, with *overhead* for each. *recipient_lists* are who gets them, as far as the
    fast lane knew in its generation *cache_clear_count*.
    """

    __slots__ = (
        "cache_clear_count",
        "client_id",
        "cost",
        "heads",
        "is_v5",
        "next",
        "overhead",
        "pubrels",
        "recipient_lists",
        "tails",
    )  # fmt: skip

    def __init__(
        self,
        heads: list[bytes],
        tails: list[bytes],
        pubrels: bytes,
        recipient_lists: list[Any],
        is_v5: bool,
        client_id: str,
        overhead: int,
        cost: int,
    ) -> None:
        self.heads = heads
        self.tails = tails
        self.pubrels = pubrels
        self.recipient_lists = recipient_lists
        self.is_v5 = is_v5
        self.client_id = client_id
        self.overhead = overhead
        self.cost = cost
        self.cache_clear_count = 0
        self.next: HeldRun | None = None

    @property
    def count(self) -> int:
        return len(self.heads)

    def split(self, count: int) -> HeldRun:
        """The first *count* messages, fewer than there are, as a run of their own."""
        heads, tails, pubrels = self.heads[:count], self.tails[:count], self.pubrels[: 4 * count]
        cost = count * (self.overhead - self.is_v5) + sum(map(len, tails))
        cost += sum(topic_size(_name(head)) for head in heads)
        recipient_lists, is_v5, client_id = self.recipient_lists[:count], self.is_v5, self.client_id
        taken = HeldRun(heads, tails, pubrels, recipient_lists, is_v5, client_id, self.overhead, cost)
        self.cost -= cost
        self.pubrels = self.pubrels[4 * count :]
        del self.heads[:count], self.tails[:count], self.recipient_lists[:count]
        return taken

    def messages(self) -> Iterator[tuple[int, Message]]:
        """Those that are left, as the readable lane knows them, with their Packet Identifiers."""
        for place, (head, tail) in enumerate(zip(self.heads, self.tails, strict=True)):
            packet_id = self.pubrels[4 * place + 2] << 8 | self.pubrels[4 * place + 3]
            yield packet_id, Message(_name(head).decode(), tail[self.is_v5 :], 2, client_id=self.client_id)


def _name(head: bytes) -> bytes:
    """The Topic Name with which *head*, of a PUBLISH of less than 16 KiB, ends."""
    return head[5 if head[1] > 0x7F else 4 :]
