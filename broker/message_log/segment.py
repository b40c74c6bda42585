"""Writes one file of the message log, and publishes it with an atomic rename."""

from __future__ import annotations

import logging
import os
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from broker.message_log.names import (
    FILE_MODE,
    FOLDER_MODE,
    HOUR,
    ClosedSegment,
    OpenSegment,
    hour_folder,
    open_folder,
    open_segment,
)
from broker.runtime.system import open_file, sync_data, sync_folder

log = logging.getLogger("broker.log")

GZIP_WBITS = 16 + zlib.MAX_WBITS
PART_SUFFIX = ".gz.part"  # of the compressed copy of an open segment
READ_BYTES = 1 << 20
MIN_COMPRESS_BYTES = 64 * 1024
PUBLISH_ATTEMPTS = 3  # retention may remove the hour's empty folder meanwhile, and then the day's


class Disk:
    """The file system calls that a test can replace to simulate failures."""

    write = staticmethod(os.write)
    truncate = staticmethod(os.ftruncate)
    sync = staticmethod(sync_data)
    rename = staticmethod(os.replace)


class Segment:
    """An open file with the lines of one hour.

    Every method may raise OSError. A failed `append` is cut off the file, at the latest before the next
    operation. After a failed `sync`, the caller must call `abandon`.
    """

    __slots__ = (
        "_compressed", "_compressed_to", "_compressor", "_disk", "_file", "_part", "_to_compress", "_torn",
        "crc", "first", "hour", "kind", "name", "next", "path", "root", "size", "synced", "synced_crc",
        "synced_next",
    )  # fmt: skip

    def __init__(
        self, root: Path, kind: str, name: OpenSegment, at: int, gz: bool = False, disk: type[Disk] = Disk
    ) -> None:
        """Create the file *name* for the hour that contains *at*, in Unix microseconds."""
        folder = open_folder(root, kind)
        make_folder(folder)
        self.root = root
        self.kind = kind
        self.name = name
        self.path = folder / name.name
        self.first = self.next = self.synced_next = name.first
        self.hour = at // HOUR
        self.size = self.synced = 0  # bytes
        self.crc = self.synced_crc = 0
        self._disk = disk
        self._file = open_file(self.path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, FILE_MODE)
        self._compressor: Any = zlib.compressobj(1, zlib.DEFLATED, GZIP_WBITS) if gz else None
        self._part: int | None = None
        self._compressed = False
        self._torn = False  # part of a line may follow `size`
        self._compressed_to = 0  # bytes of the file
        self._to_compress: list[bytes] = []
        with suppress(OSError):  # `publish` syncs the folder again
            sync_folder(folder)

    def append(self, data: bytes, count: int) -> None:
        """Write *data*, which holds *count* complete lines."""
        self._cut()
        view = memoryview(data)
        written = 0
        try:
            while written < len(data):
                written += self._disk.write(self._file, view[written:])
        except OSError:
            self._torn = True
            with suppress(OSError):
                self._cut()
            raise
        self.size += len(data)
        self.crc = zlib.crc32(data, self.crc)
        self.next += count
        if self._compressor is not None:
            self._to_compress.append(data)

    def _cut(self) -> None:
        if self._torn:
            self._disk.truncate(self._file, self.size)
            os.lseek(self._file, self.size, os.SEEK_SET)
            self._torn = False

    def sync(self) -> None:
        """Make everything written so far durable."""
        if self.synced < self.size:
            self._disk.sync(self._file)
            self._mark_synced()

    def _mark_synced(self) -> None:
        self.synced = self.size
        self.synced_next = self.next
        self.synced_crc = self.crc

    def compress(self, least: int = MIN_COMPRESS_BYTES) -> None:
        """Compress the new lines if they take at least *least* bytes, which leaves `close` less to do."""
        if self.size - self._compressed_to < least or self._compressor is None:
            return
        waiting = self._to_compress
        self._to_compress = []
        self._compressed_to = self.size
        try:
            if self._part is None:
                flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
                self._part = open_file(self._part_path, flags, FILE_MODE)
            for data in waiting:
                self._write_part(self._compressor.compress(data))
        except OSError as error:
            self._give_up_compression(error)

    def close(self) -> Path | None:
        """Sync the file, move it into `closed/` and return its path. Remove an empty one and return None.

        This may be repeated after an OSError, unless the sync has failed.
        """
        self._cut()
        self.sync()
        if self.size and not self._compressed:
            self._compressed = self._finish_compression()
        if self._file >= 0:  # Windows cannot rename or remove an open file
            file, self._file = self._file, -1
            os.close(file)
        return self._publish(self._compressed, self.next - 1, self.crc)

    def abandon(self, cut: bool) -> Path | None:
        """Publish the readable part of a file whose sync has failed.

        The sync is not repeated, because the kernel may have marked the unwritten pages clean. Pass *cut* if
        the lines since the last sync will be written again to another file.
        """
        if not cut:
            self._mark_synced()
        os.close(self._file)
        self.skip_compression()
        os.truncate(self.path, self.synced)
        if self.synced and crc_of_file(self.path) != self.synced_crc:
            log.error("%s does not match what was written, so it is not published", self.path)
            return None
        self.size = self.synced
        return self._publish(False, self.synced_next - 1, self.synced_crc)

    def _publish(self, gz: bool, last: int, crc: int) -> Path | None:
        if not self.size:
            self.path.unlink(missing_ok=True)
            return None
        closed = ClosedSegment(self.name.node, self.name.epoch, self.first, last, crc, gz)
        source = self._part_path if gz else self.path
        return publish(self.root, self.kind, source, closed, self.hour * HOUR, self._disk.rename, self.path)

    @property
    def _part_path(self) -> Path:
        return self.path.with_name(self.path.name + PART_SUFFIX)

    def _write_part(self, data: bytes) -> None:
        view, part = memoryview(data), self._part
        while view and part is not None:
            view = view[self._disk.write(part, view) :]

    def _finish_compression(self) -> bool:
        """Complete and sync the compressed copy. Return False if there is none."""
        self.compress(1)
        if self._compressor is None or self._part is None:
            return False
        try:
            self._write_part(self._compressor.flush())
            self._disk.sync(self._part)
        except OSError as error:
            self._give_up_compression(error)
            return False
        os.close(self._part)
        return True

    def _give_up_compression(self, error: OSError) -> None:
        log.warning("%s is published without compression: %s", self.path, error)
        self.skip_compression()

    def skip_compression(self) -> None:
        """Publish this segment as a plain file."""
        if self._compressor is None:
            return
        self._compressor = None
        self._to_compress = []
        if self._part is not None:
            os.close(self._part)
            self._part = None
        with suppress(OSError):
            os.unlink(self._part_path)


