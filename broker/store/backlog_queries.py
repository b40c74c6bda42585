"""Reads the `backlog` table, which holds the queued messages that sessions do not keep in memory.

These functions run in the writer thread. Each query has one result row of JSON, because fetching a row
releases the GIL and a busy event loop is slow to return it.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from broker.store.base import DurableStore, Row, Table
from broker.store.schema import BLOCK_BITS, column_names

MAX_INLINE_BYTES: Final = 16 << 10  # larger contents are fetched separately, which avoids the hex encoding
MAX_SCANNED_BLOCKS: Final = 128  # in one query, so that a sparse backlog does not delay commits


class BacklogRow(NamedTuple):
    """A row of the `backlog` table, with its ID. docs/development/store-tables.md describes the columns."""

    id: int
    session: int
    content: int
    run_length: int
    cost: int
    qos: int
    retain: int
    requested: int
    identifiers: str
    share: str
    topic_name: str
    mark: str
    expires_at: float | None


class BacklogTotal(NamedTuple):
    """What one session has in the `backlog` table."""

    session: int
    messages: int
    cost: int
    qos_0_messages: int
    qos_0_cost: int
    last_id: int  # of the whole table
    expires_at: float | None  # the earliest


class Page(NamedTuple):
    """Some of a session's rows, oldest first, and the messages and runs that they refer to."""

    rows: list[BacklogRow]
    contents: dict[int, Row]  # by row ID
    end_id: int  # the search has covered the rows up to this ID


class Span(NamedTuple):
    """The rows of *session* with an ID above *after_id* and up to *last_id*."""

    session: int
    after_id: int
    last_id: int


_IN_SPAN: Final = "session = ?1 AND id > ?2 AND id <= ?3"
_ROWS: Final = f"""
    SELECT json_group_array(json_array(id, {", ".join(column_names(Table.BACKLOG))}))
    FROM (SELECT * FROM backlog {{}} LIMIT ?4)
"""
_IN_BLOCKS: Final = f"""
    INDEXED BY backlog_order WHERE id >> {BLOCK_BITS} IN (SELECT number FROM block) AND {_IN_SPAN}
    ORDER BY id >> {BLOCK_BITS}, id
"""
# The rows in the span's first blocks that are not empty, and the last of those blocks if others may follow.
_OLDEST: Final = f"""
    WITH RECURSIVE block(number) AS (
        SELECT (SELECT min(id) FROM backlog WHERE id > ?2) >> {BLOCK_BITS}
        UNION ALL
        SELECT (SELECT min(id) FROM backlog WHERE id >= (number + 1) << {BLOCK_BITS}) >> {BLOCK_BITS}
        FROM block WHERE number < ?3 >> {BLOCK_BITS} LIMIT {MAX_SCANNED_BLOCKS}
    )
    SELECT ({_ROWS.format(_IN_BLOCKS)}), CASE count(number) WHEN {MAX_SCANNED_BLOCKS} THEN max(number) END
    FROM block
"""
_EXPIRED: Final = _ROWS.format(f"INDEXED BY backlog_expiry WHERE {_IN_SPAN} AND expires_at <= ?5")
_NEXT_EXPIRY: Final = f"""
    SELECT expires_at FROM backlog INDEXED BY backlog_expiry
    WHERE {_IN_SPAN} AND expires_at > ?4 ORDER BY expires_at LIMIT 1
"""
_TOTALS: Final = """
    SELECT *,
        (SELECT coalesce(max(id), 0) FROM backlog),
        (SELECT min(expires_at) FROM backlog WHERE session = total.session AND expires_at IS NOT NULL)
    FROM backlog_total AS total
"""
_BY_ID: Final = "WHERE id IN (SELECT value FROM json_each(?))"
_SMALL_RUNS: Final = f"""
    SELECT json_group_array(json_array(id, hex(packets), count, client_id, five, size, place))
    FROM run {_BY_ID}
"""
_SMALL_MESSAGES: Final = f"""
    SELECT json_group_array(
        json_array(id, hex(payload), hex(properties), topic_name, qos, retain, client_id, expires_at)
    ) FROM message {_BY_ID}
"""

# Conditions that select the contents which are needed at start-up, without scanning their tables.
_MESSAGES_OF_SESSIONS: Final = (
    "SELECT message FROM delivery UNION SELECT message FROM held UNION SELECT will FROM session"
)
_RESTORED_MESSAGE: Final = f"id IN ({_MESSAGES_OF_SESSIONS} UNION SELECT message FROM retained)"
RESTORED_CONTENTS: Final = {
    Table.MESSAGE: f"id IN ({_MESSAGES_OF_SESSIONS})",
    Table.RUN: "id IN (SELECT run FROM part)",
}
_RESTORED_AND_PAGED: Final = f"""
    SELECT id FROM message WHERE {_RESTORED_MESSAGE}
    AND EXISTS (SELECT 1 FROM backlog WHERE content = message.id)
    UNION SELECT run FROM part WHERE EXISTS (SELECT 1 FROM backlog WHERE content = run)
"""


