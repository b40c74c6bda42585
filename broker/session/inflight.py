"""Packet identifiers, Receive Maximum, and the QoS 1 and 2 tables of one session."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import chain, islice
from operator import attrgetter
from typing import Any, ClassVar, Final

from broker.errors import ProtocolError
from broker.packet.enums import PacketType, Version
from broker.packet.message import Message, numbered_packets
from broker.packet.raw import MAX_PACKET_ID
from broker.session.delivery import TRANSITIONS, WAIT_PUBACK, WAIT_PUBREC, Delivery, DeliveryState
from broker.session.runs import (
    MAX_RUN_BYTES,
    MAX_RUN_MESSAGES,
    MIN_RUN_MESSAGES,
    HeldRun,
    SentQos2Runs,
    SentRun,
)

# Of all that have none, since most sessions never do; nothing may be put into these.
NO_DELIVERIES: Final[deque[Any]] = deque(maxlen=0)
NO_HELD: Final[dict[int, Message]] = {}
NO_ENTRIES: Final[dict[int, Delivery]] = {}
# windows for which there is a SharedEmptyInflight; clients may ask for any
MAX_SHARED_EMPTY_TABLES: Final = 64


class Inflight:
    """Outbound messages that were sent and not completed, by Packet Identifier.

    The table keeps the order of the first sending and outlives connections; `window` and `used_slots`
    belong to the current connection [MQTT5 4.9]. Inbound QoS 2 messages are in `held` from
    PUBLISH to PUBREL. What the fast lane sent is in `qos1_runs`, the oldest of them, or with QoS 2 in
    `qos2_runs`, until something has to be known of one of its messages: `expand_runs` makes entries of them.
    What it holds is in `held_run`, the oldest, until somebody looks at `held`.
    """

    __slots__ = (
        *("_held", "_newest", "_newest_held", "_started", "_unused_to", "entries", "qos2_runs", "held_run"),
        *("completed", "last_packet_id", "resend", "qos1_runs", "used_slots", "window"),
    )

    is_shared_empty: ClassVar[bool] = False

    def __init__(self, window: int = 0, last_packet_id: int = 0) -> None:
        """*last_packet_id* is the Packet Identifier behind which it begins: one is not used again at once."""
        self.qos1_runs: SentRun | None = None
        self._newest: SentRun | None = None  # of the runs
        self.qos2_runs: SentQos2Runs | None = None
        self.held_run: HeldRun | None = None
        self._newest_held: HeldRun | None = None
        self.completed = 0  # messages whose flow has finished
        self._started = 0  # messages that were ever sent
        self._unused_to = 0  # no identifier between `last_packet_id` and this one is in use
        self.entries = NO_ENTRIES
        self._held = NO_HELD
        self.resend = NO_DELIVERIES  # of an earlier connection, not sent on this one yet
        self.window = window
        self.used_slots = 0
        self.last_packet_id = last_packet_id

    def restore(self, delivery: Delivery) -> None:
        """A delivery that was sent before a restart, in the order of the first sending."""
        self._enter(delivery)
        self.last_packet_id = delivery.packet_id
        delivery.sequence = self._started = self._started + 1

    def restore_run(self, run: SentRun) -> None:
        """The same for many at once."""
        self.add_qos1_run(run)
        self.used_slots = 0

    def ids_are_free(self, packet_id: int, count: int = 1) -> bool:
        """Whether nobody has one of *count* identifiers from *packet_id* on."""
        wanted = range(packet_id, packet_id + count)
        runs = any(
            run.first_packet_id < wanted.stop and packet_id < run.first_packet_id + run.count
            for run in self.all_runs()
        )
        return not runs and not any(each in self.entries for each in wanted)

    def open(self, window: int) -> Inflight:
        """A new connection: its quota starts afresh, and all that is unfinished is to be sent again."""
        self.window = window
        self.used_slots = 0
        if self.held_run is not None:  # the fast lane knows them by what came on one connection
            self.expand_held_runs()
        for delivery in self.entries.values():
            delivery.holds_slot = False
        self.resend = deque(self.entries.values()) if self.entries else NO_DELIVERIES
        return self

    def close(self) -> Inflight:
        """The connection is gone."""
        self.window = 0
        self.resend = NO_DELIVERIES
        return self

    def shared_if_empty(self) -> Inflight:
        """The one to go on with while nothing is sent: everybody's, if nothing is left of what was."""
        if (
            self.entries
            or self.qos1_runs
            or self.qos2_runs
            or self.has_held
            or self.resend
            or self.used_slots
        ):
            return self
        found = empty_inflight(self.window)
        return found if found.is_shared_empty else self

    @property
    def has_free_slot(self) -> bool:
        """Whether one more PUBLISH may be sent now: a slot and an identifier are free."""
        return self.used_slots < self.window and len(self.entries) < MAX_PACKET_ID

    def start(self, delivery: Delivery) -> None:
        """Give *delivery* an unused Packet Identifier and a slot. Needs `has_free_slot`."""
        entries = self.entries
        in_runs = self.qos1_runs is not None or self.qos2_runs is not None
        if in_runs and self.count_free_ids():  # else there may be thousands of runs to look through
            packet_id = self.next_packet_id()
        else:
            packet_id = self.last_packet_id % MAX_PACKET_ID + 1
            while packet_id in entries or (in_runs and self._in_run(packet_id)):
                packet_id = packet_id % MAX_PACKET_ID + 1
        if packet_id <= self.last_packet_id:
            self._unused_to = 0
        self.last_packet_id = delivery.packet_id = packet_id
        delivery.sequence = self._started = self._started + 1
        delivery.state = WAIT_PUBACK if delivery.qos == 1 else WAIT_PUBREC
        if entries is NO_ENTRIES:
            self._enter(delivery)
        else:
            entries[packet_id] = delivery
        delivery.holds_slot = True
        self.used_slots += 1

    def _enter(self, delivery: Delivery) -> None:
        if self.entries is NO_ENTRIES:
            self.entries = {}
        self.entries[delivery.packet_id] = delivery

    # ---- inbound QoS 2 messages

    @property
    def held(self) -> dict[int, Message]:
        """By Packet Identifier, to be looked at only."""
        if self.held_run is not None:
            self.expand_held_runs()
        return self._held

    def expand_held_runs(self) -> None:
        """Something has to be known of single messages: runs become `held_outside_runs`."""
        if self._held is NO_HELD:
            self._held = {}
        run = self.held_run
        while run is not None:
            self._held.update(run.messages())
            run = run.next
        self.held_run = self._newest_held = None

    @property
    def held_outside_runs(self) -> dict[int, Message]:
        """Those of them that are in no run, as `held`."""
        return self._held

    @property
    def has_held(self) -> bool:
        """Whether there are any."""
        return self.held_run is not None or len(self._held) > 0

    def get_held(self, packet_id: int) -> Message | None:
        """The one that *packet_id* holds."""
        single = self._held.get(packet_id)
        return self.held.get(packet_id) if single is None else single

    def hold(self, packet_id: int, message: Message) -> None:
        """One has come."""
        held = self._held
        if held is NO_HELD:
            held = self._held = {}
        held[packet_id] = message

    def release_held(self, packet_id: int) -> Message | None:
        """The message that *packet_id* held until now."""
        held = self._held if packet_id in self._held else self.held
        message = held.pop(packet_id, None)
        if not held:
            self._held = NO_HELD
        return message

    def hold_run(self, run: HeldRun) -> None:
        """Many have come."""
        if self.held_run is None or self._newest_held is None:
            self.held_run = run
        else:
            self._newest_held.next = run
        self._newest_held = run

    def release_held_run(self, count: int) -> HeldRun:
        """The first *count* messages of the oldest run, which are held no longer."""
        run = self.held_run
        assert run is not None
        if count < run.count:
            return run.split(count)
        self.held_run = run.next
        if run.next is None:
            self._newest_held = None
        return run

    # ---- runs of the fast lane

    def start_queued_run(self, queue: deque[Any], version: Version, overhead: int) -> SentRun | None:
        """Start what *queue* begins with as a run, if that is worth it; needs `has_free_slot`.

        30,000 messages of a session that had been away cost 3.5 us each one by one, and 0.9 in runs (mqttload
        persistent; CPython 3.11, 2 cores).
        """
        most = min(self.window - self.used_slots, self.count_free_ids(), MAX_RUN_MESSAGES)
        if len(queue) < MIN_RUN_MESSAGES or most < MIN_RUN_MESSAGES:
            return None
        client_id, cost, is_v5 = queue[0].message.client_id, 0, version is Version.MQTT_5
        messages: list[Message] = []
        for delivery in islice(queue, most):
            if not delivery.can_join_run or delivery.message.client_id != client_id or cost > MAX_RUN_BYTES:
                break
            message = delivery.message
            if message.properties and not is_v5:  # wanted if it comes back as a client of 5.0
                break
            cost += message.size + overhead
            messages.append(message)
        if len(messages) < MIN_RUN_MESSAGES:
            return None
        for _ in messages:
            queue.popleft()
        first = self.next_packet_id()
        packets = numbered_packets(messages, version, first)
        run = SentRun(first, len(messages), packets, cost, client_id, is_v5, 0.0)  # none expires
        self.add_qos1_run(run)
        return run

    def count_free_ids(self) -> int:
        """How many identifiers in a row nobody uses, from the one on that `next_packet_id` gives."""
        if self.last_packet_id >= MAX_PACKET_ID:
            self.last_packet_id = self._unused_to = 0
        if self.last_packet_id + 1 >= self._unused_to:
            runs = (run.first_packet_id for run in self.all_runs())
            used = (packet_id for packet_id in chain(self.entries, runs) if packet_id > self.last_packet_id)
            self._unused_to = min(used, default=MAX_PACKET_ID + 1)
        return self._unused_to - self.last_packet_id - 1

    def next_packet_id(self) -> int:
        """The identifier after the last one; see `count_free_ids`."""
        return self.last_packet_id + 1

    def all_runs(self) -> Iterator[SentRun]:
        """Those of QoS 1, and then those of QoS 2."""
        return chain(self.qos1_runs or (), self.qos2_runs or ())

    def add_qos2_run(self, run: SentRun) -> None:
        """As `add_qos1_run`, with QoS 2."""
        if self.qos2_runs is None:
            self.qos2_runs = SentQos2Runs()
        self.qos2_runs.add(run)
        self._count_run(run)

    def complete_qos2_run(self, count: int) -> int:
        """PUBCOMP for the first *count* messages that wait for it in `qos2_runs`; gives what they took."""
        exact = self.qos2_runs
        assert exact is not None
        self.used_slots -= count
        self.completed += count
        cost = exact.on_pubcomp(count)
        if exact.awaiting_pubcomp is None and exact.awaiting_pubrec is None:
            self.qos2_runs = None
        return cost

    def add_qos1_run(self, run: SentRun) -> None:
        """*run* was sent now, with identifiers from `next_packet_id`."""
        newest = self._newest
        if newest is None:
            self.qos1_runs = run
        else:
            newest.next = run
        self._newest = run
        self._count_run(run)

    def _count_run(self, run: SentRun) -> None:
        run.sequence = self._started + 1
        self._started += run.count
        self.last_packet_id = run.first_packet_id + run.count - 1
        self.used_slots += run.count

    def complete_qos1_run(self, count: int) -> int:
        """The first *count* messages of the oldest run are done; gives what they took of the byte budget."""
        run = self.qos1_runs
        assert run is not None
        self.used_slots -= count
        self.completed += count
        if run.stored_part is not None:
            run.stored_part.mark_acknowledged(count)
        if count == run.count:
            self.qos1_runs = run.next
            if run.next is None:
                self._newest = None
            return run.cost
        return run.remove_first(count)

    def expand_runs(self) -> tuple[list[Delivery], int]:
        """Make entries of all runs, in the order of sending; gives them, and the bytes that the runs took."""
        thawed: list[Delivery] = []
        cost = sum(run.cost for run in self.all_runs())
        for run in self.qos1_runs or ():
            deliveries = [*run.deliveries()]
            if run.stored_part is not None:
                run.stored_part.replace_with_deliveries(deliveries)
            thawed += deliveries
        if self.qos2_runs is not None:
            thawed += self.qos2_runs.deliveries()
        ordered = sorted(chain(self.entries.values(), thawed), key=attrgetter("sequence"))
        self.qos1_runs = self._newest = self.qos2_runs = None
        self.entries = {delivery.packet_id: delivery for delivery in ordered}
        return thawed, cost

    def _in_run(self, packet_id: int) -> bool:
        return any(
            run.first_packet_id <= packet_id < run.first_packet_id + run.count for run in self.all_runs()
        )

    def pop_pubrel_resends(self) -> list[Delivery]:
        """Remove those that only need their PUBREL again from what is to be resent: it waits for no slot."""
        released = [delivery for delivery in self.resend if delivery.state is DeliveryState.WAIT_PUBCOMP]
        if released:
            self.resend = deque(d for d in self.resend if d.state is not DeliveryState.WAIT_PUBCOMP)
        return released

    def take_slot(self, delivery: Delivery) -> None:
        """Take a slot for a PUBLISH that is sent now."""
        delivery.holds_slot = True
        self.used_slots += 1

    def acknowledge(self, packet_id: int, packet: PacketType, reason_code: int) -> Delivery | None:
        """Step the table on; None when nobody waits for this identifier.

        Raises ProtocolError when the acknowledgement does not fit the state. Afterwards
        `delivery.state` tells what is due: DONE, or WAIT_PUBCOMP for a PUBREL.
        """
        delivery = self.entries.get(packet_id)
        if delivery is None:
            return None
        following = TRANSITIONS.get((delivery.state, packet))
        if following is None:
            raise ProtocolError(f"{packet.name} for identifier {packet_id}, which is {delivery.state.name}")
        if following is DeliveryState.DONE or (
            reason_code >= 0x80 and delivery.state is not DeliveryState.WAIT_PUBCOMP
        ):
            self.finish(delivery)
        else:
            delivery.state = following
        return delivery

    def finish(self, delivery: Delivery) -> None:
        """Free the identifier and the slot of *delivery*."""
        del self.entries[delivery.packet_id]
        self.completed += 1
        if not self.entries:
            self.entries = NO_ENTRIES
        delivery.state = DeliveryState.DONE
        if delivery.holds_slot:
            delivery.holds_slot = False
            self.used_slots -= 1