def publish(
    root: Path,
    kind: str,
    source: Path,
    closed: ClosedSegment,
    at: int,
    rename: Callable[[Path, Path], None] = os.replace,
    opened: Path | None = None,
) -> Path:
    """Move the synced file *source* to the path of *closed*. Remove *opened* if that is another file.

    This may be repeated after an OSError.
    """
    folder = hour_folder(root, kind, at)
    place = folder / closed.name
    for attempts_left in reversed(range(PUBLISH_ATTEMPTS)):
        try:
            make_folder(folder)
            if source.exists() or not place.exists():
                rename(source, place)
            break
        except FileNotFoundError:
            if not attempts_left:
                raise
    with suppress(FileNotFoundError):  # retention may have deleted the segment already
        sync_folder(folder)
    if opened is not None and opened != source:
        opened.unlink(missing_ok=True)
    sync_folder(open_folder(root, kind))
    return place


def make_folder(folder: Path) -> None:
    """Create *folder* and its missing parents durably."""
    if folder.is_dir():
        return
    if not folder.parent.is_dir():
        make_folder(folder.parent)
    with suppress(FileExistsError):
        folder.mkdir(FOLDER_MODE)
    sync_folder(folder.parent)


def crc_of_file(path: Path) -> int:
    crc = 0
    with path.open("rb") as file:
        while data := file.read(READ_BYTES):
            crc = zlib.crc32(data, crc)
    return crc


def leftovers(folder: Path, node: str) -> list[tuple[Path, OpenSegment]]:
    """Return the unclosed segments of *node* in *folder*, oldest first."""
    found = [(path, open_segment(path.name)) for path in sorted(folder.glob(f"{node}.*"))]
    return [(path, name) for path, name in found if name is not None and name.node == node]