def read_totals(store: DurableStore) -> list[BacklogTotal]:
    """Return the total of each session that has rows. The cost does not grow with their number."""
    return [BacklogTotal(*row) for row in store.select(_TOTALS, ())]


def read_restored_contents(store: DurableStore) -> set[int]:
    """Return the IDs of the messages and runs that both a backlog and another table refer to."""
    return {row_id for (row_id,) in store.select(_RESTORED_AND_PAGED, ())}


def read_oldest(store: DurableStore, span: Span, count: int, size: int) -> Page:
    """Return the first rows of *span*: at most *count*, and no more once their cost has reached *size*."""
    rows, end_id = _scan(store, span, count)
    return _with_contents(store, rows, end_id, size)


def read_matching(
    store: DurableStore, span: Span, count: int, size: int, matches: Callable[[BacklogRow], bool]
) -> Page:
    """Like `read_oldest`, but return only the matching ones among the first *count* rows."""
    rows, end_id = _scan(store, span, count)
    return _with_contents(store, list(filter(matches, rows)), end_id, size)


def read_abandoned(store: DurableStore, span: Span, count: int, size: int, shared_size: int) -> Page:
    """Like `read_oldest`, but read the contents only for shared subscriptions, up to *shared_size*."""
    rows, end_id = _cut(*_scan(store, span, count), size)
    shared = _with_contents(store, [row for row in rows if row.share], end_id, shared_size)
    return Page([row for row in rows if row.id <= shared.end_id], shared.contents, shared.end_id)


def read_expired(store: DurableStore, span: Span, count: int, size: int, now: float) -> Page:
    """Like `read_oldest`, for any of the messages that have expired at store time *now*."""
    [(rows_json,)] = store.select(_EXPIRED, (*span, count, now))
    return _with_contents(store, _parse_rows(rows_json), span.last_id, size)


def find_next_expiry(store: DurableStore, span: Span, now: float) -> float | None:
    """Return the first store time after *now* at which a message expires, if there is one."""
    found = store.select(_NEXT_EXPIRY, (*span, now))
    return found[0][0] if found and isinstance(found[0][0], float) else None


def _scan(store: DurableStore, span: Span, count: int) -> tuple[list[BacklogRow], int]:
    """Return some of the first *count* rows, perhaps none, and the ID up to which the search has gone."""
    [(rows_json, last_block)] = store.select(_OLDEST, (*span, count))
    rows = _parse_rows(rows_json)
    if len(rows) == count:
        return rows, rows[-1].id
    if last_block is None:
        return rows, span.last_id
    return rows, min(span.last_id, ((last_block + 1) << BLOCK_BITS) - 1)


def _parse_rows(rows_json: str) -> list[BacklogRow]:
    rows = json.loads(rows_json)
    rows.sort()  # json_group_array guarantees no order
    new_row = tuple.__new__  # faster than calling BacklogRow
    return [new_row(BacklogRow, row) for row in rows]


def _select_json(store: DurableStore, sql: str, parameters: Sequence[Any]) -> list[Any]:
    rows: list[Any] = json.loads(store.select(sql, parameters)[0][0])
    return rows


def _cut(rows: list[BacklogRow], end_id: int, size: int) -> tuple[list[BacklogRow], int]:
    """Return the leading rows up to the one whose cost reaches *size*, and the ID that they cover."""
    for count, row in enumerate(rows, 1):
        size -= row.cost
        if size <= 0 and count < len(rows):
            return rows[:count], row.id
    return rows, end_id


def _with_contents(store: DurableStore, rows: list[BacklogRow], end_id: int, size: int) -> Page:
    rows, end_id = _cut(rows, end_id, size)
    contents: dict[int, Row] = {}
    small = [row for row in rows if row.cost <= MAX_INLINE_BYTES]
    if ids := [row.content for row in small if row.run_length]:
        for row_id, packets, *values in _select_json(store, _SMALL_RUNS, [json.dumps(ids)]):
            contents[row_id] = Row(tuple(values), (bytes.fromhex(packets),))
    if ids := [row.content for row in small if not row.run_length]:
        for row_id, payload, block, *values in _select_json(store, _SMALL_MESSAGES, [json.dumps(ids)]):
            contents[row_id] = Row(tuple(values), (bytes.fromhex(payload), bytes.fromhex(block)))
    large = [row for row in rows if row.cost > MAX_INLINE_BYTES]
    for table, blob_count in ((Table.RUN, 1), (Table.MESSAGE, 2)):
        if ids := [row.content for row in large if bool(row.run_length) == (table is Table.RUN)]:
            sql = f"SELECT id, {', '.join(column_names(table))} FROM {table.sql_name} {_BY_ID}"
            for row_id, *cells in store.select(sql, [json.dumps(ids)]):
                contents[row_id] = Row(tuple(cells[blob_count:]), tuple(cells[:blob_count]))
    return Page(rows, contents, end_id)
