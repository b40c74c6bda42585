"""The records that were removed from the middle of a log.

A log can delete only its oldest records. Any other stays in the store until those before it are gone, and is
listed here meanwhile. It is neither read nor counted against the log's limits, and no other record moves.

The list is stored beside the log: as a note, or as a shared record in a cluster. If it is lost, the removed
records come back. It may begin before the log's oldest record, and end after the newest that a node knows.
"""

from __future__ import annotations

import struct
import zlib
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from itertools import accumulate
from operator import sub
from typing import NamedTuple

from broker.store.chunks import Record

NOTE_PREFIX = "$removed/"  # followed by the row ID of the log, which a power loss does not change


class Gaps:
    """Ranges of integers that do not touch each other. An instance never changes."""

    def __init__(self, bounds: Sequence[int] = ()) -> None:
        self.bounds = bounds  # ascending: the first number of each gap, and the first after it
        self._totals = list(accumulate(map(sub, bounds[1::2], bounds[::2]), initial=0))

    def __contains__(self, number: int) -> bool:
        return bisect_right(self.bounds, number) % 2 == 1

    @property
    def end(self) -> int:
        """The first number after the last gap, or 0."""
        return self.bounds[-1] if self.bounds else 0

    def count_outside(self, start: int, end: int) -> int:
        """Return how many numbers from *start* to before *end* are in no gap."""
        if not self.bounds:
            return end - start
        return end - start - self._count_below(end) + self._count_below(start)

    def _count_below(self, number: int) -> int:
        index = bisect_right(self.bounds, number)
        return self._totals[index // 2] + (number - self.bounds[index - 1] if index % 2 else 0)

    def advance(self, start: int, steps: int = 0) -> int:
        """Return the first number outside the gaps that has *steps* such numbers between *start* and it."""
        bounds = self.bounds
        number = start + steps
        index = bisect_right(bounds, start) // 2 * 2
        while index < len(bounds) and bounds[index] <= number:
            number += bounds[index + 1] - max(bounds[index], start)
            index += 2
        return number

    def last_before(self, end: int) -> int:
        """Return the highest number below *end* that is in no gap."""
        index = bisect_left(self.bounds, end)
        return (self.bounds[index - 1] if index % 2 else end) - 1

    def adding(self, ranges: Iterable[tuple[int, int]], floor: int) -> Gaps:
        """Return a copy with these ranges, and without the present gaps that lie wholly below *floor*."""
        bounds = list(self.bounds[bisect_right(self.bounds, floor) // 2 * 2 :])
        for start, end in ranges:
            low = bisect_left(bounds, start)
            high = bisect_right(bounds, end)
            bounds[low:high] = [bound for bound, index in ((start, low), (end, high)) if index % 2 == 0]
        return Gaps(bounds)


class Removed(NamedTuple):
    """The same records by offset and by byte position."""

    offsets: Gaps
    positions: Gaps

    def adding(self, records: Sequence[Record], oldest: int, start_position: int) -> Removed:
        """Return a copy with *records*, for a log that starts at this offset and position."""
        offsets = ((each.offset, each.offset + 1) for each in records)
        positions = ((each.position, each.position + each.size) for each in records)
        return Removed(self.offsets.adding(offsets, oldest), self.positions.adding(positions, start_position))

    def encode(self) -> bytes:
        """Return the compressed differences between the bounds, or b"" if nothing is removed."""
        numbers = [len(self.offsets.bounds), *self.offsets.bounds, *self.positions.bounds]
        packed = struct.pack(f"<{len(numbers)}q", *map(sub, numbers, [0, *numbers]))
        return zlib.compress(packed, 1) if self.offsets.bounds else b""


NOTHING_REMOVED = Removed(Gaps(), Gaps())


def decode_removed(value: bytes | None) -> Removed:
    """Reverse `Removed.encode`. A damaged value removes nothing."""
    if not value:
        return NOTHING_REMOVED
    try:
        packed = zlib.decompress(value)
    except zlib.error:
        return NOTHING_REMOVED
    count, *bounds = accumulate(struct.unpack(f"<{len(packed) // 8}q", packed))
    return Removed(Gaps(bounds[:count]), Gaps(bounds[count:]))
