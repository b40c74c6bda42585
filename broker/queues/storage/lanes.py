"""What the cursor of a handler stores besides its offsets.

A *lane* is the messages that must be handled in order, by default those of one topic. A lane whose share of
the window is full is *parked*: the cursor moves on, and remembers only where the lane's other records are.
"""

from __future__ import annotations

import zlib
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from broker.packet.message import Message

CLIENT_EVENTS = "$SYS/clients/"

Order = tuple[int, ...] | None  # the topic levels that define a lane, or None for the whole topic
# No topic has these levels, so a broker that does not know them keeps a stricter order.
SENDER = 100_000
UNORDERED = 100_001
UNORDERED_LANES = 256  # spread such messages over the workers


def lane_name(message: Message, order: Order) -> str:
    """Return what the messages of a lane have in common."""
    topic_name = message.topic_name
    if order is None:
        return topic_name.rpartition("/")[0] if topic_name.startswith(CLIENT_EVENTS) else topic_name
    levels = topic_name.split("/")
    name = "/".join(levels[index] for index in order if index < len(levels))
    return f"{name}/{message.client_id}" if SENDER in order else name


def lane_key(message: Message, offset: int, order: Order) -> int:
    """Return a short, stable form of `lane_name`. Lanes with equal keys only share their turns."""
    if order and UNORDERED in order:
        return offset % UNORDERED_LANES
    return zlib.crc32(lane_name(message, order).encode())


class Parked(NamedTuple):
    """The lane has *records* undelivered records, which are all of its own from *first* to *last*."""

    first: int
    last: int
    records: int


class Advance(NamedTuple):
    """The result of reading one page of the log."""

    next_offset: int
    parked: dict[int, Parked | None]  # the lanes that change; None is no longer parked
    admitted: dict[int, int]  # the lane of each offset that becomes outstanding


@dataclass(slots=True)
class Lanes:
    order: Order = None
    drops_oldest: bool = False
    origin: str = ""  # see `WorkerReport`
    parked: dict[int, Parked] = field(default_factory=dict)
    crashes: dict[int, int] = field(default_factory=dict)  # by offset: calls that began and never ended
    notes: dict[str, str] = field(default_factory=dict)  # what is known about the handler

    def set_note(self, key: str, value: str) -> None:
        self.notes = {name: each for name, each in (self.notes | {key: value}).items() if each}

    def apply(self, advance: Advance) -> None:
        for key, parked in advance.parked.items():
            if parked is None:
                self.parked.pop(key, None)
            else:
                self.parked[key] = parked

    def count_parked(self, start: int, end: int) -> int:
        """Return the parked records from *start* to before *end*. Part of a lane is estimated."""
        return sum(
            -(-records * max(0, min(last + 1, end) - max(first, start)) // (last + 1 - first))
            for first, last, records in self.parked.values()
        )

    def to_json(self) -> dict[str, Any]:
        """Return the fields that differ from their defaults."""
        fields = {
            "drops_oldest": self.drops_oldest,
            "origin": self.origin,
            "parked": [(key, *each) for key, each in self.parked.items()],
            "crashes": list(self.crashes.items()),
            "notes": self.notes,
        }
        order = {} if self.order is None else {"order": self.order}
        return {name: value for name, value in fields.items() if value} | order

    @classmethod
    def from_json(cls, fields: dict[str, Any]) -> Lanes:
        return cls(
            tuple(fields["order"]) if "order" in fields else None,
            fields.get("drops_oldest", False),
            fields.get("origin", ""),
            {key: Parked(*each) for key, *each in fields.get("parked", ())},
            dict(fields.get("crashes", ())),
            dict(fields.get("notes", ())),
        )
