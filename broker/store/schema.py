"""The tables of a store and their migrations. docs/development/store-tables.md describes the rows."""

from __future__ import annotations

from broker.store.base import Table

APPLICATION_ID = 0x50794272  # "PyBr"
FORMAT = 7  # PRAGMA user_version

# The BLOB columns of each table, then the others. No two tables have the same sequence of types, so
# salvage can tell which table a page belongs to when the tree above it is lost.
COLUMNS: dict[Table, tuple[tuple[str, ...], tuple[str, ...]]] = {
    Table.SESSION: (
        (),
        (
            *("client_id TEXT", "user_name TEXT", "version INTEGER", "expiry_interval INTEGER"),
            *("whole INTEGER", "connected INTEGER", "ends_at REAL"),
            *("will INTEGER", "will_delay INTEGER", "will_due REAL"),
        ),
    ),
    Table.SUBSCRIPTION: (
        (),
        (
            *("session INTEGER", "topic_filter TEXT", "qos INTEGER", "no_local INTEGER"),
            *("retain_as_published INTEGER", "retain_handling INTEGER", "identifier INTEGER"),
            "share_name TEXT",
        ),
    ),
    Table.MESSAGE: (
        ("payload BLOB", "properties BLOB"),
        ("topic_name TEXT", "qos INTEGER", "retain INTEGER", "client_id TEXT", "expires_at REAL"),
    ),
    Table.DELIVERY: (
        (),
        (
            *("session INTEGER", "message INTEGER", "qos INTEGER", "retain INTEGER", "requested INTEGER"),
            *("identifiers TEXT", "share TEXT", "packet_id INTEGER", "state INTEGER"),
        ),
    ),
    Table.HELD: ((), ("session INTEGER", "packet_id INTEGER", "message INTEGER")),
    Table.RETAINED: ((), ("message INTEGER",)),
    Table.NOTE: (("value BLOB",), ("key TEXT",)),
    Table.RUN: (
        ("packets BLOB",),
        ("count INTEGER", "client_id TEXT", "five INTEGER", "size INTEGER", "place INTEGER"),
    ),
    Table.PART: (
        (),
        ("session INTEGER", "run INTEGER", "first INTEGER", "count INTEGER", "packet_id INTEGER"),
    ),
    Table.LOG: (
        (),
        (
            *("name TEXT", "epoch TEXT", "defined_at REAL", "used_at REAL"),
            *("oldest INTEGER", "newest INTEGER", "start_position INTEGER", "end_position INTEGER"),
            *("oldest_ms INTEGER", "last_ms INTEGER", "synced INTEGER"),
        ),
    ),
    Table.CHUNK: (
        ("records BLOB",),
        (
            *("log INTEGER", "first_offset INTEGER", "last_offset INTEGER"),
            *("last_position INTEGER", "last_ms INTEGER"),
        ),
    ),
    Table.QUEUE_CLIENT: ((), ("name TEXT", "user_name TEXT", "persistent INTEGER", "defined_at REAL")),
    Table.CURSOR: ((), ("client TEXT", "log_name TEXT", "epoch TEXT", "acked INTEGER", "outstanding TEXT")),
    Table.SESSION_STATE: (("value BLOB",), ("key TEXT", "encoding INTEGER")),
    Table.BACKLOG: (
        (),
        (
            *("session INTEGER", "content INTEGER", "run_length INTEGER", "cost INTEGER", "qos INTEGER"),
            *("retain INTEGER", "requested INTEGER", "identifiers TEXT", "share TEXT"),
            *("topic_name TEXT", "mark TEXT", "expires_at REAL"),
        ),
    ),
}

# The format that introduced each table, if later than 1.
ADDED_IN_FORMAT = {
    **dict.fromkeys((Table.NOTE, Table.RUN, Table.PART), 2),
    **dict.fromkeys((Table.LOG, Table.CHUNK, Table.QUEUE_CLIENT, Table.CURSOR, Table.SESSION_STATE), 3),
    Table.BACKLOG: 4,
}

CHUNK_INDEX = "CREATE INDEX chunk_order ON chunk (log, last_offset, last_position, last_ms)"
META_TABLE = "CREATE TABLE meta (key TEXT PRIMARY KEY, value) WITHOUT ROWID"

# A *block* is the rows whose IDs differ only in these low bits. An index that began with the session would
# keep the end of each long backlog on a page of its own, and a commit would write all of those pages.
BLOCK_BITS = 12
BACKLOG_ORDER = f"CREATE INDEX backlog_order ON backlog (id >> {BLOCK_BITS}, session)"

