"""Which records of a backlog are finished, and the stored form of that knowledge.

Records are sent in order, except that those of a blocked topic are passed over and read again later. A record
is therefore unfinished if it is at or after `next_offset`, has a `Flight`, or is at or after the offset of
its topic in `passed_over`.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from broker.bridge.context import BridgeContext
from broker.queues.storage import Log, Record

MAX_PUBLISH_ID: Final = 60_000  # higher Packet Identifiers are for the connection's own requests


class Stage(IntEnum):
    """How far a message has come. The values are stored."""

    NEW = 0  # the remote broker holds no state for its Packet Identifier
    PUBLISHED = 1  # at QoS 2, and waits for PUBREC
    RELEASED = 2  # at QoS 2, and waits for PUBCOMP


NEW: Final = Stage.NEW


class Flight:
    """A QoS 1 or 2 message between its first attempt and its final acknowledgement."""

    __slots__ = (
        "attempt", "has_failed", "is_duplicate", "is_repeat", "is_superseded", "losses", "needs_repeat",
        "number", "packet_id", "record", "sent_at", "stage",
    )  # fmt: skip

    def __init__(self, record: Record, packet_id: int, number: int) -> None:
        self.record = record
        self.packet_id = packet_id
        self.number = number  # in the order of first attempts
        self.stage = NEW
        self.is_duplicate = False  # the remote session may have received it
        self.sent_at: float | None = None  # None unless it waits for an answer on the current connection
        self.losses = 0  # connections that the remote broker closed instead of answering it
        self.attempt = 0  # the place of its latest PUBLISH among all that the bridge has sent
        self.has_failed = False
        self.is_superseded = False  # the remote broker retains a later message of its topic
        self.needs_repeat = False  # it was accepted, but an earlier message arrived after it
        self.is_repeat = False  # it is sent again for that reason

    @property
    def topic_name(self) -> str:
        return self.record.message.topic_name


@dataclass(slots=True)
class PassedOver:
    """The unsent records of one topic that lie before `Progress.next_offset`."""

    offset: int  # none of them is earlier
    count: int


class Progress:
    """The sender's position in the backlog. `save` stores it in a note."""

    def __init__(self, context: BridgeContext) -> None:
        self._notes = context.core.notes
        self._key = f"{context.note_key}/progress"
        self._doubt_key = f"{context.note_key}/doubtful-ids"  # the lowest of them
        self.next_offset = 1
        self.flights: dict[int, Flight] = {}  # by Packet Identifier
        self.passed_over: dict[str, PassedOver] = {}
        self.passed_over_count = 0
        self.overtakers: dict[str, Flight] = {}  # by topic; see `order.py`
        self.attempts = 0
        # Identifiers of QoS 2 messages that were given up. They need a PUBREL before they are used again.
        self.abandoned_ids: set[int] = set()
        self._flight_count = 0
        self._last_id = 0

    def unfinished(self, log: Log) -> int:
        """Return the number of messages that the remote broker has yet to accept."""
        unread = log.staged_newest + 1 - max(log.oldest, self.next_offset)
        return unread + len(self.flights) + self.passed_over_count

    def first_unfinished(self) -> int:
        """Return an offset below which the backlog can be deleted."""
        offsets = [flight.record.offset for flight in self.flights.values()]
        offsets += [entry.offset for entry in self.passed_over.values()]
        return min(offsets, default=self.next_offset)

    def add_flight(self, record: Record) -> Flight:
        packet_id = self._last_id % MAX_PUBLISH_ID + 1
        while packet_id in self.flights or packet_id in self.abandoned_ids:
            packet_id = packet_id % MAX_PUBLISH_ID + 1
        self._last_id = packet_id
        self._flight_count += 1
        flight = self.flights[packet_id] = Flight(record, packet_id, self._flight_count)
        return flight

    def doubt_ids(self) -> None:
        """After a rewind, the remote broker may hold a forgotten QoS 2 message under any identifier."""
        self._notes.put(self._doubt_key, b"1")

    def take_doubtful_ids(self, last: int) -> list[int]:
        """Return the identifiers up to *last* that need a PUBREL, and count them as released."""
        first = int(self._notes.get(self._doubt_key) or last + 1)
        if first > last:
            return []
        self._notes.put(self._doubt_key, b"%d" % (last + 1))
        flights = self.flights
        return [each for each in range(first, last + 1) if each not in flights or flights[each].stage is NEW]

    def forget_ids(self) -> None:
        """Record that the remote broker holds no identifier, because it has a new session."""
        self.abandoned_ids.clear()
        self._notes.delete(self._doubt_key)

    def claim(self, record: Record, is_blocked: bool) -> bool:
        """Return True if a record that has just been read must be sent now, and count it as read."""
        topic_name = record.message.topic_name
        entry = self.passed_over.get(topic_name)
        if record.offset < self.next_offset:
            if is_blocked or entry is None or record.offset < entry.offset:
                return False
            entry.offset = record.offset + 1
            entry.count -= 1
            self.passed_over_count -= 1
            if not entry.count:
                del self.passed_over[topic_name]
            return True
        self.next_offset = record.offset + 1
        if is_blocked:
            self.passed_over.setdefault(topic_name, PassedOver(record.offset, 0)).count += 1
            self.passed_over_count += 1
        elif entry is not None:  # reading again did not find them all, so a salvage has lost the rest
            self.passed_over_count -= self.passed_over.pop(topic_name).count
        return not is_blocked

    def skip_all(self, log: Log) -> None:
        """Count every committed record as finished."""
        self.flights.clear()
        self.overtakers.clear()
        self.passed_over.clear()
        self.passed_over_count = 0
        self.next_offset = log.newest + 1

    def save(self) -> None:
        """Put the state into the journal's open batch, if it has changed."""
        if not self._notes.durable:
            return
        state = {
            "next": self.next_offset,
            "flights": [(each.record.offset, each.packet_id, each.stage) for each in self.flights.values()],
            "passed_over": {name: (entry.offset, entry.count) for name, entry in self.passed_over.items()},
            "abandoned": sorted(self.abandoned_ids),
        }
        if self.overtakers:
            state["overtakers"] = [each.record.offset for each in self.overtakers.values()]
        kept = (*self.flights.values(), *self.overtakers.values())
        if superseded := [each.record.offset for each in kept if each.is_superseded]:
            state["superseded"] = superseded
        value = json.dumps(state, separators=(",", ":")).encode()
        if value != self._notes.get(self._key):
            self._notes.put(self._key, value)

    async def load(self, log: Log) -> None:
        """Restore the state. Without a note, all records are unfinished. Raise StoreUnavailable."""
        state = json.loads(self._notes.get(self._key) or b"{}")
        stored = {offset: (packet_id, stage) for offset, packet_id, stage in state.get("flights", ())}
        records = await log.fetch(stored)
        overtakers = await log.fetch(state.get("overtakers", ()))
        self.next_offset = min(max(state.get("next", 1), log.oldest), log.newest + 1)
        self.abandoned_ids = set(state.get("abandoned", ()))
        self.passed_over = {name: PassedOver(*entry) for name, entry in state.get("passed_over", {}).items()}
        self.passed_over_count = sum(entry.count for entry in self.passed_over.values())
        for record in records:
            packet_id, stage = stored[record.offset]
            self._flight_count += 1
            flight = self.flights[packet_id] = Flight(record, packet_id, self._flight_count)
            flight.stage = Stage(stage)
            flight.is_duplicate = True
        self.overtakers = {record.message.topic_name: Flight(record, 0, 0) for record in overtakers}
        superseded = set(state.get("superseded", ()))
        for flight in (*self.flights.values(), *self.overtakers.values()):
            flight.is_superseded = flight.record.offset in superseded
