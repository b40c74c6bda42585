"""Finds the changes that can be committed ahead of a batch that does not fit on the disk as a whole.

Nothing is acknowledged before the rest of the batch has committed. If the broker crashes first, these
changes lose nothing: they remove only what is finished, and add only rows that nothing refers to yet.
"""

from __future__ import annotations

import json
import sqlite3
from bisect import bisect_left
from collections.abc import Iterator

from broker.store.base import Batch, Row, Table
from broker.store.schema import COLUMNS, column_names
from broker.store.statements import TRIMMED_CHUNKS

Rows = dict[int, Row | None]

PAYLOAD_TABLES = (Table.MESSAGE, Table.RUN)
# The tables whose rows refer to a payload, and the column that does. IDs are unique across tables.
HOLDERS = {
    table: column
    for table in Table
    for column in column_names(table)
    if column in ("will", "message", "run", "content")
}
# Their deletions belong to larger changes: a will is published, and a held message may move to a queue.
INSEPARABLE_TABLES = (Table.SESSION, Table.HELD)

_AMONG = "id IN (SELECT value FROM json_each(?))"


def adds_payloads(batch: Batch) -> bool:
    return any(any(batch.rows.get(table, {}).values()) for table in (*PAYLOAD_TABLES, Table.CHUNK))


def final_deletions(db: sqlite3.Connection, batch: Batch) -> Iterator[tuple[Table, Rows]]:
    """Yield the deletions of stored rows whose data no other row of *batch* takes over.

    Commit each table's deletions before asking for the next, since payloads follow their last reference.
    """
    if batch.trims:
        yield (
            Table.CHUNK,
            {number: None for (number,) in db.execute(TRIMMED_CHUNKS, [json.dumps(batch.trims)])},
        )
    written_ids = sorted(number for table in HOLDERS for number, _ in _written(batch, table))
    needed_payloads = {number for table in HOLDERS for number in _payloads_of_written(batch, table)}
    for table, column in HOLDERS.items():
        if table in INSEPARABLE_TABLES:
            continue
        count = "count" if table is Table.PART else "1"  # a part reserves one ID for each message
        query = f"SELECT id, id + {count}, {column} FROM {table.sql_name} WHERE {_AMONG}"
        if table is Table.BACKLOG:  # its messages may have been copied into a new run of the same session
            queues = (Table.DELIVERY, Table.PART, Table.BACKLOG)
            sessions = {int(row.values[0]) for each in queues for _, row in _written(batch, each)}
            query += f" AND session NOT IN ({', '.join(map(str, sessions))})"
        # A row that takes over keeps the payload, or uses the IDs that the deleted row reserved.
        final: Rows = {
            first: None
            for first, end, payload in db.execute(query, [_deleted(batch, table)])
            if payload not in needed_payloads
            and bisect_left(written_ids, first) == bisect_left(written_ids, end)
        }
        yield table, final
    unused = " AND ".join(
        f"(id IN (SELECT {column} FROM {table.sql_name})) IS NOT 1" for table, column in HOLDERS.items()
    )
    for table in PAYLOAD_TABLES:
        query = f"SELECT id FROM {table.sql_name} WHERE {_AMONG} AND {unused}"
        stored = db.execute(query, [_deleted(batch, table)])
        yield table, {number: None for (number,) in stored if number not in needed_payloads}


def split_payloads(batch: Batch, room_bytes: int) -> tuple[dict[Table, Rows], Batch]:
    """Return the payload rows that *batch* writes, and the rest of it. Take none unless all of them fit."""
    payloads: dict[Table, Rows] = {table: dict(_written(batch, table)) for table in PAYLOAD_TABLES}
    size = sum(
        len(blob) for table in PAYLOAD_TABLES for _, row in _written(batch, table) for blob in row.blobs
    )
    if size > room_bytes:
        return {}, batch
    rest = dict(batch.rows)
    for table in payloads.keys() & rest.keys():
        rest[table] = {number: None for number, row in rest[table].items() if row is None}
    return payloads, Batch(batch.number, batch.fsync, rest, batch.clock, batch.trims)


def _written(batch: Batch, table: Table) -> Iterator[tuple[int, Row]]:
    return ((number, row) for number, row in batch.rows.get(table, {}).items() if row is not None)


def _payloads_of_written(batch: Batch, table: Table) -> Iterator[int | None]:
    index = column_names(table).index(HOLDERS[table]) - len(COLUMNS[table][0])
    return (row.values[index] for _, row in _written(batch, table))


def _deleted(batch: Batch, table: Table) -> str:
    return json.dumps([number for number, row in batch.rows.get(table, {}).items() if row is None])
