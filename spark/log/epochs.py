"""Find the records that a reader's position would skip.

A position has one epoch for each node, because a broker's epochs follow each other. Those of two brokers with
the same node name do not: an earlier epoch may appear or grow later, and both may even have the same number.
"""

from __future__ import annotations

import gzip
import zlib
from collections.abc import Iterable
from typing import Any

from spark.log.listing import Positions, Segment
from spark.log.plan import Hole, Piece, Step
from spark.schema import DATA_LOSS
from spark.storage import open_binary

COMPARED_BYTES = 4096  # of an epoch's first line
ADVICE = "Give each broker its own message_log.node"


class Epochs:
    """Keeps what is known of each epoch in *stored*, which the caller saves as JSON with its position."""

    def __init__(self, stored: dict[str, Any], remedy: str = "ingest the whole log into new tables") -> None:
        self._remedy = remedy
        self._ends: dict[str, int] = stored.setdefault("ends", {})
        # For each epoch, the checksum of its first line, by that of the segment in which it was found.
        self._first_lines: dict[str, dict[str, int]] = stored.setdefault("first_lines", {})

    def cover(self, node: str, epoch: int, end: int) -> None:
        """Note that the offsets before *end* were read, or left out on purpose."""
        key = f"{node}.{epoch}"
        self._ends[key] = max(end, self._ends.get(key, 0))

    def cover_steps(self, steps: Iterable[Step]) -> None:
        for step in steps:
            source = step.segment if isinstance(step, Piece) else step
            self.cover(source.node, source.epoch, step.high or 0)

    def cover_before(self, segments: Iterable[Segment], position: Positions) -> None:
        for segment in segments:
            epoch, offset = position.get(segment.node, (-1, 0))
            if segment.epoch <= epoch:
                self.cover(
                    segment.node, segment.epoch, offset if segment.epoch == epoch else segment.last + 1
                )

    def skipped(self, segments: Iterable[Segment], position: Positions) -> list[Hole]:
        """Return the unread parts of *segments* that reading on from *position* will not reach."""
        holes = []
        ends: dict[tuple[str, int], int] = {}
        for segment in segments:
            node, epoch = segment.node, segment.epoch
            if segment.first == 0 and self._has_new_writer(segment):
                why = f"node {node} epoch {epoch} was written by two brokers, so their offsets collide"
                holes.append(Hole(node, epoch, 0, None, f"{DATA_LOSS}{why}. {ADVICE}"))
            if epoch < position.get(node, (0, 0))[0]:
                ends[node, epoch] = max(segment.last + 1, ends.get((node, epoch), 0))
        for (node, epoch), end in ends.items():
            if (start := self._ends.get(f"{node}.{epoch}", 0)) < end:
                why = (
                    f"offsets {start} to {end - 1} of node {node} epoch {epoch} were never read, "
                    f"but reading has reached epoch {position[node][0]}. "
                    f"{ADVICE}, and {self._remedy}"
                )
                holes.append(Hole(node, epoch, start, end, DATA_LOSS + why))
        return holes

    def _has_new_writer(self, segment: Segment) -> bool:
        known = self._first_lines.setdefault(f"{segment.node}.{segment.epoch}", {})
        if str(segment.crc) in known or (checksum := _first_line_checksum(segment)) is None:
            return False
        is_new = bool(known) and checksum not in known.values()
        known[f"open {checksum}" if segment.crc is None else str(segment.crc)] = checksum
        return is_new


def _first_line_checksum(segment: Segment) -> int | None:
    try:
        with open_binary(segment.path) as file:
            return zlib.crc32((gzip.GzipFile(fileobj=file) if segment.gz else file).readline(COMPARED_BYTES))
    except (OSError, EOFError, zlib.error):  # the batch that reads the segment deals with it
        return None
