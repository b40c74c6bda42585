"""Consistency rules between rows. `verify` reports violations and `salvage` removes them."""

from __future__ import annotations

from typing import NamedTuple

from broker.store.base import Table


class Rule(NamedTuple):
    """Selects the rows of `table` that have one kind of problem."""

    table: Table
    problem: str
    where: str
    update: str = ""  # SQL assignments that repair such a row; without them it is deleted


def _unique(table: Table, columns: str, among: str = "1") -> Rule:
    """Return a rule that keeps only the latest of the rows that are equal in *columns*."""
    latest = f"SELECT max(id) FROM {table.sql_name} WHERE {among} GROUP BY {columns}"
    return Rule(table, f"duplicates a later row ({columns})", f"{among} AND id NOT IN ({latest})")


def _refers(table: Table, target: Table) -> Rule:
    """Return the rule for a column that is named after the table it refers to."""
    name = target.sql_name
    return Rule(table, f"refers to a missing {name}", f"{name} NOT IN (SELECT id FROM {name})")


_UNUSED_MESSAGE = """
    id NOT IN (
        SELECT message FROM delivery UNION SELECT message FROM held UNION SELECT message FROM retained
        UNION SELECT will FROM session WHERE will IS NOT NULL
    )
"""
_UNUSED_RUN = "id NOT IN (SELECT run FROM part)"
_NOT_IN_BACKLOG = " AND id NOT IN (SELECT content FROM backlog)"
_BACKLOG_WITHOUT_CONTENT = """
    CASE run_length WHEN 0 THEN content NOT IN (SELECT id FROM message)
    ELSE NOT EXISTS (SELECT 1 FROM run WHERE run.id = content AND run.count = backlog.run_length) END
"""
_DUPLICATE_RETAINED_TOPIC = """
    message IN (SELECT id FROM message) AND id NOT IN (
        SELECT max(retained.id) FROM retained JOIN message ON message.id = retained.message
        GROUP BY topic_name
    )
"""
_PART_OUTSIDE_RUN = """
    NOT EXISTS (SELECT 1 FROM run WHERE run.id = part.run AND part.first + part.count <= run.count)
"""
_PART_REUSES_PACKET_ID = """
    packet_id > 0 AND (
        EXISTS (
            SELECT 1 FROM delivery AS other WHERE other.session = part.session
            AND other.packet_id BETWEEN part.packet_id AND part.packet_id + part.count - 1
        ) OR EXISTS (
            SELECT 1 FROM part AS other WHERE other.session = part.session
            AND other.id > part.id AND other.packet_id > 0
            AND other.packet_id < part.packet_id + part.count
            AND part.packet_id < other.packet_id + other.count
        )
    )
"""
_CHUNK_OUTSIDE_LOG = """
    EXISTS (SELECT 1 FROM log WHERE log.id = chunk.log AND last_offset NOT BETWEEN oldest AND newest)
"""
_OVERLAPPING_CHUNK = """
    id IN (
        SELECT min(one.id, other.id) FROM chunk AS one CROSS JOIN chunk AS other
        WHERE other.log = one.log AND other.id != one.id
        AND other.last_offset BETWEEN one.first_offset AND one.last_offset
    )
"""
_CURSOR_PAST_LOG = """
    id IN (
        SELECT cursor.id FROM cursor JOIN log ON name = log_name AND log.epoch = cursor.epoch
        WHERE acked > newest
    )
"""

# Removing a row can orphan others. The order lets a single pass remove those too.
RULES = (
    Rule(
        Table.SESSION,
        "refers to a missing will message",
        "will IS NOT NULL AND will NOT IN (SELECT id FROM message)",
        update="will = NULL, will_delay = 0, will_due = NULL",
    ),
    Rule(Table.SESSION, "has neither persistent state nor a will", "whole = 0 AND will IS NULL"),
    _unique(Table.SESSION, "client_id"),
    _refers(Table.SUBSCRIPTION, Table.SESSION),
    _unique(Table.SUBSCRIPTION, "session, topic_filter"),
    _refers(Table.DELIVERY, Table.SESSION),
    _refers(Table.DELIVERY, Table.MESSAGE),
    _unique(Table.DELIVERY, "session, packet_id", among="packet_id > 0"),
    _refers(Table.HELD, Table.SESSION),
    _refers(Table.HELD, Table.MESSAGE),
    _unique(Table.HELD, "session, packet_id"),
    _refers(Table.RETAINED, Table.MESSAGE),
    Rule(Table.RETAINED, "duplicates a later row (topic_name)", _DUPLICATE_RETAINED_TOPIC),
    _unique(Table.NOTE, "key"),
    _refers(Table.PART, Table.SESSION),
    Rule(Table.PART, "refers to a missing or shorter run", _PART_OUTSIDE_RUN),
    Rule(Table.PART, "has the packet identifier of another delivery", _PART_REUSES_PACKET_ID),
    # The broker deletes the backlog of an ended session in steps, so that one may lack its session.
    Rule(Table.BACKLOG, "refers to a missing message or run", _BACKLOG_WITHOUT_CONTENT),
    Rule(Table.RUN, "is unreferenced", _UNUSED_RUN + _NOT_IN_BACKLOG),
    Rule(Table.MESSAGE, "is unreferenced", _UNUSED_MESSAGE + _NOT_IN_BACKLOG),
    _unique(Table.LOG, "name"),
    _refers(Table.CHUNK, Table.LOG),
    Rule(Table.CHUNK, "is outside the offsets of its log", _CHUNK_OUTSIDE_LOG),
    Rule(Table.CHUNK, "overlaps a later chunk", _OVERLAPPING_CHUNK),
    _unique(Table.QUEUE_CLIENT, "name"),
    Rule(Table.CURSOR, "refers to a missing queue client", "client NOT IN (SELECT name FROM queue_client)"),
    Rule(Table.CURSOR, "is past the end of its log", _CURSOR_PAST_LOG),
    _unique(Table.CURSOR, "client, log_name"),
    _unique(Table.SESSION_STATE, "key"),
)

# Stands in for the table in a store of an older format.
EMPTY_BACKLOG = "WITH backlog (content) AS (SELECT 0 WHERE 0)"

# The sessions whose row in `backlog_total` does not match their backlog.
WRONG_BACKLOG_TOTALS = """
    SELECT DISTINCT session FROM (
        SELECT * FROM backlog_total UNION ALL
        SELECT session, sum(max(1, run_length)), sum(cost), sum(qos = 0), sum((qos = 0) * cost)
        FROM backlog GROUP BY session
    ) GROUP BY session, messages, cost, qos_0_messages, qos_0_cost HAVING count(*) = 1
"""

# The name of each log with holes, and the number of records missing between `oldest` and `newest`.
MISSING_RECORDS = """
    SELECT name, missing FROM (
        SELECT name, newest + 1 - oldest - (
            SELECT total(last_offset + 1 - max(first_offset, oldest)) FROM chunk
            WHERE chunk.log = log.id AND last_offset BETWEEN oldest AND newest
        ) AS missing FROM log
    ) WHERE missing > 0
"""
