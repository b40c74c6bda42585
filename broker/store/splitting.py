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
# The columns that refer to the rows of each payload table.
REFERENCES = {
    target: [(table, target.sql_name) for table in Table if target.sql_name in column_names(table)]
    for target in PAYLOAD_TABLES
}
# A held message may move to a queue, where no row shows that it is the same one.
HOLDER_TABLES = sorted({table for each in REFERENCES.values() for table, _ in each} - {Table.HELD})
REFERENCES[Table.MESSAGE].append((Table.SESSION, "will"))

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
    written_ids = sorted(number for table in HOLDER_TABLES for number, _ in _written(batch, table))
    written_messages = {
        row.values[column_names(table).index("message") - len(COLUMNS[table][0])]
        for table in HOLDER_TABLES
        if "message" in column_names(table)
        for _, row in _written(batch, table)
    }
    for table in HOLDER_TABLES:
        count = "max(count, 1)" if "count" in column_names(table) else "1"
        message = "message" if "message" in column_names(table) else "NULL"
        stored = db.execute(
            f"SELECT id, id + {count}, {message} FROM {table.sql_name} WHERE {_AMONG}",
            [_deleted(batch, table)],
        )
        # A part's successors take the IDs that it reserved. A redistributed delivery keeps its message.
        final: Rows = {
            first: None
            for first, end, message_id in stored
            if bisect_left(written_ids, first) == bisect_left(written_ids, end)
            and not (message_id and message_id in written_messages)
        }
        yield table, final
    for table in PAYLOAD_TABLES:
        unused = " AND ".join(
            f"(id IN (SELECT {column} FROM {holder.sql_name})) IS NOT 1"
            for holder, column in REFERENCES[table]
        )
        stored = db.execute(
            f"SELECT id FROM {table.sql_name} WHERE {_AMONG} AND {unused}", [_deleted(batch, table)]
        )
        yield table, {number: None for (number,) in stored}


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


def _deleted(batch: Batch, table: Table) -> str:
    return json.dumps([number for number, row in batch.rows.get(table, {}).items() if row is None])
