"""How full memory and disk are, and the order in which the broker gives way when either runs short.

Stored data never stops live service. It may fill five eighths of the memory budget (`capacity.maximum_bytes`)
and all of the disk except a reserve. Within that share, `Shortage` applies one order to both:

1. Stream history is deleted once three quarters of the share are used.
2. A backlog stops growing at four times the room that is left, so the largest ones stop first.
3. When no room is left, appends to queues are refused.
4. Small backlogs, then retained messages and connected clients, may use the first part of the reserve too.

What the disk turns away at steps 2 and 4 continues in memory, by the same order; see postponed.py.

The rest is for connections, live traffic and sessions that keep up. If they fill the memory too, the
levels in order.py apply. docs/operations/overload.md describes what clients see at each stage.
"""

from __future__ import annotations

from typing import Final, Protocol

from broker.errors import QuotaExceeded
from broker.store.order import ORDER, Action, Level

CLIENT_RESERVE_BYTES: Final = 1 << 16  # a client with at most this backlog may overdraw the budget
SMALL_MESSAGE_BYTES: Final = 4096  # a client without a backlog always gets a message of up to this size
REFERENCE_BYTES: Final = 8  # an item of a list
MAX_INTERNED_INTS: Final = 4096
MAX_LIVE_DISK_BYTES: Final = 256 << 20  # an eighth of the disk is kept from stored data, up to this much
BACKLOG_ROOM_FACTOR: Final = 4
MIN_SHARED_BYTES: Final = 128  # smaller messages count for each recipient, as the objects around them do
WIDELY_SHARED_BYTES: Final = 1 << 20  # the size of all copies from which they are made only as memory allows
MAX_RESIDENT_BYTES: Final = 16 << 20
OFFLINE_WINDOW_BYTES: Final = 64 << 10  # the resident part of an offline backlog

_interned_ints: dict[int, int] = {}


def intern_int(number: int) -> int:
    """Return a shared int object, so that many idle clients do not each keep a copy of the same value."""
    if len(_interned_ints) < MAX_INTERNED_INTS:
        return _interned_ints.setdefault(number, number)
    return _interned_ints.get(number, number)


class ByteBudget:
    """Counts reserved bytes. When a reservation fails, the caller refuses or drops, and reports it."""

    __slots__ = (
        "_shared", "_thresholds", "low_threshold", "maximum", "output_bytes", "pressure_from", "used",
    )  # fmt: skip

    def __init__(self, maximum: int) -> None:
        self.maximum = maximum
        self.used = 0
        self.output_bytes = 0  # the part of `used` that waits for sockets
        self._shared: dict[int, list[int]] = {}  # an object's number of holders and size, by its `id`
        self.pressure_from = Level.PRESSED.threshold(maximum)  # for sizing, and for the message path
        self.low_threshold = Level.LOW.threshold(maximum)
        self._thresholds = [ORDER[action][0].threshold(maximum) for action in Action]
        self._thresholds[Action.OUTRUN_SUBSCRIBERS] += 1  # it stops above its level

    def allows(self, action: Action) -> bool:
        """Return False if so much memory is used that *action* has to give way."""
        return self.used < self._thresholds[action]

    def has_room(self, size: int) -> bool:
        """Return True if *size* more bytes fit into the maximum."""
        return self.used + size <= self.maximum

    def has_reserve(self, size: int) -> bool:
        """Return True if *size* more bytes fit into the maximum plus a reserve of one eighth."""
        return self.used + size <= self.maximum + self.maximum // 8

    def try_reserve(self, size: int) -> bool:
        """Reserve *size* bytes, or return False if they do not fit."""
        if self.used + size > self.maximum:
            return False
        self.used += size
        return True

    def try_overdraw(self, size: int, backlog_bytes: int) -> bool:
        """Reserve *size* bytes beyond the maximum for a client that keeps up, or return False."""
        if not self.may_overdraw(size, backlog_bytes):
            return False
        self.used += size
        return True

    def may_overdraw(self, size: int, backlog_bytes: int) -> bool:
        """Return True if `try_overdraw` would succeed."""
        may_use_reserve = backlog_bytes <= CLIENT_RESERVE_BYTES and self.has_reserve(size)
        return may_use_reserve or (backlog_bytes == 0 and size <= SMALL_MESSAGE_BYTES)

    def reserve(self, size: int) -> None:
        """Reserve *size* bytes even if they do not fit, for state that must not be lost."""
        self.used += size

    def release(self, size: int) -> None:
        self.used -= size

    def reserve_output(self, size: int) -> None:
        """Reserve *size* bytes that wait for a socket. A negative size releases them."""
        self.used += size
        self.output_bytes += size

    def share(self, data: object, size: int) -> int:
        """Add a holder of *data*, which must keep it alive. Return the bytes already reserved for it."""
        entry = self._shared.get(id(data))
        if entry is None:
            self._shared[id(data)] = [1, size]
            return 0
        entry[0] += 1
        return entry[1]

    def unshare(self, data: object) -> int:
        """Remove a holder of *data*. Return the bytes that stay reserved for the others."""
        entry = self._shared[id(data)]
        entry[0] -= 1
        if entry[0]:
            return entry[1]
        del self._shared[id(data)]
        return 0

    def is_shared(self, data: object) -> bool:
        """Return True if *data* is already counted."""
        return id(data) in self._shared

    def holder_count(self, data: object) -> int:
        """Return the number of holders that `share` has added."""
        entry = self._shared.get(id(data))
        return 0 if entry is None else entry[0]

    def is_widely_shared(self, data: object) -> bool:
        """Return True if a copy of *data* for each holder would take much memory."""
        entry = self._shared.get(id(data))
        return entry is not None and (entry[0] - 1) * entry[1] > WIDELY_SHARED_BYTES

    def has_room_for_copy(self, data: object) -> bool:
        """Return False if *data* should be sent only when sockets have taken some of the earlier copies."""
        return not (self.has_many_copies and self.is_widely_shared(data))

    @property
    def has_many_copies(self) -> bool:
        """True if memory is getting short because of the data that waits for sockets."""
        return self.output_bytes > self.maximum // 8 and self.used > self.maximum // 2

    def limit_error(self) -> QuotaExceeded:
        """Return the error to raise when something does not fit."""
        return QuotaExceeded.at_limit(
            "memory", f"memory limit reached (capacity.maximum_bytes = {self.maximum})"
        )


