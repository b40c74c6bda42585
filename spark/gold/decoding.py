"""Hourly tables about decoding, computed with Arrow on the executors.

gold/decoding     the audit: bronze = decoded + quarantined + unmatched + pending
gold/unmatched    messages and bytes per topic that no rule matched
gold/series       count, sum, minimum and maximum per rule, topic and numeric field
gold/values       the same per rule, series, field and ten minutes of event time
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from spark.gold.columns import MINUTE, rounded_down
from spark.gold.rows import added, write_table
from spark.silver.layout import SERIES_TAG
from spark.silver.progress import Offsets
from spark.silver.scan import IDENTITY, RowGroup, before, read_chunks, row_groups
from spark.silver.worker import TIMESTAMP
from spark.storage import Location, remove_tree
from spark.tables import Hour

Sources = Mapping[str, Sequence[Location]]

OUTCOMES = ("decoded", "quarantined", "unmatched")
COUNTS = ("bronze", *OUTCOMES, "pending")
SERIES = ("rule", "topic", "field")
STATISTICS = {"count": "sum", "sum": "sum", "min": "min", "max": "max"}  # and how each is merged
VALUE_KEYS = ("rule", "series", "field")
SPAN = STATISTICS | {"first": "min", "last": "max"}  # with the first and the last event time
INTERVAL = 10 * MINUTE
# A device whose clock is unset or in another zone is placed by the time of arrival.
MAX_AGE = 366 * 24 * 60 * MINUTE
MAX_AHEAD = 5 * MINUTE
MULTIPLIER = 0x9E3779B97F4A7C15  # odd, so multiplication permutes 64-bit integers


def compute_hour(gold: Location, hour: Hour, files: Sources, end: Offsets) -> None:
    """Write the tables of one hour. *files* has the keys `bronze`, `points` and OUTCOMES."""
    groups = {name: row_groups(each) for name, each in files.items()}
    unmatched = (
        pa.table({"topic": rows["topic"], "messages": pa.repeat(1, len(rows)), "bytes": rows["size"]})
        for rows in read_chunks(groups["unmatched"], ["topic", "size"])
    )
    timed = (
        rows.append_column("event_time", rounded_down(rows["first"], INTERVAL))
        for rows in measurements(groups["points"])
    )
    values = merge_statistics(timed, [*VALUE_KEYS, "topic", "event_time"], SPAN)
    tables = {
        "decoding": [pa.Table.from_pylist([balance(groups, end)])] if files["bronze"] else [],
        "unmatched": [rows.sort_by("topic") for rows in added(unmatched, ["topic"], ["messages", "bytes"])],
        "series": merge_statistics(values, SERIES),
        "values": list(
            map(
                with_timestamps,
                merge_statistics(values, [*VALUE_KEYS, "event_time"], SPAN | {"topic": "min"}),
            )
        ),
    }
    for name, found in tables.items():
        folder = gold / name / f"date={hour[0]}" / f"hour={hour[1]}"
        if found:
            write_table(folder, found[0])
        else:
            remove_tree(folder)


def balance(groups: Mapping[str, Sequence[RowGroup]], end: Offsets) -> dict[str, Any]:
    """Compare the messages before *end*. The checksum exposes a loss that a duplicate hides in the count."""
    is_message = pc.field("topic").is_valid()  # gap markers have no topic
    row: dict[str, Any] = {}
    checksums = {}
    for name in ("bronze", *OUTCOMES):
        row[name] = checksums[name] = 0
        for rows in read_chunks(groups[name], [*IDENTITY, "topic"], is_message & before(end)):
            row[name] += len(rows)
            checksums[name] += checksum(rows)
    row["ok"] = all(
        (sums["bronze"] - sum(sums[name] for name in OUTCOMES)) % 2**64 == 0 for sums in (row, checksums)
    )
    row["pending"] = sum(
        map(len, read_chunks(groups["bronze"], [*IDENTITY, "topic"], is_message & ~before(end)))
    )
    row["bronze"] += row["pending"]
    return row


def checksum(rows: pa.Table) -> int:
    """Return the sum of a 64-bit hash of each (node, epoch, offset)."""
    nodes = rows["node"].combine_chunks().dictionary_encode()
    seeds = [zlib.crc32(node.encode()) << 32 for node in nodes.dictionary.to_pylist()]
    hashes = pa.array(seeds, pa.uint64()).take(nodes.indices)
    for name in ("epoch", "offset", "epoch"):  # the third round spreads the bits of the offset
        hashes = pc.multiply(pc.add(hashes, rows[name].cast(pa.uint64())), pa.scalar(MULTIPLIER, pa.uint64()))
        hashes = pc.bit_wise_xor(hashes, pc.shift_right(hashes, pa.scalar(29, pa.uint64())))
    return int(pc.sum(hashes).as_py())


def measurements(groups: Iterable[RowGroup]) -> Iterator[pa.Table]:
    """Yield numeric points with the columns of SPAN. Leave out commands and values of bad quality."""
    columns = [*SERIES, "number", "tags", "received_at", "event_time"]
    for rows in read_chunks(groups, columns, pc.is_finite(pc.field("number"))):
        series = rows["topic"]
        if rows["tags"].null_count < len(rows):
            for tag, pattern in (("command", "^true$"), ("quality", r"^(bad|stale|-?\d+)$")):
                if len(rows):
                    marked = pc.match_substring_regex(pc.map_lookup(rows["tags"], tag, "first"), pattern)
                    if pc.any(marked).as_py():
                        rows = rows.filter(pc.invert(marked.fill_null(False)))
            if not len(rows):
                continue
            series = pc.coalesce(pc.map_lookup(rows["tags"], SERIES_TAG, "first"), rows["topic"])
        received = rows["received_at"].cast(pa.int64())
        stated = rows["event_time"].cast(pa.int64())
        age = pc.subtract(received, stated)
        is_plausible = pc.and_(pc.less_equal(age, MAX_AGE), pc.greater_equal(age, -MAX_AHEAD))
        time = pc.if_else(is_plausible.fill_null(False), stated, received)
        keys = {name: rows[name] for name in SERIES} | {"series": series, "first": time, "last": time}
        yield pa.table(keys | dict.fromkeys(STATISTICS, rows["number"]) | {"count": pa.repeat(1, len(rows))})


def with_timestamps(rows: pa.Table) -> pa.Table:
    for name in ("event_time", "first", "last"):
        rows = rows.set_column(rows.schema.get_field_index(name), name, rows[name].cast(TIMESTAMP))
    return rows


def merge_statistics(
    tables: Iterable[pa.Table], keys: Sequence[str], merges: Mapping[str, str] = STATISTICS
) -> list[pa.Table]:
    """Return one table with one row per key, sorted; or none if there are no rows."""
    merged = added((rows for rows in tables if len(rows)), keys, merges)
    return [rows.sort_by([(key, "ascending") for key in keys]) for rows in merged]
