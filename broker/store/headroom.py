"""Keeps enough disk space for the store to delete, checkpoint and start on a full volume.

SQLite needs space even to delete. Each commit is appended to the WAL, and the WAL is reused only after a
checkpoint has copied it into the database, which may have to grow for that. Three rules keep this going:

1. The headroom is allocated in advance, as a `Reserve`. It grows with the store.
2. The database may grow only as far as its next checkpoint is sure to fit. SQLite enforces that limit.
3. On a full volume, half of the headroom goes to the WAL. New payloads may use a quarter. The last quarter
   is for what the broker cannot refuse, such as the state of a session that drains.

When something else takes their room, offline backlogs may grow by at most half of the headroom before they
continue in memory. They stop sooner if less than an eighth of it would be left for connected clients.
"""

from __future__ import annotations

import contextlib
import logging
import os
import sqlite3
from collections.abc import Iterator

from broker.runtime import system
from broker.store.budget import MAX_LIVE_DISK_BYTES, DiskSpace
from broker.store.database import PageCount, count_pages
from broker.store.files import size_of
from broker.store.reserve import Reserve

log = logging.getLogger("broker.store")

MIN_HEADROOM_BYTES = 2 << 20  # an eighth of it must hold a burst of live messages
MAX_HEADROOM_BYTES = 64 << 20