class SharedEmptyInflight(Inflight):
    """All of those that nothing was ever put into and that have the same window: most, at 120 bytes each.

    Nobody changes one: who wants to, asks `SessionQueue.ensure_inflight`.
    """

    __slots__ = ()
    is_shared_empty: ClassVar[bool] = True

    def open(self, window: int) -> Inflight:
        return empty_inflight(window)

    def close(self) -> Inflight:
        return empty_inflight(0)

    def shared_if_empty(self) -> Inflight:
        return self

    def take_slot(self, delivery: Delivery) -> None:
        raise AssertionError("this is everybody's")

    def _enter(self, delivery: Delivery) -> None:
        raise AssertionError("this is everybody's")

    def hold(self, packet_id: int, message: Message) -> None:
        raise AssertionError("this is everybody's")

    def hold_run(self, run: HeldRun) -> None:
        raise AssertionError("this is everybody's")

    def add_qos1_run(self, run: SentRun) -> None:
        raise AssertionError("this is everybody's")

    def add_qos2_run(self, run: SentRun) -> None:
        raise AssertionError("this is everybody's")


_SHARED_EMPTY_TABLES: Final[dict[int, SharedEmptyInflight]] = {}


def empty_inflight(window: int) -> Inflight:
    """A table with nothing in it."""
    found = _SHARED_EMPTY_TABLES.get(window)
    if found is None:
        if len(_SHARED_EMPTY_TABLES) >= MAX_SHARED_EMPTY_TABLES:
            return Inflight(window)
        found = _SHARED_EMPTY_TABLES[window] = SharedEmptyInflight(window)
    return found
