"""Interfaces and value types shared by the stores and the journal."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, NamedTuple, Protocol, runtime_checkable

from broker.errors import StoreError
from broker.packet.message import Message, Retained
from broker.runtime.bounded import BoundedCache
from broker.store.budget import DiskSpace
from broker.topic.match import match
from broker.topic.name import split_share

MAX_CACHED_TOPICS = 10_000  # Topic Names whose level is remembered
# A failed batch is retried with the one that collected meanwhile. After that, nothing in it can be refused.
REFUSING_ATTEMPTS = 2

IDENTITY_NOTE = "$store/identity"  # see core/store_identity.py


class RetainedSearch(Protocol):
    """An iterator over lists of messages, which can wait for an offline session without their payloads."""

    def __iter__(self) -> Iterator[list[Retained]]: ...

    def __next__(self) -> list[Retained]: ...

    def pause(self, unsent: list[Retained]) -> int:
        """Take back the *unsent* part of the last list, and let go of all messages.

        Return the bytes that the caller must reserve for what the search keeps instead.
        """

    def release(self) -> None:
        """Release what `pause` has reserved itself, because the session resumes or gives up the search."""

    def resume(self, wake: Callable[[], None]) -> bool:
        """Return True if the search can go on after `pause`. Otherwise call *wake* later, for another try.

        Raise MqttError, once, if the remaining messages are lost.
        """


class RetainedStore(Protocol):
    """The last retained message of each Topic Name [MQTT5 3.3.1.3]."""

    def put(self, message: Message, *, owned: bool = False) -> None:
        """Store or replace a message. At a limit, raise QuotaExceeded and change nothing.

        An *owned* message, whose PUBREC was sent, is stored even above the limits.
        """

    def check_quota(self, message: Message) -> None:
        """Raise QuotaExceeded if `put` would exceed a limit."""

    def can_store(self, message: Message, may_use_headroom: bool) -> bool:
        """Return False if the disk cannot take the message now. See headroom.py for the headroom."""

    def hasten(self, topic_name: str) -> None:
        """Write the topic's message to the durable store now, if it has been delayed."""

    def delete(self, topic_name: str) -> None:
        """Forget the message of *topic_name*, if there is one."""

    def find_in_chunks(self, topic_filter: str, now: float) -> RetainedSearch:
        """Yield the unexpired messages that match, in short steps. A step may yield an empty list.

        A message may be replaced or deleted between steps; see `is_current`. Messages stored after the call
        are left out, since the subscriber receives them live.
        """

    def is_current(self, message: Retained) -> bool:
        """Whether *message*, which was found, is still the retained one of its topic."""

    def expire_in_steps(self, now: float) -> Iterator[None]:
        """Delete the messages that have expired by *now*, one for each step."""

    def __len__(self) -> int: ...

    @property
    def size(self) -> int:
        """Bytes held."""


class Fsync(IntEnum):
    """How durable a commit is. All levels survive `kill -9`; ALWAYS also survives a power loss."""

    NEVER = 0
    NORMAL = 1
    ALWAYS = 2


class Table(IntEnum):
    """The tables of a durable store. Their order is part of the store format."""

    SESSION = 1
    SUBSCRIPTION = 2
    MESSAGE = 3
    DELIVERY = 4
    HELD = 5
    RETAINED = 6
    NOTE = 7
    RUN = 8
    PART = 9
    LOG = 10
    CHUNK = 11
    QUEUE_CLIENT = 12
    CURSOR = 13
    SESSION_STATE = 14
    BACKLOG = 15

    @property
    def sql_name(self) -> str:
        return self.name.lower()


NAMED_TABLES = (Table.SESSION, Table.SUBSCRIPTION)  # clients choose the length of their text


class Row(NamedTuple):
    """One row: its plain values (int, float, str or None) in the order of the table, and its BLOBs."""

    values: tuple[Any, ...]
    blobs: tuple[bytes, ...] = ()


def text_bytes(values: Iterable[object]) -> int:
    """Return the most bytes that the strings among *values* can take in UTF-8."""
    size = 0
    for value in values:
        if isinstance(value, str):
            size += len(value) if value.isascii() else 4 * len(value)
    return size


class StoreClock(NamedTuple):
    """One moment in store time, which stored deadlines use, and in Unix time."""

    time: float
    wall: float


class LogPoint(NamedTuple):
    """A place in a log. A record is at or after it if none of the record's three values is lower."""

    offset: int
    position: int  # in bytes
    timestamp_ms: int


@dataclass(slots=True)
class Batch:
    """The changes of one atomic commit. `rows` maps table and row ID to a row, or None to delete it."""

    number: int
    fsync: Fsync = Fsync.NEVER
    rows: dict[Table, dict[int, Row | None]] = field(default_factory=dict)
    clock: StoreClock | None = None  # written to `meta` if set
    trims: dict[int, int] = field(default_factory=dict)  # log row -> delete its chunks below this offset

    def __len__(self) -> int:
        return sum(map(len, self.rows.values()))

    def name_bytes(self) -> int:
        """Return the size of the text in its sessions and subscriptions."""
        size = 0
        for table, rows in self.rows.items():
            if table in NAMED_TABLES:
                size += sum(text_bytes(row.values) for row in rows.values() if row is not None)
        return size


