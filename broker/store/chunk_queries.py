"""Range reads and searches in the `chunk` table. All of them use its index."""

from __future__ import annotations

import sqlite3

from broker.store.base import LogPoint

MAX_SCANNED_OFFSETS = 16_384  # a search bisects down to this many offsets, then scans the index

_FIRST_CHUNK = "FROM chunk WHERE log = :log AND last_offset >= :start ORDER BY last_offset LIMIT 1"

# One result row, because fetching each row releases the GIL and a busy event loop is slow to return it.
_READ = f"""
    SELECT group_concat(last_offset || ':' || hex(records)) FROM chunk
    WHERE log = :log AND last_offset >= :start
    AND last_offset < (SELECT last_offset {_FIRST_CHUNK}) + :count
    AND last_position < (SELECT last_position {_FIRST_CHUNK}) + :size
"""

_SCAN = """
    SELECT CAST(coalesce(records, '') AS BLOB) FROM chunk
    WHERE log = ? AND last_offset >= ? AND last_position >= ? AND last_ms >= ?
    ORDER BY last_offset LIMIT 1
"""


def read_chunks(db: sqlite3.Connection, log_id: int, start: int, count: int, size: int) -> list[bytes]:
    """See `DurableStore.read_chunks`."""
    (text,) = db.execute(_READ, {"log": log_id, "start": start, "count": count, "size": size}).fetchone()
    if text is None:
        return []
    chunks = [item.partition(":") for item in text.split(",")]
    chunks.sort(key=lambda chunk: int(chunk[0]))  # group_concat guarantees no order
    return [bytes.fromhex(digits) for _, _, digits in chunks]


def find_chunk(db: sqlite3.Connection, log_id: int, point: LogPoint, newest: int) -> bytes | None:
    """See `DurableStore.find_chunk`."""
    low = point.offset
    high = newest
    while high - low > MAX_SCANNED_OFFSETS:
        middle = (low + high) // 2
        probe = db.execute(f"SELECT last_position, last_ms {_FIRST_CHUNK}", {"log": log_id, "start": middle})
        position, timestamp_ms = probe.fetchone() or (point.position, point.timestamp_ms)
        if position >= point.position and timestamp_ms >= point.timestamp_ms:
            high = middle
        else:
            low = middle + 1
    row = db.execute(_SCAN, (log_id, low, point.position, point.timestamp_ms)).fetchone()
    return None if row is None else bytes(row[0])
