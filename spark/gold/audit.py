"""The audit: is every offset that the log gave out in bronze, once?

Spark collects the offsets of each hour in bitmaps. The accounts keep them as ranges, so that a log without
holes needs a few numbers, whatever its length.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

SHIFT = 15
BITS = 1 << SHIFT  # offsets of one bitmap
LISTED_RANGES = 100  # of missing offsets; their number is always complete
SUMS = ("rows", "gap_markers", "lost", "deleted", "quarantined", "damaged", "lost_in_log")


def blocks(bronze: DataFrame) -> DataFrame:
    """Return one row for each hour, node, epoch and block of offsets."""
    content = "topic" if "topic" in bronze.columns else "event"
    measures = (
        "count(*) AS rows",
        "min(offset) AS first",
        "max(offset) AS last",
        f"bitmap_construct_agg(offset & {BITS - 1}) AS bits",
        "count(lost) AS gap_markers",
        "coalesce(sum(lost), 0) AS lost",
        f"count_if({content} IS NULL AND lost IS NULL) AS deleted",
    )
    block = F.shiftright("offset", SHIFT).alias("block")
    return bronze.groupBy("date", "hour", "node", "epoch", block).agg(*map(F.expr, measures))


@dataclass(slots=True)
class Account:
    """What the tables have of one kind, node and epoch."""

    kind: str
    node: str
    epoch: int
    rows: int = 0
    gap_markers: int = 0
    lost: int = 0  # records that gap markers stand for
    deleted: int = 0  # rows of which `spark.delete` left only the offset
    quarantined: int = 0  # lines that were there and could not be read
    damaged: int = 0  # offsets in segments that could not be read as lines
    lost_in_log: int = 0  # offsets that were gone from the log before they were read
    ranges: list[list[int]] = field(default_factory=list)  # first and last offset of rows and of bad lines

    @classmethod
    def of_block(cls, kind: str, row: Any) -> Account:
        sums = {name: row[name] for name in SUMS[:4]}
        return cls(
            kind, row["node"], row["epoch"], **sums, ranges=list(_ranges_of(row["bits"], row["block"]))
        )

    @classmethod
    def of_bad_line(cls, row: Any) -> Account:
        """A hole in a segment is not a quarantined line."""
        count = 1 if row["lost"] is None else row["lost"]
        if count == 1 and row["offset"] is not None and not row["is_absent"]:
            return cls(row["kind"], row["node"], row["epoch"], quarantined=1, ranges=[[row["offset"]] * 2])
        return cls(row["kind"], row["node"], row["epoch"], damaged=count)

    def report(self, deleted_before: tuple[int, int] = (0, 0)) -> dict[str, Any]:
        """Return a row of gold/audit. Offsets before the position *deleted_before* may be missing."""
        pairs = zip(self.ranges, self.ranges[1:], strict=False)
        holes = [(one[1] + 1, other[0] - 1) for one, other in pairs]
        holes = [(first, last) for first, last in holes if (self.epoch, last) >= deleted_before]
        distinct = sum(last + 1 - first for first, last in self.ranges) - self.quarantined
        return {
            **{name: getattr(self, name) for name in ("kind", "node", "epoch", *SUMS)},
            "first": self.ranges[0][0] if self.ranges else -1,
            "last": self.ranges[-1][1] if self.ranges else -1,
            "distinct": distinct,
            "missing": sum(last + 1 - first for first, last in holes),
            "duplicates": self.rows - distinct,
            "ok": not (holes or self.rows != distinct or self.lost_in_log or self.damaged),
            "missing_ranges": [{"first": first, "last": last} for first, last in holes[:LISTED_RANGES]],
        }


def merged(accounts: Iterable[Account | Mapping[str, Any]]) -> list[Account]:
    """Add up the accounts, or their stored form, of each kind, node and epoch."""
    totals: dict[tuple[str, str, int], Account] = {}
    for each in accounts:
        account = each if isinstance(each, Account) else Account(**each)
        key = (account.kind, account.node, account.epoch)
        total = totals.setdefault(key, Account(*key))
        for name in SUMS:
            setattr(total, name, getattr(total, name) + getattr(account, name))
        total.ranges += account.ranges
    for total in totals.values():
        joined: list[list[int]] = []
        for first, last in sorted(total.ranges):
            if joined and first <= joined[-1][1] + 1:
                joined[-1][1] = max(joined[-1][1], last)
            else:
                joined.append([first, last])
        total.ranges = joined
    return [totals[key] for key in sorted(totals)]


def _ranges_of(bitmap: bytes, block: int) -> Iterator[list[int]]:
    bits = int.from_bytes(bitmap, "little")
    offset = block * BITS
    while bits:
        skipped = (bits & -bits).bit_length() - 1
        bits >>= skipped
        length = (~bits & (bits + 1)).bit_length() - 1
        bits >>= length
        offset += skipped + length
        yield [offset - length, offset - 1]