class DurableStore(Protocol):
    """Keeps rows across restarts. Calls block and must come from one thread at a time."""

    path: str
    disk: DiskSpace

    def open(self) -> StoreClock | None:
        """Lock, check and migrate the store. Return the last recorded clock. Raise StoreError."""

    def read(self, table: Table, condition: str = "1") -> Iterable[tuple[int, Row]]:
        """Return the rows of *table* that meet an SQL *condition*, in ID order."""

    def read_retained(self) -> Iterable[list[Any]]:
        """Yield short lists of the `retained` rows, in ID order, each joined to its `message` row.

        A row has both IDs, a flag, and the message's columns, which are None if it is missing. The flag is
        set if all values are valid and `Plain` can represent them, except that the topic is not checked.
        """

    def count(self, table: Table) -> int:
        """Return the number of rows of *table*."""

    def last_id(self, table: Table) -> int:
        """Return the highest row ID of *table*, or 0, without reading the table."""

    def read_chunks(self, log_id: int, start: int, count: int, size: int) -> list[bytes]:
        """Return the first chunk that ends at or after offset *start*, and those that follow it.

        The following ones hold up to about *count* records and *size* bytes.
        """

    def find_chunk(self, log_id: int, point: LogPoint, newest: int) -> bytes | None:
        """Return the first chunk with a record at or after *point*. *newest* is the log's last offset."""

    def select(self, sql: str, parameters: Sequence[Any]) -> list[Any]:
        """Return the rows of a query."""

    def write(self, batch: Batch) -> None:
        """Commit *batch* atomically at its fsync level. Raise StoreError if that is not confirmed."""

    def measure_now(self) -> None:
        """Bring `disk` up to date."""

    def maintain(self, is_idle: bool) -> float:
        """Do a short step of upkeep if one is due. Return the seconds after which to call again if idle."""

    def close(self) -> None:
        """Record a clean stop and release the lock."""


RowEncoder = Callable[[Any], Row]  # called when the batch closes


class FsyncPolicy:
    """How durable a message of each topic must be before it is acknowledged."""

    def __init__(self, default: Fsync, by_filter: tuple[tuple[str, Fsync], ...] = ()) -> None:
        self.default = default
        self.varies_by_topic = bool(by_filter)  # not the same for all
        self._by_filter = by_filter
        self._known: BoundedCache[str, Fsync] = BoundedCache(MAX_CACHED_TOPICS)
        asked = {default, *(level for _, level in by_filter)}
        self.syncs_always = asked == {Fsync.ALWAYS}
        # The level of commits without a waiter. NEVER could corrupt the file, so all topics must allow it.
        self.lowest = Fsync.NEVER if asked == {Fsync.NEVER} else Fsync.NORMAL

    def level_for(self, topic_name: str) -> Fsync:
        """The level of the first filter that matches, else the default."""
        if not self._by_filter:
            return self.default
        level = self._known.get(topic_name)
        if level is None:
            found = (level for topic_filter, level in self._by_filter if match(topic_filter, topic_name))
            level = self._known.store(topic_name, next(found, self.default))
        return level


def parse_fsync_policy(fsync: str, fsync_for: tuple[str, ...]) -> FsyncPolicy:
    """Build the policy from the settings. Each rule is `filter=level`, split at the last `=`."""
    pairs = (text.rpartition("=") for text in fsync_for)
    by_filter = tuple((split_share(name)[1], Fsync[level.upper()]) for name, _, level in pairs)
    return FsyncPolicy(Fsync[fsync.upper()], by_filter)


class CommitWaiter(Protocol):
    """Receives a callback when a journal batch commits or fails."""

    def on_commit(self, number: int) -> bool:
        """Handle the commit of all batches up to *number*. Return True to keep waiting."""

    def on_commit_failed(self, number: int, failure: Exception) -> bool:
        """Handle the failure of the uncommitted batches up to *number*. Return True to keep waiting."""


@runtime_checkable
class StallWaiter(Protocol):
    """A CommitWaiter that can go on without a disk that does not answer."""

    def on_stall(self) -> bool:
        """Release what may be acknowledged from memory. Return True to keep waiting."""


class Participant(Protocol):
    """Makes changes that a failed commit rolls back instead of retrying. It is called before any waiter."""

    def has_changes_in(self, open_batch: int) -> bool:
        """Return True if `roll_back` would also undo part of the open batch."""

    def commit(self, number: int) -> None:
        """Make the changes in all batches up to *number* visible."""

    def roll_back(self, failure: Exception) -> None:
        """Undo all uncommitted changes, in memory and in the journal."""


def full_error(path: str) -> StoreError:
    return StoreError(f"{path}: database or disk is full", full=True)