def largest_headroom(volume_bytes: int) -> int:
    """Return the headroom of a large store on a volume of this size. The WAL usually needs half as much."""
    return min(volume_bytes // 8, MAX_HEADROOM_BYTES)


def protected_bytes(volume_bytes: int) -> int:
    """Return the free space that other files must leave for the store and its live traffic."""
    return largest_headroom(volume_bytes) * 3 // 2 + min(volume_bytes // 8, MAX_LIVE_DISK_BYTES)


class Headroom:
    """Measures one store's volume, keeps *disk* up to date, and limits the growth of the database."""

    def __init__(self, path: str, disk: DiskSpace) -> None:
        self._path = path
        self._folder = os.path.dirname(path)
        self._disk = disk
        self.reserve = Reserve(path)
        self.size = MIN_HEADROOM_BYTES
        self.wal_limit_bytes = MAX_HEADROOM_BYTES // 2  # a WAL that grew larger is cut back to this
        self.free_page_bytes = 0
        self.room_bytes = 0  # how much more the database may hold, as last measured
        self.growth_bytes = 0  # by which the next checkpoint extends the database file
        self._unmeasured_bytes = 0
        self._may_use_last_quarter = False
        self._grace_level = 0  # the use up to which offline backlogs may grow if the volume fills now
        self._pages = PageCount(0, 0, 0)  # as last counted
        self._settled_space: tuple[int, int] | None = None  # of the volume, unless the reserve is changing
        self._limits = ""  # statements that are still to be run before the next commit

    # ---- measuring

    def measure(self, db: sqlite3.Connection, incoming_bytes: int = 0) -> None:
        """Refill the reserve, update the figures and set the limits of *db*. Raise OSError or sqlite3.Error.

        *incoming_bytes* are about to be written.
        """
        self._pages = count_pages(db)
        self._update(incoming_bytes)
        self.apply_limits(db)

    def measure_volume(self) -> None:
        """Like `measure`, for a database that has not changed since. Call `apply_limits` before it does."""
        if system.volume_space(self._folder) != self._settled_space:
            self._update(0)

    def _update(self, incoming_bytes: int) -> None:
        pages = self._pages
        file_bytes = size_of(self._path)
        wal_bytes = size_of(self._path + "-wal")
        space = system.volume_space(self._folder)
        volume_bytes, free = space
        largest = largest_headroom(volume_bytes)
        self.size = _headroom_for(pages.total_bytes, largest)
        self.wal_limit_bytes = largest // 2
        self.growth_bytes = max(0, pages.total_bytes - file_bytes)
        self._unmeasured_bytes = 0

        held_before = self.reserve.size
        is_complete = self.reserve.resize(_headroom_for(pages.total_bytes + incoming_bytes, largest))
        held = self.reserve.size
        self._settled_space = space if is_complete and held == held_before else None
        # A failed allocation also reveals a quota, which the volume's figures may not show.
        free = max(0, free + held_before - held) if is_complete else 0
        spare = free + held + wal_bytes - self.growth_bytes

        # New pages take space twice, in the WAL and in the database, and the WAL also holds changed pages.
        sure_to_fit = held - self.growth_bytes + free // 3
        usual_growth = max(0, min(spare - self.size * 3 // 4, sure_to_fit))
        utmost_growth = max(0, min(spare - self.size // 2, sure_to_fit))
        growth = utmost_growth if self._may_use_last_quarter else usual_growth
        self.free_page_bytes = pages.free_bytes
        self.room_bytes = pages.free_bytes + growth
        most_pages = min(pages.total + growth // pages.size, (1 << 31) - 1)
        self._limits = (
            f"PRAGMA max_page_count = {most_pages}; PRAGMA journal_size_limit = {self.wal_limit_bytes}"
        )

        disk = self._disk
        disk.file_bytes = file_bytes + wal_bytes + held
        disk.used_bytes = pages.used_bytes
        capacity = max(
            spare + pages.total_bytes - largest - self.wal_limit_bytes,
            _small_capacity(spare - wal_bytes + pages.total_bytes, self.size, largest),
        )
        disk.free_bytes = max(0, capacity - pages.used_bytes)
        disk.room_bytes = pages.free_bytes + usual_growth
        if disk.used_bytes + self.size // 2 <= disk.ceiling_bytes:
            self._grace_level = disk.used_bytes + self.size // 2
            disk.grace_bytes = 0
        else:
            spare_room = disk.room_bytes - self.size // 8
            if self.size < largest:  # a database that outgrew its headroom now could not get more
                spare_room = min(spare_room, self.size - self.size // 8 - disk.used_bytes)
            disk.grace_bytes = max(0, min(self._grace_level - disk.used_bytes, spare_room))
        self._report_change()

    def apply_limits(self, db: sqlite3.Connection) -> None:
        """Limit the growth of *db* as last measured."""
        if self._limits:
            db.executescript(self._limits)
            self._limits = ""

    def expect(self, db: sqlite3.Connection, size: int) -> None:
        """Prepare for a commit of about *size* bytes. Measure only if the reserve might not cover it."""
        if self._unmeasured_bytes + size > self.size // 8:
            self.measure(db, size)
        self.apply_limits(db)
        self._unmeasured_bytes += size

    def count_stored(self, size: int) -> None:
        """Add a commit of about *size* bytes to the figures, until they are measured again."""
        self._disk.used_bytes += size
        self._disk.free_bytes = max(0, self._disk.free_bytes - size)
        self._disk.room_bytes = max(0, self._disk.room_bytes - size)
        self._disk.grace_bytes = max(0, self._disk.grace_bytes - size)

    def measure_if_tight(self, db: sqlite3.Connection) -> None:
        """Measure after a commit if so little room is left that the error of the estimates matters."""
        if self._unmeasured_bytes > self._disk.room_bytes // 8:
            with contextlib.suppress(sqlite3.Error, OSError):  # the next commit reports a lasting problem
                self.measure(db)

    def _report_change(self) -> None:
        disk = self._disk
        if not disk.is_full and not disk.free_bytes:
            disk.is_full = True
            log.warning(
                "%s: the volume is full, except for the store's headroom; clients can still receive and "
                "operators can delete, but new data waits in memory or is refused until space is freed",
                self._path,
            )
        elif disk.is_full and disk.free_bytes > self.size // 4:
            disk.is_full = False
            log.warning("%s: the volume has room again (%d bytes)", self._path, disk.free_bytes)

    # ---- a full volume

    def checkpoint(self, db: sqlite3.Connection) -> None:
        """Copy the WAL into the database. If not even the reserve is enough, leave it for later."""
        held = self.reserve.size
        try:
            self.reserve.spend_on(lambda: db.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone())
        except sqlite3.Error as error:
            if not self.reserve.is_lack_of_space(error):
                raise
        finally:
            self.reserve.resize(held)  # otherwise the WAL would grow into what the checkpoint did not use

    def make_room(self, db: sqlite3.Connection) -> None:
        """Empty the WAL and give it its half of the headroom. SQLite ignores the zeros at its end."""
        self.checkpoint(db)
        self.reserve.transfer(self._path + "-wal", self.size // 2)
        self.measure(db)

    @contextlib.contextmanager
    def in_use(self, db: sqlite3.Connection, last_quarter: bool) -> Iterator[None]:
        """Prepare *db* for commits that did not fit at first."""
        self._may_use_last_quarter = last_quarter
        try:
            yield
        finally:
            self._may_use_last_quarter = False
            self.measure(db)

    @property
    def is_exhausted(self) -> bool:
        """True if the WAL cannot be checkpointed, or is too small to be of use. Only more space helps."""
        held = self.reserve.size
        return self.growth_bytes > held or held + size_of(self._path + "-wal") < self.size // 64

    def missing_bytes(self) -> int:
        """Return how much must be freed for a store without any headroom to work again."""
        _, free = system.volume_space(self._folder)
        needed = size_of(self._path + "-wal") + MIN_HEADROOM_BYTES  # a checkpoint adds at most the WAL
        return needed - free if free < needed else needed  # otherwise a quota is the limit


def _headroom_for(database_bytes: int, largest: int) -> int:
    """Return the size of the database, rounded up to a power of two so that the reserve seldom changes."""
    return min(largest, max(MIN_HEADROOM_BYTES, 1 << database_bytes.bit_length()))


def _small_capacity(available_bytes: int, headroom: int, largest: int) -> int:
    """Return the largest database that fits with less than the largest headroom, and half of that as WAL."""
    capacity = 0
    while headroom < largest:
        # Stay an eighth below the size at which the headroom doubles.
        capacity = max(capacity, min(headroom - headroom // 8, available_bytes - headroom * 3 // 2))
        headroom *= 2
    return capacity