# Triggers keep a total for each session, so that a start need not read the backlogs.
BACKLOG_INDEXES = (
    "CREATE INDEX backlog_content ON backlog (content)",
    "CREATE INDEX backlog_expiry ON backlog (session, expires_at) WHERE expires_at IS NOT NULL",
    "CREATE TABLE backlog_total (session INTEGER PRIMARY KEY, messages INTEGER, cost INTEGER, "
    "qos_0_messages INTEGER, qos_0_cost INTEGER) WITHOUT ROWID",
    """CREATE TRIGGER backlog_added AFTER INSERT ON backlog BEGIN
        INSERT INTO backlog_total VALUES (
            new.session, max(1, new.run_length), new.cost, new.qos = 0, (new.qos = 0) * new.cost
        ) ON CONFLICT (session) DO UPDATE SET
            messages = messages + excluded.messages, cost = cost + excluded.cost,
            qos_0_messages = qos_0_messages + excluded.qos_0_messages,
            qos_0_cost = qos_0_cost + excluded.qos_0_cost;
    END""",
    """CREATE TRIGGER backlog_removed AFTER DELETE ON backlog BEGIN
        UPDATE backlog_total SET
            messages = messages - max(1, old.run_length), cost = cost - old.cost,
            qos_0_messages = qos_0_messages - (old.qos = 0),
            qos_0_cost = qos_0_cost - (old.qos = 0) * old.cost
        WHERE session = old.session;
        DELETE FROM backlog_total WHERE session = old.session AND messages <= 0;
    END""",
)


def column_names(table: Table) -> tuple[str, ...]:
    """Return the columns of *table*, without `id`."""
    blobs, plain = COLUMNS[table]
    return tuple(column.split()[0] for column in (*blobs, *plain))


def tables_of(version: int) -> list[Table]:
    """Return the tables of store format *version* in creation order."""
    return [table for table in Table if ADDED_IN_FORMAT.get(table, 1) <= version]


def create_statements() -> list[str]:
    """Return the statements that create an empty store of the current format."""
    tables = [
        f"CREATE TABLE {table.sql_name} (id INTEGER PRIMARY KEY, {', '.join((*blobs, *plain))})"
        for table, (blobs, plain) in COLUMNS.items()
    ]
    return [
        META_TABLE,
        *tables,
        CHUNK_INDEX,
        BACKLOG_ORDER,
        *BACKLOG_INDEXES,
        f"PRAGMA application_id = {APPLICATION_ID}",
        f"PRAGMA user_version = {FORMAT}",
    ]


# The statements that upgrade a store to each format from the previous one.
MIGRATIONS: dict[int, tuple[str, ...]] = {
    2: (
        "CREATE TABLE note (id INTEGER PRIMARY KEY, value BLOB, key TEXT)",
        "CREATE TABLE run (id INTEGER PRIMARY KEY, packets BLOB, count INTEGER, client_id TEXT, "
        "five INTEGER, size INTEGER, place INTEGER)",
        "CREATE TABLE part (id INTEGER PRIMARY KEY, session INTEGER, run INTEGER, first INTEGER, "
        "count INTEGER, packet_id INTEGER)",
    ),
    3: (
        "CREATE TABLE log (id INTEGER PRIMARY KEY, name TEXT, epoch TEXT, defined_at REAL, used_at REAL, "
        "oldest INTEGER, newest INTEGER, start_position INTEGER, end_position INTEGER, oldest_ms INTEGER, "
        "last_ms INTEGER, synced INTEGER)",
        "CREATE TABLE chunk (id INTEGER PRIMARY KEY, records BLOB, log INTEGER, first_offset INTEGER, "
        "last_offset INTEGER, last_position INTEGER, last_ms INTEGER)",
        "CREATE TABLE queue_client (id INTEGER PRIMARY KEY, name TEXT, user_name TEXT, persistent INTEGER, "
        "defined_at REAL)",
        "CREATE TABLE cursor (id INTEGER PRIMARY KEY, client TEXT, log_name TEXT, epoch TEXT, acked INTEGER, "
        "outstanding TEXT)",
        "CREATE TABLE session_state (id INTEGER PRIMARY KEY, value BLOB, key TEXT, encoding INTEGER)",
        "CREATE INDEX chunk_order ON chunk (log, last_offset, last_position, last_ms)",
    ),
    4: (
        "CREATE TABLE backlog (id INTEGER PRIMARY KEY, session INTEGER, content INTEGER, run_length INTEGER, "
        "cost INTEGER, qos INTEGER, retain INTEGER, requested INTEGER, identifiers TEXT, share TEXT, "
        "topic_name TEXT, mark TEXT, expires_at REAL)",
        "CREATE INDEX backlog_order ON backlog (session)",
        *BACKLOG_INDEXES,
    ),
    5: (),  # earlier releases would take the lanes in a handler's cursor for damage
    6: (),  # likewise for the routed topic in `delivery.identifiers`
    7: ("DROP INDEX backlog_order", BACKLOG_ORDER),
}
