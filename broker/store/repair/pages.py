"""Reads the pages of a damaged SQLite database and its WAL without SQLite.

The file format is specified at https://sqlite.org/fileformat2.html. No value in the file is trusted.
"""

from __future__ import annotations

import contextlib
import os
import struct
from typing import IO

from broker.runtime import system
from broker.store.database import FILE_MAGIC

FILE_HEADER_BYTES = 100
PAYLOAD_FRACTIONS = b"\x40\x20\x20"  # bytes 21 to 23 of every file header
DEFAULT_PAGE_BYTES = 4096
PAGE_NUMBER = struct.Struct(">I")
LOCK_BYTE_OFFSET = 1 << 30  # SQLite never uses the page at this offset
POINTER_MAP_ENTRY_BYTES = 5
INDEX_LEAF_TYPE = b"\x0a"

WAL_HEADER_BYTES = 32
WAL_BYTE_ORDERS = {b"\x37\x7f\x06\x82": "<", b"\x37\x7f\x06\x83": ">"}  # of checksums, by magic number
FRAME_HEADER = struct.Struct(">6I")  # page, page count if the frame commits, two salts, two checksums


class BadPage(ValueError):
    """A page is unreadable or does not follow SQLite's format."""


class PageFile:
    """The pages of a database, numbered from 1, as of the last complete commit. Close it after use."""

    def __init__(self, path: str) -> None:
        """Open the files for reading. Raise OSError."""
        self._file = open(path, "rb")  # noqa: SIM115 (closed by `close`)
        self._wal = open(path + "-wal", "rb") if os.path.exists(path + "-wal") else None  # noqa: SIM115
        self._wal_offsets: dict[int, int] = {}  # page number -> offset of its latest committed version
        self.uncommitted_frames = 0
        file_size = os.fstat(self._file.fileno()).st_size
        self.size = _page_size(_read(self._file, FILE_HEADER_BYTES, 0), file_size)
        self.count = self._scan_wal() or (file_size + self.size - 1) // self.size
        self.header = self._read_header()  # empty if damaged
        self.usable_size = self.size
        self.missing = 0  # pages cut off the end of the file
        if self.header:
            self.usable_size -= self.header[20]
            if not self._wal_offsets:
                self.missing = max(0, PAGE_NUMBER.unpack_from(self.header, 28)[0] - self.count)
        self.lock_page = LOCK_BYTE_OFFSET // self.size + 1
        self.has_pointer_maps = self._detect_pointer_maps()

    def close(self) -> None:
        self._file.close()
        if self._wal is not None:
            self._wal.close()

    def page(self, number: int) -> bytes:
        """Return a page, padded with zeros if the file ends inside it. Raise BadPage."""
        if not 0 < number <= self.count:
            raise BadPage(f"there is no page {number}")
        if number in self._wal_offsets:
            page = _read(self._wal, self.size, self._wal_offsets[number])
        else:
            page = _read(self._file, self.size, (number - 1) * self.size)
        if not page:
            raise BadPage("read error or end of file")
        return page.ljust(self.size, b"\0")

    def free_pages(self) -> set[int]:
        """Return the pages on the freelist, as far as it is readable."""
        free: set[int] = set()
        trunk = PAGE_NUMBER.unpack_from(self.header, 32)[0] if self.header else 0
        while 0 < trunk <= self.count and trunk not in free:
            free.add(trunk)
            try:
                page = self.page(trunk)
            except BadPage:
                break
            trunk, leaves = struct.unpack_from(">2I", page)
            if leaves <= self.usable_size // 4 - 2:
                free.update(struct.unpack_from(f">{leaves}I", page, 8))
        return free

    def is_pointer_map(self, number: int) -> bool:
        """Return True for a page that lists the parents of the following ones, for incremental vacuum."""
        if not self.has_pointer_maps or number < 2:
            return False
        place = number - (number - 2) % (self.usable_size // POINTER_MAP_ENTRY_BYTES + 1)
        return number == (place + 1 if place == self.lock_page else place)

    def _detect_pointer_maps(self) -> bool:
        """Without the header, look at `meta`. Its page is the second, or follows the first pointer map."""
        if self.header:
            return any(self.header[52:56])
        for number in (2, 3):
            with contextlib.suppress(BadPage):
                if self.page(number).startswith(INDEX_LEAF_TYPE):
                    return number == 3
        with contextlib.suppress(BadPage):
            return self.page(2).startswith(b"\x01\0\0\0\0")  # the entry of a root page
        return False

    def _read_header(self) -> bytes:
        with contextlib.suppress(BadPage):
            header = self.page(1)[:FILE_HEADER_BYTES]
            if header.startswith(FILE_MAGIC) and header[21:24] == PAYLOAD_FRACTIONS:
                return header
        return b""

    def _scan_wal(self) -> int:
        """Index the committed frames. Return the page count after the last commit, or 0 if there is none."""
        header = _read(self._wal, WAL_HEADER_BYTES, 0)
        byte_order = WAL_BYTE_ORDERS.get(header[:4])
        page_size = int.from_bytes(header[8:12], "big")
        if byte_order is None or page_size.bit_count() != 1 or not 512 <= page_size <= 65536:
            return 0
        checksum = _wal_checksum(header[:24], byte_order, (0, 0))
        if struct.pack(">2I", *checksum) != header[24:]:
            return 0
        self.size = page_size
        frame_size = FRAME_HEADER.size + page_size
        offset = WAL_HEADER_BYTES
        page_count = 0
        is_intact = True
        pending: dict[int, int] = {}
        while len(frame := _read(self._wal, frame_size, offset)) == frame_size:
            if frame[8:16] != header[16:24]:  # other salts: left over from before the WAL was reset
                break
            number, count_after_commit, _, _, *expected = FRAME_HEADER.unpack_from(frame)
            if is_intact:
                checksum = _wal_checksum(frame[:8] + frame[FRAME_HEADER.size :], byte_order, checksum)
                is_intact = checksum == tuple(expected)
            self.uncommitted_frames += 1
            pending[number] = offset + FRAME_HEADER.size
            if is_intact and count_after_commit:
                self._wal_offsets |= pending
                pending.clear()
                page_count = count_after_commit
                self.uncommitted_frames = 0
            offset += frame_size
        return page_count


def _page_size(header: bytes, file_size: int) -> int:
    """Return the header's page size if it agrees with the size of the file, or else the default."""
    size = int.from_bytes(header[16:18], "big")
    if size == 1:
        size = 65536
    count = int.from_bytes(header[28:32], "big")
    return size if size >= 512 and size * count == file_size else DEFAULT_PAGE_BYTES


def _read(file: IO[bytes] | None, size: int, offset: int) -> bytes:
    """Read from *file*, treating an I/O error like the end of the file."""
    try:
        return b"" if file is None else system.read_at(file.fileno(), size, offset)
    except OSError:
        return b""


def _wal_checksum(data: bytes, byte_order: str, previous: tuple[int, int]) -> tuple[int, int]:
    first, second = previous
    for even, odd in struct.iter_unpack(f"{byte_order}2I", data):
        first = (first + even + second) & 0xFFFFFFFF
        second = (second + odd + first) & 0xFFFFFFFF
    return first, second
