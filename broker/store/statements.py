"""Turns a batch into as few SQL statements as possible.

Every statement, and every row of an `executemany`, releases the GIL. Getting it back from a busy event
loop costs more than writing the rows, so one statement carries many rows.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from functools import cache
from typing import Any, Final, NamedTuple

from broker.store.base import Batch, Row, Table
from broker.store.schema import COLUMNS, column_names

MAX_STATEMENT_ROWS: Final = 512  # a power of two
MAX_EXACT_ROWS: Final = 32
MAX_STATEMENT_BYTES = 1024 * 1024  # of BLOBs; the last row may exceed it
PROBE_BYTES: Final = 16  # must reach the disk before a failed store counts as writable again

TRIMMED_CHUNKS: Final = """
    SELECT chunk.id FROM json_each(?) AS trims CROSS JOIN chunk
    WHERE log = CAST(trims.key AS INTEGER) AND last_offset < CAST(trims.value AS INTEGER)
"""
TRIM_LOGS: Final = f"DELETE FROM chunk WHERE id IN ({TRIMMED_CHUNKS})"


class Statement(NamedTuple):
    """An SQL statement, its parameters and the total size of the BLOBs among them."""

    sql: str
    cells: list[Any]
    size: int = 0


def batch_statements(batch: Batch, probe: bool = False) -> Iterator[Statement]:
    """Yield the statements that apply *batch*. With *probe*, also write filler to test the disk."""
    meta: list[Any] = ["probe", os.urandom(PROBE_BYTES // 2).hex()] if probe else []
    if batch.clock is not None:
        meta += ["time", batch.clock.time, "wall", batch.clock.wall]
    if meta:
        yield Statement(f"REPLACE INTO meta VALUES {', '.join(['(?, ?)'] * (len(meta) // 2))}", meta)
    # Backlog rows go first, because they decide whether the content that they refer to may be deleted.
    for table in sorted(batch.rows, key=Table.BACKLOG.__ne__):
        changes = batch.rows[table]
        deleted = [number for number, row in changes.items() if row is None]
        if len(deleted) < len(changes):
            yield from _put_statements(table, changes, len(changes) - len(deleted))
        # A statement that runs triggers keeps each page that it changes in memory until it ends.
        step = MAX_STATEMENT_ROWS if table is Table.BACKLOG else max(1, len(deleted))
        for start in range(0, len(deleted), step):
            yield Statement(_delete_sql(table), [json.dumps(deleted[start : start + step])])
    if batch.trims:
        yield Statement(TRIM_LOGS, [json.dumps(batch.trims)])


def _put_statements(table: Table, changes: dict[int, Row | None], remaining: int) -> Iterator[Statement]:
    """Yield the statements that write the *remaining* rows of *changes* that are not deletions."""
    width = 1 + sum(map(len, COLUMNS[table]))
    capacity = _next_capacity(remaining, 0)
    short_statements = count = size = 0
    cells: list[Any] = []
    for number, row in changes.items():
        if row is None:
            continue
        values, blobs = row
        cells += (number, *blobs, *values)
        for blob in blobs:
            size += len(blob)
        count += 1
        if count in (capacity, remaining) or size > MAX_STATEMENT_BYTES:
            while capacity // 2 >= count:  # cut short by MAX_STATEMENT_BYTES
                capacity //= 2
            cells += [None] * (width * (capacity - count))
            yield Statement(_put_sql(table, capacity, count == capacity), cells, size)
            short_statements += capacity < MAX_STATEMENT_ROWS
            remaining -= count
            capacity = _next_capacity(remaining, short_statements)
            count = size = 0
            cells = []


def _next_capacity(remaining: int, short_statements: int) -> int:
    """Return the row count of the next statement. Large ones are powers of two, so that few are prepared.

    Padding costs as much as real rows, so only the third short statement is rounded up.
    """
    if remaining <= MAX_EXACT_ROWS:
        return remaining
    size = 1 << (remaining - 1).bit_length() if short_statements >= 2 else 1 << remaining.bit_length() >> 1
    return min(MAX_STATEMENT_ROWS, size)


@cache
def _put_sql(table: Table, rows: int, full: bool) -> str:
    """Return SQL that inserts or replaces *rows* rows. Unless *full*, rows with a NULL ID are padding."""
    columns = ("id", *column_names(table))
    row = f"({', '.join('?' * len(columns))})"
    # A backlog row never changes, and replacing one would count it twice.
    verb = "INSERT OR IGNORE" if table is Table.BACKLOG else "REPLACE"
    into = f"{verb} INTO {table.sql_name} ({', '.join(columns)})"
    values = f"VALUES {', '.join([row] * rows)}"
    return f"{into} {values}" if full else f"{into} SELECT * FROM ({values}) WHERE column1 IS NOT NULL"


@cache
def _delete_sql(table: Table) -> str:
    sql = f"DELETE FROM {table.sql_name} WHERE id IN (SELECT value FROM json_each(?))"
    if table in (Table.MESSAGE, Table.RUN):
        sql += f" AND NOT EXISTS (SELECT 1 FROM backlog WHERE content = {table.sql_name}.id)"
    return sql