class DiskSpace:
    """The store's use of its volume. The journal and its writer thread keep these figures up to date."""

    __slots__ = (
        "file_bytes", "free_bytes", "grace_bytes", "is_full", "room_bytes", "unwritten_bytes", "used_bytes",
    )  # fmt: skip

    def __init__(self) -> None:
        self.file_bytes = 0  # all of the store's files
        self.used_bytes = 0  # stored data, without the free pages of the file
        self.free_bytes = 1 << 60  # how much more can be stored without using the store's headroom
        self.room_bytes = 1 << 60  # the most new payload that a commit may add, with part of the headroom
        self.grace_bytes = 0  # the part of `room_bytes` that offline backlogs may use above the ceiling
        self.is_full = False  # `free_bytes` reached 0, and has not clearly risen since
        self.unwritten_bytes = 0  # payloads in batches that have not been committed yet

    @property
    def ceiling_bytes(self) -> int:
        """The level up to which stored data may grow. The rest is a reserve for live traffic."""
        capacity = self.used_bytes + self.free_bytes
        return capacity - min(capacity // 8, MAX_LIVE_DISK_BYTES)


class History(Protocol):
    """Recorded messages that nobody was promised, and that may therefore be deleted at any time."""

    @property
    def history_bytes(self) -> int: ...

    def evict(self, size: int) -> None:
        """Begin deleting about *size* bytes. This is called during routing, so it must only schedule work."""


class Shortage:
    """Decides how much stored data may grow. Pass *on_disk* for data that is not kept in memory."""

    __slots__ = ("_budget", "_stored_memory_bytes", "disk", "held_retained_bytes", "history")

    def __init__(self, budget: ByteBudget, disk: DiskSpace | None = None) -> None:
        """*disk* is None without a store."""
        self._budget = budget
        self._stored_memory_bytes = budget.maximum * 5 // 8
        self.disk = disk
        self.history: History | None = None  # it is on the disk if there is one
        self.held_retained_bytes = 0  # QoS 2 messages that have their PUBREC, and will need room at PUBREL

    def excess_bytes(self, on_disk: bool) -> int:
        """Return by how much the data exceeds three quarters of its room. It is negative otherwise."""
        used, ceiling = self.usage(on_disk)
        return used - ceiling * 3 // 4

    def usage(self, on_disk: bool) -> tuple[int, int]:
        """Return the bytes in use, and the level up to which stored data may grow."""
        disk = self.disk
        if disk is None or not on_disk:
            return self._budget.used, self._stored_memory_bytes
        return disk.used_bytes + disk.unwritten_bytes, disk.ceiling_bytes

    def room(self, on_disk: bool) -> int:
        """Return how many more bytes of stored data fit. Begin evicting history if that is due."""
        used, ceiling = self.usage(on_disk)
        excess = used - ceiling * 3 // 4
        history = self.history
        if excess > 0 and history is not None and on_disk == (self.disk is not None):
            evictable = min(excess, history.history_bytes)
            if evictable:
                history.evict(evictable)
                used -= min(evictable, ceiling // 16)  # borrowed from the reserve until it has been freed
        return max(0, ceiling - used)

    def sweep(self) -> None:
        """Evict history if something other than stored data has taken the room."""
        self.room(on_disk=self.disk is not None)

    def is_ample(self, size: int) -> bool:
        """Return True if *size* more bytes clearly cause no shortage. This is cheaper than `room`."""
        if 2 * (self._budget.used + size) > self._stored_memory_bytes:
            return False
        disk = self.disk
        return disk is None or disk.used_bytes + 3 * (disk.unwritten_bytes + size) < disk.free_bytes

    def live_room(self, on_disk: bool) -> int:
        """Like `room`, for connected clients. They may also use the first part of the reserve."""
        return self._room_in_reserve(on_disk, 2)

    def _room_in_reserve(self, on_disk: bool, steps: int) -> int:
        """Like `room`, with *steps* more sixteenths of the memory or quarters of the disk's reserve."""
        used, ceiling = self.usage(on_disk)
        disk = self.disk
        if disk is None or not on_disk:
            step_bytes = self._budget.maximum // 16
        else:
            step_bytes = (disk.used_bytes + disk.free_bytes - ceiling) // 4
        return max(self.room(on_disk), ceiling + steps * step_bytes - used)

    @property
    def grace_bytes(self) -> int:
        """What acknowledged messages may still use of the headroom, on a volume that others have filled."""
        return 0 if self.disk is None else self.disk.grace_bytes - self.disk.unwritten_bytes

    def backlog_limit(self, on_disk: bool, is_connected: bool, size: int = 0) -> int:
        """Return the largest backlog to which *size* bytes may be added now. It is negative if none is."""
        if is_connected:
            return max(CLIENT_RESERVE_BYTES, BACKLOG_ROOM_FACTOR * (self.live_room(on_disk) - size))
        room = max(self.room(on_disk), self.grace_bytes if on_disk else 0)
        limit = BACKLOG_ROOM_FACTOR * (room - size)
        if limit >= CLIENT_RESERVE_BYTES:
            return limit
        # A small backlog has not caused the shortage.
        room = max(room, self._room_in_reserve(on_disk, 1))
        return min(CLIENT_RESERVE_BYTES, BACKLOG_ROOM_FACTOR * (room - size))

    def resident_bytes(self, is_connected: bool) -> int:
        """Return how much of a stored backlog its session may keep in memory."""
        budget = self._budget
        if not is_connected:
            return OFFLINE_WINDOW_BYTES if budget.used < min(budget.maximum // 64, MAX_RESIDENT_BYTES) else 0
        ample = (self._stored_memory_bytes - budget.used) // 16
        scarce = (budget.low_threshold - budget.used) // 1024
        size = max(0, min(MAX_RESIDENT_BYTES, max(ample, scarce)))
        disk = self.disk
        if disk is not None and disk.free_bytes - disk.unwritten_bytes > MAX_LIVE_DISK_BYTES + 2 * size:
            return size  # a shortcut, because this runs for every live message
        # Resident messages are written too, and must fit on the disk.
        return min(size, max(CLIENT_RESERVE_BYTES, self.live_room(on_disk=True) // 2))

    def check_room(self, size: int, on_disk: bool) -> None:
        """Raise QuotaExceeded unless *size* more bytes of stored data fit."""
        if size > self.room(on_disk):
            if on_disk and self.disk is not None:
                reason = "the disk is nearly full"
                raise QuotaExceeded(f"{reason} (store.path)", reason_string=reason)
            raise self._budget.limit_error()
