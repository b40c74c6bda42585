"""Registered queue clients and the storage of their cursors."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from broker.errors import QuotaExceeded, SessionActive
from broker.queues.handlers.names import handler_filter
from broker.queues.storage.cursor import Cursor, validate_start
from broker.queues.storage.generations import new_generation
from broker.queues.storage.handler_cursor import HandlerCursor
from broker.queues.storage.lease import Leases
from broker.queues.storage.log import Log
from broker.queues.storage.policy import Unread
from broker.queues.storage.storage import LogStorage
from broker.runtime.extension import replaceable
from broker.store.base import Row, RowEncoder, Table
from broker.store.notes import NoteStore

CLIENT_OVERHEAD_BYTES = 400  # the Python objects of a client
CURSOR_OVERHEAD_BYTES = 400
GROUP_PREFIX = "$share/"  # of the name of a group
GENERATION_NOTES = "$cursors/"


@dataclass(eq=False, slots=True)
class QueueClient:
    """A named consumer. It outlives its connections and MQTT sessions."""

    row_id: int
    name: str
    user_name: str | None
    persistent: bool
    defined_at: float  # store time
    cursors: dict[str, Cursor] = field(default_factory=dict)  # by log name

    @property
    def memory_cost(self) -> int:
        return CLIENT_OVERHEAD_BYTES + len(self.name) + len(self.user_name or "")

    def to_row(self) -> Row:
        return Row((self.name, self.user_name, int(self.persistent), self.defined_at))


def _cursor_row(cursor: Cursor) -> Row:
    return cursor.to_row()


def _generation_key(client_name: str, log_name: str) -> str:
    return f"{GENERATION_NOTES}{log_name} {client_name}"


class QueueClients:
    """All clients by name. Cursor movements are written every *cursor_interval* seconds, the rest at once."""

    def __init__(self, storage: LogStorage, leases: Leases, cursor_interval: float, maximum: int) -> None:
        self._storage = storage
        self._journal = storage.journal
        self._leases = leases
        self._cursor_interval = cursor_interval
        self._maximum = maximum
        self._clients: dict[str, QueueClient] = {}
        self._cursors: dict[str, set[Cursor]] = {}  # by log name
        self._trimmable: set[str] = set()  # logs whose cursors have changed since `trim_finished`
        self._moved: set[Cursor] = set()
        self._flush_timer: asyncio.TimerHandle | None = None
        self.notes: NoteStore | None = None  # for the cursors' generations; a cluster keeps them in NATS
        self.is_expected_back: Callable[[str], bool] = lambda name: False  # as in `Membership`
        leases.on_release = self.flush
        # Takes a log, the number of its deleted records that a client had not acknowledged, and that client.
        self.on_unread_deleted: Callable[[Log, int, str], None] = lambda log, count, client_name: None
        storage.on_full = self.trim_finished
        storage.first_unread = self.first_unread
        storage.is_finished = self.is_finished
        storage.report_unread = self.report_unread

    def __iter__(self) -> Iterator[QueueClient]:
        return iter(tuple(self._clients.values()))

    def __len__(self) -> int:
        return len(self._clients)

    @replaceable
    def get(self, name: str) -> QueueClient | None:
        """Return the client, or None. In a cluster it is a snapshot, and changes to it are not stored."""
        return self._clients.get(name)

    @replaceable
    def owner_of(self, name: str, default: str | None) -> str | None:
        """Return the client's User Name, or *default* if it is unknown."""
        client = self._clients.get(name)
        return default if client is None else client.user_name

    def transfer(self, client: QueueClient, user_name: str | None) -> None:
        """Give a client, with its cursors, to another user."""
        self._storage.budget.release(client.memory_cost)
        client.user_name = user_name
        self._storage.budget.reserve(client.memory_cost)
        self._save(Table.QUEUE_CLIENT, QueueClient.to_row, client)

    def register(self, name: str, persistent: bool, user_name: str | None = None) -> QueueClient:
        """Create a client, or set `persistent` on an existing one, which keeps its User Name.

        Raise QuotaExceeded or StoreUnavailable without changing anything.
        """
        client = self._clients.get(name)
        if client is not None and client.persistent == persistent:
            return client
        self._journal.check_open()
        self._journal.check_writable()
        if client is None:
            self._check_count()
            f"{name}{user_name}".encode()  # raise here for a lone surrogate, which would fail every commit
            now = self._storage.time.now()
            client = QueueClient(self._journal.new_id(), name, user_name, persistent, now)
            self._check_memory(client.memory_cost)
            self._add_client(client)
        client.persistent = persistent
        self._save(Table.QUEUE_CLIENT, QueueClient.to_row, client)
        return client

    def unregister(self, name: str) -> bool:
        """Delete a client and its cursors. Return False if it is unknown; raise SessionActive if leased."""
        if (lease := self._leases.get(name)) is not None:
            raise SessionActive(lease.node, lease.connected_at)
        client = self._clients.pop(name, None)
        if client is None:
            return False
        for log_name in tuple(client.cursors):
            self.delete_cursor(client, log_name)
        self._storage.budget.release(client.memory_cost)
        self._delete(Table.QUEUE_CLIENT, client.row_id)
        return True

    def _add_client(self, client: QueueClient) -> None:
        self._clients[client.name] = client
        self._storage.budget.reserve(client.memory_cost)

    def _check_count(self) -> None:
        if 0 < self._maximum <= len(self):
            reason = "too many queue clients"
            raise QuotaExceeded(f"{reason} (queues.maximum_clients = {self._maximum})", reason_string=reason)

    def _check_memory(self, size: int) -> None:
        budget = self._storage.budget
        if not budget.has_room(size):
            reason = "memory limit reached"
            raise QuotaExceeded(f"{reason} (capacity.maximum_bytes = {budget.maximum})", reason_string=reason)

    # ---- cursors

    def open_cursor(self, client: QueueClient, log: Log, start: int | None = None) -> Cursor:
        """Return the client's cursor in *log*, creating it at *start* or else at the oldest record.

        A cursor from another epoch restarts at the oldest record. Raise QuotaExceeded, or ValueError if
        *start* is past the end.
        """
        cursor = client.cursors.get(log.name)
        if cursor is not None and cursor.log is log:
            cursor.discard_dropped()
            return cursor
        start = log.oldest if start is None or cursor is not None else validate_start(log, start)
        self._check_memory(CURSOR_OVERHEAD_BYTES)
        cursor = self._add_cursor(self._journal.new_id(), client, log, start)
        if start <= log.newest:  # a deleted cursor of this client may have left retries
            cursor.generation = new_generation(start)
        self._save(Table.CURSOR, _cursor_row, cursor)
        self._save_generation(cursor)
        return cursor

    def delete_cursor(self, client: QueueClient, log_name: str) -> bool:
        """Delete one cursor. Return False if it does not exist."""
        cursor = client.cursors.pop(log_name, None)
        if cursor is None:
            return False
        self._cursors[log_name].remove(cursor)
        if self._cursors[log_name]:
            self._trimmable.add(log_name)
        else:
            del self._cursors[log_name]
            self._trimmable.discard(log_name)
        self._storage.budget.release(CURSOR_OVERHEAD_BYTES)
        self._delete_cursor_row(cursor.row_id, client.name, log_name)
        return True

    @replaceable
    def get_cursor(self, name: str, log_name: str) -> Cursor | None:
        """Return the client's cursor on a log, or None. In a cluster it is a snapshot."""
        client = self._clients.get(name)
        return None if client is None else client.cursors.get(log_name)

    @replaceable
    def read_note(self, name: str, log_name: str, key: str) -> str:
        """Return what is stored with the cursor of a handler, or ""."""
        cursor = self.get_cursor(name, log_name)
        return cursor.lanes.notes.get(key, "") if isinstance(cursor, HandlerCursor) else ""

    @replaceable
    async def write_note(self, name: str, log_name: str, key: str, value: str) -> None:
        """Store a note with the cursor of a handler, if that exists. An empty value deletes the note."""
        if isinstance(cursor := self.get_cursor(name, log_name), HandlerCursor):
            cursor.set_note(key, value)

    @replaceable
    def with_cursor_on(self, log_name: str) -> list[QueueClient]:
        """Return the clients that have a cursor on that log."""
        clients = (self._clients.get(cursor.client_name) for cursor in self._cursors.get(log_name, ()))
        return [client for client in clients if client is not None]

    @replaceable
    def cursors_on(self, log_names: Iterable[str]) -> list[Cursor]:
        """Return the cursors of all clients on these logs, except on those that were deleted."""
        cursors = (cursor for log_name in log_names for cursor in self._cursors.get(log_name, ()))
        return [cursor for cursor in cursors if not cursor.log.deleted]

    @replaceable
    def has_cursor_on(self, log_name: str) -> bool:
        """Return True if any client has a cursor on that log."""
        return log_name in self._cursors

    def _add_cursor(self, row_id: int, client: QueueClient, log: Log, start: int) -> Cursor:
        self.delete_cursor(client, log.name)
        kind = HandlerCursor if handler_filter(log.name) else Cursor
        cursor = client.cursors[log.name] = kind(row_id, client.name, log, start, self._on_cursor_moved)
        self._cursors.setdefault(log.name, set()).add(cursor)
        self._storage.budget.reserve(CURSOR_OVERHEAD_BYTES)
        self._trimmable.add(log.name)
        log.is_provisional = False
        log.known_protected = None
        return cursor

    # ---- finished and unread records

    def first_unread(self, log: Log, only_protected: bool = False) -> Unread | None:
        """Return the position of the slowest cursor in *log*, or None if it has no cursor."""
        positions = (
            cursor.first_unread()
            for cursor in self.cursors_on([log.name])
            if not only_protected
            or cursor.client_name.startswith(GROUP_PREFIX)
            or self.is_expected_back(cursor.client_name)
        )
        return min(positions, default=None)

    def is_finished(self, log: Log) -> bool:
        """Return True if *log* has cursors, and they have acknowledged all its records."""
        cursors = self.cursors_on([log.name])
        return bool(cursors) and all(
            not each.outstanding and each.ack_floor >= log.newest for each in cursors
        )

    def report_unread(self, log: Log, end: int) -> None:
        """Report the loss, if there is one, of the records below offset *end*, which are about to go."""
        cursors = self.cursors_on([log.name])
        kept = log.removed.offsets.count_outside(log.oldest, end)
        without_cursor = (0 if log.readers else kept, "")  # streams may read it instead
        losses = ((cursor.count_unread(end), cursor.client_name) for cursor in cursors)
        count, client_name = max(losses, default=without_cursor)
        if count:
            self.on_unread_deleted(log, count, client_name)

    def trim_finished(self) -> None:
        """Delete the records that every cursor has acknowledged, from the logs that have a size limit.

        The room that all logs share can run out before any of them reaches its own limit.
        """
        while self._trimmable:
            for cursor in self.cursors_on([self._trimmable.pop()])[:1]:
                cursor.log.trim_finished(self.first_unfinished(cursor.log))

    def first_unfinished(self, log: Log) -> int:
        """Return the offset below which `trim_finished` may delete, or 0."""
        unread = self.first_unread(log)
        has_size_limit = log.retention.maximum_bytes or log.retention.maximum_messages
        return unread.offset if unread is not None and has_size_limit else 0

    # ---- the store

    @replaceable
    def flush(self) -> None:
        """Pass the cursors that have moved to the journal now."""
        if self._flush_timer is not None:
            self._flush_timer.cancel()
            self._flush_timer = None
        for cursor in [each for each in self._moved if each.needs_row or each.log.deleted]:
            self._moved.remove(cursor)
            client = self._clients.get(cursor.client_name)
            if client is not None and client.cursors.get(cursor.log.name) is cursor:
                self._journal.put(Table.CURSOR, cursor.row_id, _cursor_row, cursor)
                self._save_generation(cursor)
                if cursor.log.is_unwritten:  # its row must not end before the cursor
                    cursor.log.save()

    def _save_generation(self, cursor: Cursor) -> None:
        if cursor.generation and self.notes is not None and self._storage.is_durable:
            key = _generation_key(cursor.client_name, cursor.log.name)
            if self.notes.get(key) != cursor.generation.encode():
                self.notes.put(key, cursor.generation.encode())

    def _delete_cursor_row(self, row_id: int, client_name: str, log_name: str) -> None:
        self._delete(Table.CURSOR, row_id)
        if self.notes is not None:
            self.notes.delete(_generation_key(client_name, log_name))

    def _on_cursor_moved(self, cursor: Cursor) -> None:
        self._trimmable.add(cursor.log.name)
        if not self._storage.is_durable:
            return
        self._moved.add(cursor)
        if not self._cursor_interval:
            self.flush()
        elif self._flush_timer is None:
            self._flush_timer = asyncio.get_running_loop().call_later(self._cursor_interval, self.flush)

    def _save(self, table: Table, encode: RowEncoder, source: QueueClient | Cursor) -> None:
        if self._storage.is_durable:
            self._journal.put(table, source.row_id, encode, source)
            self._journal.require_fsync(self._journal.fsync_policy.default)

    def _delete(self, table: Table, row_id: int) -> None:
        if self._storage.is_durable:
            self._journal.delete(table, row_id)
            self._journal.require_fsync(self._journal.fsync_policy.default)

    async def load(self, logs: Mapping[str, Log]) -> None:
        """Read the clients and cursors. Cursors of deleted logs are deleted now."""
        async for row_id, row in self._storage.load(Table.QUEUE_CLIENT):
            name, user_name, persistent, defined_at = row.values
            self._add_client(QueueClient(row_id, name, user_name, bool(persistent), defined_at))
        async for row_id, row in self._storage.load(Table.CURSOR):
            client_name, log_name, epoch, acked, outstanding = row.values
            client = self._clients.get(client_name)
            log = logs.get(log_name)
            if client is None or log is None:
                self._delete_cursor_row(row_id, client_name, log_name)
                continue
            if epoch != log.epoch or acked > log.newest:
                cursor = self._add_cursor(row_id, client, log, log.oldest)
                self._save(Table.CURSOR, _cursor_row, cursor)
            else:
                cursor = self._add_cursor(row_id, client, log, acked + 1)
                cursor.restore(json.loads(outstanding))
            if self.notes is not None:
                cursor.generation = (self.notes.get(_generation_key(client_name, log_name)) or b"").decode()
